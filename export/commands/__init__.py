"""The commands that make, check and inspect model files."""

"""The agent for boards: its slot, as a Debian package or as a signed bundle."""

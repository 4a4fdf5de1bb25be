"""The commands that run, query and control an aggregator."""

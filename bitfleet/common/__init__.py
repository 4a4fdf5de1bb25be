"""The plumbing that all parts share: start-up, files, the terminal, hours, and text for people."""

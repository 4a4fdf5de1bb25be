"""scripts/package: the command, and the locks of the scripts."""

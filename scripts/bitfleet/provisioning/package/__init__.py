"""The agent as a Debian package and as signed bundles: `scripts/package`."""

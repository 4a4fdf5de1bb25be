"""Updates the agent itself: download, test, run on trial, and roll back on failure."""

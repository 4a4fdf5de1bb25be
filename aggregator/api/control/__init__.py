"""The commands that change a fleet. The routes and the page call them, and the audit log records their names."""

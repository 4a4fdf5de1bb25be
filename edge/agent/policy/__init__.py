"""Decide what a device works on, within its budget: pure functions over a snapshot, without files or clock."""

"""Decide what a pretrained fleet does next: pure functions from a snapshot to an action, without database or clock."""

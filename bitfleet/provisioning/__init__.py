"""Gets the agent onto boards: its package, cards and Jetsons, and the reference image."""

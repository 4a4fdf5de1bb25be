"""A rung's training: where it starts, how long it takes, and who takes part."""

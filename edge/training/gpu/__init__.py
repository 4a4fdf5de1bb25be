"""The reference's training step on a GPU, where the host only starts each step and never holds it up."""

"""What a job is: its settings, its strategy, the network that it starts from, and its privacy budget."""

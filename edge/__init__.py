"""The agent on a device: its connection to the fleet, training, and inference."""

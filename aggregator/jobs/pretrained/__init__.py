"""Pretrained networks for new fleets, loaded from Hugging Face or from a folder with the same files."""

"""What the three programs share: start-up, the terminal, and text for people."""

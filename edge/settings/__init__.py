"""The agent's settings, and how a command finds the agent that it means."""

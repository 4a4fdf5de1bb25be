"""The table of all commands, and those that combine the agent, the aggregator and the exporter."""

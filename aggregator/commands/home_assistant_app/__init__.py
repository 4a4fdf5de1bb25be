"""The aggregator as a Home Assistant app: its options, the supervisor's API, and the connection for its entities."""

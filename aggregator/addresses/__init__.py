"""Where the aggregator is reached: its ports, and the beacon that announces its address."""

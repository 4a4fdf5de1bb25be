"""Real fleets and their servers as local processes, for the demo, benchmarks and tests."""

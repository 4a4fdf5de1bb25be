"""The running aggregator: its assembly, the thread that writes, and the handlers of devices' messages."""

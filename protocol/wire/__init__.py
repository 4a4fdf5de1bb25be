"""What travels between devices and aggregators: messages, their envelopes and signatures, topics, and releases."""

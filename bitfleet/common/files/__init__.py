"""Atomic writes, the outputs that users name, remembered settings, and the cache."""

"""Formats and algorithms that devices and the aggregator share, as pure functions over bytes and values.

This package opens no sockets or files, reads no clock and does not import PyTorch.
"""

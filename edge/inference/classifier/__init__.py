"""Learns and validates the linear classifier, in numpy, on the features of the device's pictures."""

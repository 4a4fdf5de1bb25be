"""Reads data sets of pictures, to the same pixels and classes everywhere. Each unusable file gets a message."""

from bitfleet.datasets.dataset import DataError, Dataset, Labels, Pictures, split
from bitfleet.datasets.load import load

__all__ = ["DataError", "Dataset", "Labels", "Pictures", "load", "split"]

"""Reads data sets of pictures, to the same pixels and classes everywhere. Each unusable file gets a message."""

from edge.data.dataset import DataError, Dataset, Labels, Pictures, split
from edge.data.load import load

__all__ = ["DataError", "Dataset", "Labels", "Pictures", "load", "split"]

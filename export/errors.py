"""The exporter's errors. Messages name the input, its value and what was expected."""

from bitfleet.protocol.errors import ExpectedError


class ExportError(ExpectedError):
    """The base class: the weights, a file or a request are unusable."""


class CheckFailed(ExportError):
    """A model does not compute what the reference computes, or is not in the form that every device can load."""


class BundleError(ExportError):
    """A bundle on disk is incomplete, damaged or not signed by the expected key."""

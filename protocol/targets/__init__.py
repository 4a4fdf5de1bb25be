"""Rewrite an exact model file in the forms that accelerators and their converters accept."""

from bitfleet.protocol.targets.exact_file import Inexpressible
from bitfleet.protocol.targets.forms import Form, rewritten

__all__ = ["Form", "Inexpressible", "rewritten"]

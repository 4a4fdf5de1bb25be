"""Rewrite an exact model file in the forms that accelerators and their converters accept."""

from protocol.targets.exact_file import Inexpressible
from protocol.targets.forms import Form, rewritten

__all__ = ["Form", "Inexpressible", "rewritten"]

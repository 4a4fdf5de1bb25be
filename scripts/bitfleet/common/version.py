"""The version of this distribution."""

from functools import cache
from importlib.metadata import PackageNotFoundError, version


@cache
def installed_version() -> str:
    try:
        return version("bitfleet")
    except PackageNotFoundError:
        return "uninstalled"

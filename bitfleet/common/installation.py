"""Where bitfleet is installed, in which version, and which of its parts are."""

import os
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Final

PACKAGE: Final = Path(__file__).parents[1]
"""The folder of the package `bitfleet`."""
CONTAINER_START: Final = Path("/usr/lib/bitfleet/start")


def is_agent_only() -> bool:
    """Whether this is the agent's package or image, which has neither the aggregator nor the exporter."""
    return find_spec("bitfleet.aggregator") is None


def is_container_image() -> bool:
    """Whether this is one of our container images, to which nothing can be added."""
    return CONTAINER_START.exists()


def child_python_path() -> str:
    """Return the PYTHONPATH with which a child process imports this copy of bitfleet, even if it is not installed."""
    return os.pathsep.join(filter(None, [str(PACKAGE.parent), os.environ.get("PYTHONPATH")]))


@cache
def installed_version(package: str = "bitfleet") -> str:
    from importlib.metadata import PackageNotFoundError, version  # noqa: PLC0415 (it would slow every start)

    try:
        return version(package)
    except PackageNotFoundError:
        return "uninstalled"

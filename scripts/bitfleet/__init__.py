"""Federated learning of one image classifier, at the precision that each device can afford. See docs/python.md.

    model = bitfleet.learn("pictures")
    model.classify("photo.jpg").label

The names in `__all__` are public. They are loaded on first use, so that commands start quickly.
"""

from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitfleet.errors import Error

if TYPE_CHECKING:
    from bitfleet.client import Device, Fleet, Status, connect
    from bitfleet.installed import DeviceModel, device
    from bitfleet.learning import learn
    from bitfleet.model import Accuracy, Answer, Exported, Measurement, Model, Rung, load

__all__ = [
    "Accuracy",
    "Answer",
    "Device",
    "DeviceModel",
    "Error",
    "Exported",
    "Fleet",
    "Measurement",
    "Model",
    "Rung",
    "Status",
    "connect",
    "device",
    "learn",
    "load",
]
_MODULES: Final = {
    "client": ("aggregator", {"Device", "Fleet", "Status", "connect"}),
    "installed": ("edge", {"DeviceModel", "device"}),
    "learning": ("all", {"learn"}),
    "model": ("edge", {"Accuracy", "Answer", "Exported", "Measurement", "Model", "Rung", "load"}),
}
"""Each module's extra, and its public names."""


def _require_own_packages() -> None:
    """Our packages have common names, and Python prefers a file of such a name next to the user's script."""
    markers = {
        "protocol": "SPEC.md",
        "export": "source_version.py",
        "edge": "camera_config.py",
        "aggregator": "beacon.py",
    }
    for name, marker in markers.items():
        if (spec := find_spec(name)) is None:
            continue  # importing it says so
        place = Path(spec.origin or next(iter(spec.submodule_search_locations or ())))
        if place.name != "__init__.py" or not place.with_name(marker).exists():
            raise ImportError(f"{place} hides bitfleet's package '{name}': rename it, or move it to another folder")


def _load(name: str) -> object:
    from protocol.cli.entry import lacking  # noqa: PLC0415 (only after the check above)

    for module, (extra, names) in _MODULES.items():
        if name in names:
            try:
                return getattr(import_module(f"bitfleet.{module}"), name)
            except ModuleNotFoundError as error:
                raise ImportError(lacking(error, f"bitfleet.{name}", extra) or str(error)) from error
    if name == "__version__":
        return import_module("importlib.metadata").version("bitfleet")
    raise AttributeError(f"module 'bitfleet' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__


_require_own_packages()
if not TYPE_CHECKING:  # type checkers would accept any name
    __getattr__ = _load

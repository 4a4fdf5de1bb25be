"""Federated learning of one image classifier, at the precision that each device can afford.

See docs/reference/python.md.

    model = bitfleet.learn("pictures")
    model.classify("photo.jpg").label

The names in `__all__` are public. They are loaded on first use, so that commands start quickly.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

from bitfleet.common.entry import lacking as _lacking
from bitfleet.common.installation import is_agent_only as _is_agent_only
from bitfleet.pickled_names import resolve_pickled_names as _resolve_pickled_names

if TYPE_CHECKING:
    from bitfleet.client import Device, Fleet, Installation, PinResult, Status, connect
    from bitfleet.comparing import compare
    from bitfleet.errors import Error
    from bitfleet.evaluation import ClassResult, Evaluation, Prediction, Threshold
    from bitfleet.installed import DeviceModel, device
    from bitfleet.learning import learn
    from bitfleet.methods import BitPolicy, Codec, MergeRule, RoundInfo, check_codec
    from bitfleet.model import (
        Accuracy,
        Answer,
        Exported,
        HeatMap,
        Measurement,
        Model,
        NetworkResult,
        Rung,
        Training,
        load,
    )
    from bitfleet.results import ClientResult, Results, RoundResult, SystemResult
    from bitfleet.simulating import simulate

__all__ = [
    "Accuracy",
    "Answer",
    "BitPolicy",
    "ClassResult",
    "ClientResult",
    "Codec",
    "Device",
    "DeviceModel",
    "Error",
    "Evaluation",
    "Exported",
    "Fleet",
    "HeatMap",
    "Installation",
    "Measurement",
    "MergeRule",
    "Model",
    "NetworkResult",
    "PinResult",
    "Prediction",
    "Results",
    "RoundInfo",
    "RoundResult",
    "Rung",
    "Status",
    "SystemResult",
    "Threshold",
    "Training",
    "check_codec",
    "compare",
    "connect",
    "device",
    "learn",
    "load",
    "simulate",
]
_MODULES: Final = {
    "comparing": ("local-fleet", {"compare"}),
    "results": ("local-fleet", {"ClientResult", "Results", "RoundResult", "SystemResult"}),
    "simulating": ("local-fleet", {"simulate"}),
    "client": ("aggregator", {"Device", "Fleet", "Installation", "PinResult", "Status", "connect"}),
    "errors": ("edge", {"Error"}),
    "evaluation": ("edge", {"ClassResult", "Evaluation", "Prediction", "Threshold"}),
    "installed": ("edge", {"DeviceModel", "device"}),
    "learning": ("local-fleet", {"learn"}),
    "methods": ("edge", {"BitPolicy", "Codec", "MergeRule", "RoundInfo", "check_codec"}),
    "model": (
        "edge",
        {
            "Accuracy",
            "Answer",
            "Exported",
            "HeatMap",
            "Measurement",
            "Model",
            "NetworkResult",
            "Rung",
            "Training",
            "load",
        },
    ),
}
"""Each module's extra, and its public names."""


def _load(name: str) -> object:
    for module, (extra, names) in _MODULES.items():
        if name in names:
            try:
                return getattr(import_module(f"bitfleet.{module}"), name)
            except ModuleNotFoundError as error:
                raise ImportError(_lacking(error, f"bitfleet.{name}", extra) or str(error)) from error
    if name == "__version__":
        return import_module("importlib.metadata").version("bitfleet")
    raise AttributeError(f"module 'bitfleet' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__


_resolve_pickled_names()
if not TYPE_CHECKING:  # type checkers would accept any name
    __getattr__ = _load
    if _is_agent_only():  # `help` and `import *` load every name
        __all__ = sorted(name for extra, names in _MODULES.values() if extra == "edge" for name in names)  # noqa: PLE0605

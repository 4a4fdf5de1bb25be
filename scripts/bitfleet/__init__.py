"""Federated learning of one image classifier, at the precision that each device can afford.

See docs/reference/python.md.

    model = bitfleet.learn("pictures")
    model.classify("photo.jpg").label

The names in `__all__` are public. They are loaded on first use, so that commands start quickly.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

from bitfleet._own_packages import hiding_file as _hiding_file
from bitfleet._own_packages import is_agent_only as _is_agent_only

if TYPE_CHECKING:
    from bitfleet._comparing import compare
    from bitfleet._results import ClientResult, Results, RoundResult, SystemResult
    from bitfleet._simulating import simulate
    from bitfleet.client import Device, Fleet, Status, connect
    from bitfleet.errors import Error
    from bitfleet.evaluation import ClassResult, Evaluation, Prediction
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
    "Measurement",
    "MergeRule",
    "Model",
    "NetworkResult",
    "Prediction",
    "Results",
    "RoundInfo",
    "RoundResult",
    "Rung",
    "Status",
    "SystemResult",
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
    "_comparing": ("local-fleet", {"compare"}),
    "_results": ("local-fleet", {"ClientResult", "Results", "RoundResult", "SystemResult"}),
    "_simulating": ("local-fleet", {"simulate"}),
    "client": ("aggregator", {"Device", "Fleet", "Status", "connect"}),
    "errors": ("edge", {"Error"}),
    "evaluation": ("edge", {"ClassResult", "Evaluation", "Prediction"}),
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


def _require_own(*packages: str) -> None:
    if problem := _hiding_file(*packages):
        raise ImportError(problem)


def _load(name: str) -> object:
    from protocol.cli.entry import lacking  # noqa: PLC0415 (only after the check above)

    for module, (extra, names) in _MODULES.items():
        if name in names:
            if extra != "edge":  # running a model needs no exporter
                _require_own("export")
            try:
                return getattr(import_module(f"bitfleet.{module}"), name)
            except ModuleNotFoundError as error:
                raise ImportError(lacking(error, f"bitfleet.{name}", extra) or str(error)) from error
    if name == "__version__":
        return import_module("importlib.metadata").version("bitfleet")
    raise AttributeError(f"module 'bitfleet' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__


_require_own("protocol", "edge", "aggregator")
if not TYPE_CHECKING:  # type checkers would accept any name
    __getattr__ = _load
    if _is_agent_only():  # `help` and `import *` load every name
        __all__ = sorted(name for extra, names in _MODULES.values() if extra == "edge" for name in names)  # noqa: PLE0605

"""`bitfleet classify` and `bitfleet measure`: the agent's commands, which also find the model of `learn` or `serve`."""

import os
from functools import wraps
from pathlib import Path
from typing import Any

from aggregator.storage.state_dir import LOCAL_AGENT, likely_state_dir
from edge.commands import infer as of_infer
from edge.commands import measure as of_measure
from edge.config import default_state_dir
from edge.inference.runtime import NoModel
from edge.storage.files import MODELS_FOLDER
from export.files import LEARNED


@wraps(of_infer.infer)
def classify(**options: Any) -> None:
    if not (options["model"] or options["state"] or options["config"]):
        options |= {"model": LEARNED} if LEARNED.is_file() and not options["watch"] else {"state": _state()}
    of_infer.infer(**options)


@wraps(of_measure.measure)
def measure(**options: Any) -> None:
    if not any(options[name] for name in ("models", "state", "config", "train", "compare")):
        options |= {"models": [LEARNED]} if LEARNED.is_file() else {"state": _state()}
    of_measure.measure(**options)


measure.command_class = of_measure.MeasureCommand  # type: ignore[attr-defined]


def _state() -> Path:
    """Find this machine's agent: the one of `run`, or else the one of `serve --data`."""
    if (default_state_dir() / MODELS_FOLDER).exists():
        return default_state_dir()
    served = Path(os.environ.get("BITFLEET_STATE") or likely_state_dir()) / LOCAL_AGENT
    if not (served.exists() or default_state_dir().exists()):
        raise NoModel(f"no {LEARNED} here, and no agent: make a model with 'bitfleet learn FOLDER', or name one")
    return served if served.exists() else default_state_dir()

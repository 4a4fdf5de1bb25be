"""`bitfleet classify` and `bitfleet measure`: the agent's commands, which also find the model of `learn` or `serve`."""

import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any, Final

from bitfleet._own_packages import is_agent_only
from edge.commands import infer as of_infer
from edge.commands import measure as of_measure
from edge.config import default_state_dir, read_config
from edge.inference.runtime import NoModel
from edge.storage.files import MODELS_FOLDER
from protocol.cli.entry import lacking
from protocol.cli.spelling import MODEL_FILE, spell
from protocol.cli.text import printable

LEARNED: Final = Path(MODEL_FILE)


@wraps(of_infer.infer)
def classify(**options: Any) -> None:
    if not (options["model"] or _names_an_agent(options)) and LEARNED.is_file() and not options["watch"]:
        options |= {"model": LEARNED}
        print(f"model: {LEARNED}", file=sys.stderr)
    elif not (options["model"] or options["state"] or options["config"]):
        options |= {"state": agent_state()}
        print(printable(f"model: the agent's, in {options['state']}"), file=sys.stderr)  # `say` takes long to import
    of_infer.infer(**options)


@wraps(of_measure.measure)
def measure(**options: Any) -> None:
    if not any(options[name] for name in ("models", "train", "compare")):
        options |= _what_to_measure(options)
    of_measure.measure(**options)


measure.command_class = of_measure.MeasureCommand  # type: ignore[attr-defined]


def _what_to_measure(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options that lead to the model in use, and let a whole installation make its ladder."""
    from edge.commands._measuring_ladder import WithoutFleet, is_exact_model

    learned = LEARNED if LEARNED.is_file() and not _names_an_agent(options) else None
    if learned and (is_agent_only() or not is_exact_model(learned)):
        return {"models": [learned]}
    if not is_agent_only():
        options["context"].obj = WithoutFleet(_ladder_files, learned)
    if not (learned or options["state"] or options["config"]):
        with suppress(NoModel):
            return {"state": agent_state()}
    return {}


def _ladder_files(architecture: str, parent: Path) -> Mapping[str, Path]:
    from edge.measure._ladder import NoLadder

    try:
        from bitfleet.local._ladder_files import ladder_files

        return ladder_files(architecture, parent)
    except ModuleNotFoundError as error:
        raise NoLadder(lacking(error, "making its files", "local-fleet") or str(error)) from error


def _names_an_agent(options: dict[str, Any]) -> bool:
    """Whether --state or --config was typed. Their environment variables only say where the agent is."""
    typed = {word.partition("=")[0] for word in sys.argv}
    return any(options[name] and f"--{name}" in typed for name in ("state", "config"))


def agent_state() -> Path:
    """Find this machine's agent: the one that the environment names, that of `run`, or else that of `serve --data`."""
    state = os.environ.get("BITFLEET_EDGE_STATE")
    config = os.environ.get("BITFLEET_EDGE_CONFIG")
    if state or config:
        return read_config(Path(config) if config else None, {"state_dir": Path(state) if state else None}).state_dir
    if is_agent_only() or (default_state_dir() / MODELS_FOLDER).exists():
        return default_state_dir()
    from aggregator.storage.state_dir import LOCAL_AGENT, likely_state_dir

    served = Path(os.environ.get("BITFLEET_STATE") or likely_state_dir()) / LOCAL_AGENT
    if not (served.exists() or default_state_dir().exists()):
        raise NoModel(f"no {LEARNED} here, and no agent: make a model with '{spell('learn FOLDER')}', or name one")
    return served if served.exists() else default_state_dir()

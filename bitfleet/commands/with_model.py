"""`bitfleet classify` and `bitfleet measure`: the agent's commands, which also find the model of `learn` or `serve`."""

import os
import sys
from collections.abc import Mapping
from functools import wraps
from pathlib import Path
from typing import Any

from bitfleet.common.entry import lacking
from bitfleet.common.files.outputs import LEARNED
from bitfleet.common.installation import is_agent_only
from bitfleet.common.spelling import spell
from bitfleet.edge.commands import classify as of_infer
from bitfleet.edge.commands import measure as of_measure
from bitfleet.edge.inference.runtime import NoModel
from bitfleet.edge.settings.config import default_state_dir
from bitfleet.edge.settings.finding import find_settings, has_installed_agent, is_named_by_environment
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.protocol.text import printable


@wraps(of_infer.infer)
def classify(**options: Any) -> None:
    if not (options["model"] or _names_an_agent(options)) and _has_learned_file() and not options["watch"]:
        options |= {"model": LEARNED}
        print(f"model: {LEARNED}", file=sys.stderr)
    elif not (options["model"] or options["state"] or options["config"]):
        options |= {"state": _served_state()}
        print(printable(f"model: the agent's, in {agent_state()}"), file=sys.stderr)  # `say` takes long to import
    of_infer.infer(**options)


@wraps(of_measure.measure)
def measure(**options: Any) -> None:
    if not any(options[name] for name in ("models", "train", "compare")):
        options |= _what_to_measure(options)
    of_measure.measure(**options)


measure.command_class = of_measure.MeasureCommand  # type: ignore[attr-defined]


def _what_to_measure(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options that lead to the model in use, and let a whole installation make its ladder."""
    from bitfleet.edge.commands.measuring import WithoutFleet, is_exact_model

    learned = LEARNED if _has_learned_file() and not _names_an_agent(options) else None
    if learned and (is_agent_only() or not is_exact_model(learned)):
        return {"models": [learned]}
    if not is_agent_only():
        options["context"].obj = WithoutFleet(_ladder_files, learned)
    if not (learned or options["state"] or options["config"]):
        return {"state": _served_state()}
    return {}


def _ladder_files(architecture: str, parent: Path) -> Mapping[str, Path]:
    from bitfleet.edge.measure.ladder import NoLadder

    try:
        from bitfleet.commands.ladder_files import ladder_files

        return ladder_files(architecture, parent)
    except ModuleNotFoundError as error:
        raise NoLadder(lacking(error, "making its files", "local-fleet") or str(error)) from error


def _has_learned_file() -> bool:
    return os.access(LEARNED, os.F_OK) and LEARNED.is_file()  # after `sudo -u`, the current folder may be closed


def _names_an_agent(options: dict[str, Any]) -> bool:
    """Whether --state or --config was typed. Their environment variables only say where the agent is."""
    typed = {word.partition("=")[0] for word in sys.argv}
    return any(options[name] and f"--{name}" in typed for name in ("state", "config"))


def agent_state() -> Path:
    """Return the state folder of this machine's agent. Raises NoModel if nothing points to one."""
    state = _served_state() or find_settings().state_dir
    if is_agent_only() or is_named_by_environment() or has_installed_agent() or state.exists():
        return state
    raise NoModel(f"no {LEARNED} here, and no agent: make a model with '{spell('learn FOLDER')}', or name one")


def _served_state() -> Path | None:
    """Return the folder of the agent of `serve --data`, unless another one of this user's comes first."""
    if is_agent_only() or is_named_by_environment() or (default_state_dir() / MODELS_FOLDER).exists():
        return None
    from bitfleet.aggregator.storage.state_dir import LOCAL_AGENT, likely_state_dir

    served = Path(os.environ.get("BITFLEET_STATE") or likely_state_dir()) / LOCAL_AGENT
    return served if served.exists() else None

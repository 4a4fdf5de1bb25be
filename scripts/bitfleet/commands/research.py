"""The commands and options that a default fleet never needs. `--help` lists them last, in their own section."""

from collections.abc import Mapping
from typing import Any, Final

RESEARCH: Final = "For research"

_VERBS: Final[Mapping[str, str]] = {
    "model": "check build slice nested adopt calibrate mixed",
    "job": "privacy",
    "agent": "codecs",
}
_OPTIONS: Final[Mapping[str, str]] = {
    "serve": "architecture classifier preset method recipe downlink rates rounds epochs learning_rate",
    "demo": "scratch rounds width precisions alpha",
}


def set_research_apart(name: str, command: Any) -> None:
    """Move the verbs or options of Click's command `name` into their section."""
    for verb in _VERBS.get(name, "").split():
        if verb in command.commands:  # only the verb that was typed is loaded
            command.commands[verb].rich_help_panel = RESEARCH
    for option in command.params:
        if option.name in _OPTIONS.get(name, "").split():
            option.rich_help_panel = RESEARCH

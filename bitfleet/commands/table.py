"""The commands of `bitfleet`, and the functions behind them. Only the one that is called is imported."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from bitfleet.common.spelling import places

HERE: Final = "On this machine"
FLEET: Final = "A fleet"
MORE: Final = "More commands"
RESEARCH: Final = "For research"


class Entry(NamedTuple):
    """A command, or a noun with several. A target is `module:name` of a function or a Typer application."""

    panel: str
    summary: str
    extra: str
    targets: str | Mapping[str, str]

    def lacks(self, verb: str) -> bool:
        """Whether this is a noun without that verb."""
        return not isinstance(self.targets, str) and verb not in self.targets

    def narrowed(self, verb: str) -> "Entry":
        """Keep only this verb of a noun, so that it needs no library of the other verbs."""
        if isinstance(self.targets, str) or verb not in self.targets:
            return self
        target = self.targets[verb]
        extra = "export" if target.startswith("bitfleet.export.") else self.extra
        return self._replace(extra=extra, targets={verb: target})


def _of(module: str, names: str, **renamed: str) -> dict[str, str]:
    """List targets in one module. `renamed` gives the function of a command that is called differently."""
    functions = renamed | {name: name for name in names.split()}
    return {command.replace("_", "-"): f"{module}:{function}" for command, function in functions.items()}


_A: Final = "bitfleet.aggregator.commands"
_DEVICE: Final = (
    _of(f"{_A}.devices", "explain logs energy", list="devices")
    | _of(f"{_A}.changes", "rung rename group quarantine release revoke forget cancel_change training_budget")
    | _of(f"{_A}.installations", "installations")
    | _of(f"{_A}.pins", "", pin="pin_devices", unpin="unpin_devices")
    | _of(f"{_A}.users", "applicants approve reject tokens")
    | _of(f"{_A}.agents", "agents")
)
_MODEL: Final = (
    _of(f"{_A}.models", "request classes restore reset undo accept", list="models")
    | _of(f"{_A}.pins", "rollback")
    | _of("bitfleet.export.commands.inspect", "", inspect="inspect_model", diff="compare_models")
    | _of("bitfleet.export.commands.inspect", "check", card="write_card")
    | _of("bitfleet.export.commands.model", "nested", build="export_models", slice="cut")
    | _of("bitfleet.export.commands.weights", "", adopt="adopt_checkpoint")
    | _of("bitfleet.export.commands.weights", "calibrate")
    | _of(f"{_A}.plan", "mixed")
)
_JOB: Final = _of(f"{_A}.jobs", "add remove rounds pause resume abort privacy", list="jobs") | _of(
    f"{_A}.pins", "", pin="pin_job", unpin="unpin_job"
)
_SERVICE: Final = (
    _of("bitfleet.commands.service", "install uninstall")
    | _of(f"{_A}.backup", "backup restore_backup")
    | _of(f"{_A}.storage", "storage")
    | _of(f"{_A}.users", "user audit")
    | _of(f"{_A}.serve", "notify_test")
    | _of(f"{_A}.broker", "broker_config")
    | _of(f"{_A}.fleet", "leaves")
    | _of(f"{_A}.plan", "plan")
)
_AGENT: Final = _of(
    "bitfleet.edge.commands.agent", "join leave withdraw doctor meters rollback save_model codecs key first_boot"
) | _of("bitfleet.edge.commands.camera", "", open="open_page")

COMMANDS: Final[Mapping[str, Entry]] = {
    "demo": Entry(
        HERE, "Watch a fleet learn one model at several precisions.", "local-fleet", "bitfleet.commands.demo:demo"
    ),
    "learn": Entry(
        HERE, "Make an ONNX model from folders of pictures.", "local-fleet", "bitfleet.commands.learn:learn"
    ),
    "pick": Entry(HERE, "Choose the pictures most worth labelling.", "edge", "bitfleet.commands.pick:pick"),
    "classify": Entry(HERE, "Classify pictures.", "edge", "bitfleet.commands.with_model:classify"),
    "evaluate": Entry(HERE, "Test a model on labelled pictures.", "edge", "bitfleet.commands.evaluate:evaluate"),
    "measure": Entry(HERE, "Measure a model's latency and energy.", "edge", "bitfleet.commands.with_model:measure"),
    "serve": Entry(
        FLEET, "Run the aggregator, its broker and its page.", "aggregator", "bitfleet.commands.serve:serve"
    ),
    "run": Entry(FLEET, "Run the agent on a device.", "edge", "bitfleet.edge.commands.agent:run"),
    "camera": Entry(FLEET, "Label and classify a camera's pictures.", "edge", "bitfleet.edge.commands.camera:camera"),
    "flash": Entry(FLEET, "Set up SD cards and Jetsons that join the fleet.", "edge", "bitfleet.commands.flash:app"),
    "token": Entry(FLEET, "Create a token for new devices.", "aggregator", f"{_A}.users:token"),
    "open": Entry(FLEET, "Sign in to the web page.", "aggregator", f"{_A}.fleet:open_page"),
    "status": Entry(FLEET, "Show the fleet's health.", "aggregator", f"{_A}.fleet:status"),
    "explain": Entry(FLEET, "Explain why a device runs its model.", "aggregator", f"{_A}.devices:explain"),
    "doctor": Entry(FLEET, "Check this device, and suggest fixes.", "edge", "bitfleet.edge.commands.agent:doctor"),
    "budget": Entry(FLEET, "Limit a device's energy.", "aggregator", f"{_A}.changes:budget"),
    "export": Entry(FLEET, "Write ONNX files for devices, or at any precision.", "aggregator", f"{_A}.export:export"),
    "device": Entry(MORE, "List, group, update and remove devices.", "aggregator", _DEVICE),
    "model": Entry(MORE, "Manage versions, classes and model files.", "aggregator", _MODEL),
    "job": Entry(MORE, "Manage jobs and rounds.", "aggregator", _JOB),
    "service": Entry(MORE, "Install and back up the aggregator; manage users.", "aggregator", _SERVICE),
    "agent": Entry(MORE, "Join or leave a fleet; list this device's meters.", "edge", _AGENT),
    "compare": Entry(
        RESEARCH, "Compare published systems on your data.", "local-fleet", "bitfleet.commands.compare:compare"
    ),
    "simulate": Entry(
        RESEARCH, "Simulate a fleet with any settings.", "local-fleet", "bitfleet.commands.simulate:simulate"
    ),
}

OF_THE_AGENT: Final = frozenset({"classify", "measure", "run", "camera", "doctor", "agent"})
"""The commands that the agent's package and image have."""

_NEED_A_NOUN: Final = frozenset({"list", "add", "remove", "install", "uninstall", "build", "diff"})
"""Alone, these verbs would be ambiguous."""


def with_noun(arguments: list[str]) -> list[str]:
    """Add the noun to a command line that begins with a verb."""
    match arguments:
        case [verb, *rest] if verb not in COMMANDS and verb not in _NEED_A_NOUN and places(verb):
            return [*places(verb)[0].split(), *rest]
    return arguments


# --- What a default fleet never needs ---
# `--help` lists these verbs and options last, in their own section.

_RESEARCH_VERBS: Final[Mapping[str, str]] = {
    "model": "check build slice nested adopt calibrate mixed",
    "job": "privacy",
    "agent": "codecs",
}
_RESEARCH_OPTIONS: Final[Mapping[str, str]] = {
    "serve": "architecture classifier preset method recipe downlink rates rounds epochs learning_rate",
    "demo": "scratch rounds width precisions alpha",
}


def set_research_apart(name: str, command: Any) -> None:
    """Move the verbs or options of Click's command `name` into their section."""
    for verb in _RESEARCH_VERBS.get(name, "").split():
        if verb in command.commands:  # only the verb that was typed is loaded
            command.commands[verb].rich_help_panel = RESEARCH
    for option in command.params:
        if option.name in _RESEARCH_OPTIONS.get(name, "").split():
            option.rich_help_panel = RESEARCH

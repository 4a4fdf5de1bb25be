"""Default job settings for new fleets. A fleet keeps its initial defaults, and only gains rungs.

`NEW_FLEET` may change between releases, so a fleet stores the values it started with and uses them at every restart.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import combinations
from types import MappingProxyType
from typing import Any, Final, TypeVar

from bitfleet.aggregator.jobs.pretrained.layout import default_rungs, extend_stored
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.model.architecture import Architecture

NEW_FLEET: Final[Mapping[str, Any]] = MappingProxyType(
    {
        "learning_rate_schedule": "settle",
        "calibrate_every": 4,
        "epochs": 3,
        "batch": 16,
        "learning_rate": 0.05,
        "gather_s": 20.0,
        "downlink": "delta:eden:2",
        "recipe": "eden:1",
        "medium": "wifi",
        "gate_points": 10.0,
    }
)
"""Values for [job], with the types that a settings file uses.

They apply to keys that the file, the command line and the preset leave unset. If some conflict with explicit settings,
as few as possible are dropped, starting from the end.
"""

SOLVED: Final[Mapping[str, Any]] = MappingProxyType(
    {
        "classifier": "solved",
        "calibrate_every": 0,
        "learning_rate": 0.01,
        "epochs": 16,
        "batch": 8,
        "passes_per_picture": 3.0,
        "unlabelled_pictures": 1000,
        "required_gain": 0.0,
    }
)
"""Overrides for a solved classifier. Its backbone is already well trained, and `training_passes` limits the epochs."""

STARTED: Final[Mapping[str, Any]] = MappingProxyType(
    {"method": "oqfl+stored", "calibrate_every": 0, "learning_rate": 0.01}
)
"""Overrides for training from a weights file, whose moments come from more pictures than a fleet has."""

Made = TypeVar("Made")


def of_pretrained(network: Architecture | None = None) -> dict[str, Any]:
    """Return the defaults for a new job with a solved classifier."""
    if network and network.is_frozen:
        # Each flip would take as long as the pictures themselves.
        return {**NEW_FLEET, **SOLVED, **required_by(network), "turns": "none"}
    return {"precisions": default_rungs(network), **NEW_FLEET, **SOLVED}


def of_trained(*, starts: bool) -> dict[str, Any]:
    """Return the defaults for a new job that trains all layers. `starts` means that it starts from a weights file."""
    return {**NEW_FLEET, **(STARTED if starts else {})}


def required_by(network: Architecture | None) -> dict[str, Any]:
    """Return the defaults that must not be dropped, because those of `Job` are impossible with this network."""
    return {"precisions": default_rungs(network), "training_share": 0.0} if network and network.is_frozen else {}


def of_stored(noted: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return an existing job's defaults. If the job predates the default gate, setting a gate turns calibration off."""
    excludes = given.get("gate_points") and "gate_points" not in noted
    return {key: value for key, value in noted.items() if not (excludes and key == "calibrate_every")}


def with_new_rungs(noted: Mapping[str, Any], network: Architecture | None) -> dict[str, Any]:
    """Add the rungs that the default ladder has gained since a job stored it. They cost nothing until one is needed."""
    if network is None or "precisions" not in noted:
        return dict(noted)
    return {**noted, "precisions": extend_stored(noted["precisions"], network)}


def note(session: JobSession, job: str, values: Mapping[str, Any]) -> None:
    """Store a new job's defaults (on a leaf, all its settings), in the transaction that creates its first model."""
    entries.DEFAULTS.put(session, dict(values), job)


def noted(session: JobSession, job: str) -> dict[str, Any]:
    """Return what `note` has stored."""
    return entries.DEFAULTS.get(session, job) or {}


def fill(
    given: Mapping[str, Any],
    defaults: Mapping[str, Any],
    make: Callable[[dict[str, Any]], Made],
    refusal: tuple[type[Exception], ...],
) -> Made:
    """Call `make` with the given values and as many defaults as are compatible with them.

    `make` raises one of `refusal` for values that conflict.

    Raises:
        refusal: the given values are rejected with and without defaults.
    """
    decided = {*given, *(["passes_per_picture"] if "training_passes" in given else [])}  # a length that is set holds
    for some in _fewer_and_fewer({key: value for key, value in defaults.items() if key not in decided}):
        try:
            return make({**some, **given})
        except refusal:
            continue
    return make(dict(given))


def _fewer_and_fewer(defaults: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    for count in range(len(defaults), 0, -1):
        yield from map(dict, combinations(defaults.items(), count))

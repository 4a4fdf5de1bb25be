"""Logging, with one line per event, as text or JSON.

A JSON line has `time`, `level`, `event` (the message) and `fleet`, plus `job`, `round`, `device` and `code` if known.
"""

import logging
import sys
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from pythonjsonlogger.json import JsonFormatter

from bitfleet.aggregator.api.views.rounds import round_state
from bitfleet.aggregator.storage.feed import Change
from bitfleet.aggregator.storage.tables import FINISHED, MAIN
from bitfleet.common.text import OneLine

TEXT: Final = "text"
JSON: Final = "json"
FORMATS: Final = (TEXT, JSON)
FIELDS: Final = ("job", "round", "device", "code")

log = logging.getLogger("bitfleet.aggregator")


def set_up(form: str, fleet: str) -> None:
    """Log to standard error in one of `FORMATS`."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(formatter(form, fleet))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    logging.getLogger("alembic").setLevel(logging.WARNING)


def formatter(form: str, fleet: str) -> logging.Formatter:
    if form == TEXT:
        return OneLine("%(asctime)s %(levelname)s %(message)s")
    names = {"timestamp": "time", "levelname": "level", "message": "event"}
    return JsonFormatter(
        "%(levelname)s %(message)s", rename_fields=names, static_fields={"fleet": fleet}, timestamp=True
    )


def change(event: Change, last_rounds: Mapping[str, int | None] = MappingProxyType({})) -> None:
    """Log a change. `last_rounds` maps each job to its final round, or to None if it never ends."""
    facts = event.facts
    match event.kind:
        case "round":
            state = round_state(facts["state"], facts.get("ending", ""))
            log.info("%sround %d: %s", _job(facts), facts["round"], state, extra=_fields(facts))
            if facts["state"] in FINISHED and facts["round"] == last_rounds.get(facts["job"]):
                log.info("%sround %d was the last: training is done", _job(facts), facts["round"], extra=_fields(facts))
        case "update" if facts["accepted"]:
            words = "update of %s for round %d: accepted, %d bytes"
            log.info(words, facts["device"], facts["round"], facts["payload_bytes"], extra=_fields(facts))
        case "update":
            words = "update of %s for round %d: refused, %s"
            log.warning(words, facts["device"], facts["round"], facts["code"], extra=_fields(facts))
        case "export":
            log.info("model %d at %s: exported, %d bytes", facts["version"], facts["precision"], facts["model_bytes"])
        case "fleet":
            log.info("%srounds are %s", _job(facts), "paused" if facts["paused"] else "opened", extra=_fields(facts))


def _job(facts: dict[str, Any]) -> str:
    """Return a job's log prefix. The main job has none, since most fleets have no other."""
    return "" if facts["job"] == MAIN else f"job {facts['job']}, "


def _fields(facts: dict[str, Any]) -> dict[str, Any]:
    return {name: facts[name] for name in FIELDS if facts.get(name)}

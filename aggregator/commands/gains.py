"""What devices gain from the fleet, in `status` and `explain`."""

from typing import Final

from rich.console import RenderableType

from bitfleet.aggregator.api.views import Json
from bitfleet.common.terminal import Table, shown
from bitfleet.protocol.classifier.gain import TITLES, Verdict

_HELPS: Final = {
    Verdict.HELPS: "yes",
    Verdict.ONE_CLASS: "yes",
    Verdict.MAY_HELP: "uncertain",
    Verdict.NO_HELP: "no",
    Verdict.TOO_FEW: "too few to tell",
}


def gain_lines(gain: Json | None) -> list[RenderableType]:
    return [shown(" ".join([gain["summary"], *gain["notes"]]))] if gain else []


def gain_table(devices: list[Json]) -> list[RenderableType]:
    """Tabulate the devices that have any figure."""
    measured = [each for each in devices if each.get("gain") and any(each["gain"][key] for key in TITLES)]
    table = Table("device", "points gained", "own classes", "fleet helps")
    for device in measured:
        gain = device["gain"]
        points = "" if gain.get("points") is None else f"{gain['points']:+}"
        classes = f"{gain['classes_alone']} of {gain['classes_with_fleet']}" if gain["classes_alone"] else ""
        table.add_row(device["id"], points, classes, _helps(gain))
    return [table] if measured else []


def _helps(gain: Json) -> str:
    if gain["verdict"] == Verdict.NO_HELP and gain["classes_alone"] < gain["classes_with_fleet"]:
        return "only adds classes"
    return _HELPS.get(gain["verdict"], "")

"""The record of the files that devices have run, and its table."""

from collections.abc import Mapping, Sequence
from typing import Final

from pydantic import Field

from bitfleet.aggregator.api.views import Column, Table, Time, View
from bitfleet.protocol.wire.installations import Cause


class InstallationView(View):
    """A file that a device ran from `installed_at` until its next entry."""

    device: str
    job: str
    version: int | None = Field(description="null without a model, or if it is not known")
    rung: str
    name: str = Field(description="of the rung, for people", examples=["W8A8@224"])
    sha256: str = Field(description="of the file with the device's own classifier; empty if it is not known")
    common_sha256: str = Field(description="of the file that the device was offered")
    cause: str = Field(description="more values may be added", examples=list(Cause))
    installed_at: float
    reported_at: float = Field(description="when the aggregator learned of it")
    leaf: str = Field(default="", description="in a root's list of all devices, the device's leaf aggregator")


_CAUSES: Final[Mapping[str, str]] = {
    Cause.FIRST: "first model",
    Cause.NEW_VERSION: "new version",
    Cause.NEW_RUNG: "new rung",
    Cause.PINNED: "pinned",
    Cause.ADAPTED: "own classifier changed",
    Cause.ROLLED_BACK: "rolled back on the device",
    Cause.DAMAGED: "file was damaged",
    Cause.FOUND: "found running",
    Cause.REPORTED: "reported by an earlier agent",
    Cause.REMOVED: "model is gone",
    Cause.UNKNOWN: "changes were not reported",
}
_SHOWN_DIGITS: Final = 16
_ONLY_COMMON: Final = "*"


def installation_table(rows: Sequence[InstallationView]) -> Table[InstallationView]:
    columns: list[Column[InstallationView]] = [
        Column("device", lambda row: row.device),
        Column("since", lambda row: Time(row.installed_at, "exact")),
        Column("version", lambda row: "" if row.version is None else str(row.version), is_number=True),
        Column("rung", lambda row: row.name),
        Column("SHA-256", short_digest),
        Column("cause", lambda row: _CAUSES.get(row.cause, row.cause), is_wide=True),
    ]
    notes = []
    if any(short_digest(row).endswith(_ONLY_COMMON) for row in rows):
        notes.append(f"{_ONLY_COMMON} Of the common file. The agent did not report the one with its own classifier.")
    return Table(columns, rows, notes)


def short_digest(row: InstallationView) -> str:
    if row.sha256 or not row.common_sha256:
        return row.sha256[:_SHOWN_DIGITS]
    return row.common_sha256[:_SHOWN_DIGITS] + _ONLY_COMMON

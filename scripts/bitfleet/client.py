"""A running fleet in the Python API: a typed part of its HTTP API (docs/reference/http.md)."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from bitfleet.aggregator.api.client import Client, find, query
from bitfleet.aggregator.api.views.devices import DeviceDetail, DeviceView
from bitfleet.aggregator.api.views.fleet import StatusView
from bitfleet.aggregator.api.views.models import ModelView
from bitfleet.aggregator.commands.console import device_path
from bitfleet.aggregator.storage.state_dir import likely_state_dir
from bitfleet.errors import Error, as_error
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY, Budget

if TYPE_CHECKING:
    from bitfleet.model import Model


@dataclass(frozen=True)
class Status:
    """A job's state. `problems` has a sentence for each, the most urgent first."""

    headline: str
    is_well: bool
    version: int
    accuracy: str
    problems: tuple[str, ...]


@dataclass(frozen=True)
class Device:
    """A member of the fleet. `rung` is empty until it is decided, and `budget` is None on mains power.

    `runs` is the rung of its `version`, which differs from `rung` until the device has moved there.
    """

    id: str
    job: str
    group: str
    is_online: bool
    pictures: int
    rung: str
    version: int
    budget: float | None
    runs: str = ""
    fixed_rung: str = ""
    planned_j_per_day: float | None = None


class Fleet:
    """An aggregator, as `connect` finds it. Every method raises `Error` if a request fails or is rejected."""

    def __init__(self, server: Client) -> None:
        self._server = server

    def status(self, job: str = "main") -> Status:
        with as_error():
            found = self._server.read(StatusView, query("/status", job=job, brief="true"))
        problems = tuple(problem.summary for problem in found.problems)
        return Status(found.headline.text, not found.headline.severity, found.model_version, found.accuracy, problems)

    def devices(self) -> list[Device]:
        with as_error():
            return [_device(row) for row in self._server.read_all(DeviceView, "/devices")]

    def set_budget(self, device: str, joules_per_day: float | str | None) -> None:
        """Limit a device's energy: joules a day, `"70Wh"` or `"500Wh for 7 days"`. None removes the limit."""
        joules = MAINS_J_PER_DAY if joules_per_day is None else joules_per_day
        if isinstance(joules, str):
            try:
                joules = Budget.parse(joules).for_api
            except ValueError as error:
                raise Error(f"budget = {joules!r}: {error}") from None
        with as_error():
            self._server.put(f"{device_path(self._server, device)}/budget", {"joules_per_day": joules})

    def set_rung(self, device: str, rung: str | None) -> None:
        """Fix a device's rung, such as `"W4A4@96"`, which wins over its budget. None lets the fleet choose again."""
        with as_error():
            self._server.put(f"{device_path(self._server, device)}/rung", {"rung": rung})

    def join_token(self, *, uses: int = 1, hours: float = 1.0, group: str = "") -> str:
        """Create a token that lets devices join."""
        with as_error():
            return self._server.join_token(uses=uses, ttl_s=3600 * hours, group=group)

    def model(self, device: str) -> "Model":
        """Download the common file of a device's rung, without its own classifier. This also needs the extra `edge`."""
        from bitfleet import Model  # noqa: PLC0415 (says which extra is missing)
        from bitfleet.model import _from_record  # noqa: PLC0415

        with as_error():
            row = self._server.read(DeviceDetail, device_path(self._server, device))
            if not row.model_version:
                raise Error(f"device {device} runs no model yet")
            version = self._server.read(ModelView, query(f"/models/{row.model_version}", job=row.job))
            if version.is_withheld:
                raise Error(f"device {device} runs version {row.model_version}, which a forgotten device has taught")
            files = version.exports
            if not files:
                raise Error(f"device {device} runs version {row.model_version}, whose files are no longer kept")
            runs = row.model_precision or row.precision
            file = next((each for each in files if each.precision == runs), files[0])
            model = Model(self._server.blob(file.digest))
        if version.accuracy_record:
            model.accuracy = _from_record(version.accuracy_record.model_dump())
        return model


def connect(url: str | None = None, *, token: str | None = None, ca: str | os.PathLike[str] | None = None) -> Fleet:
    """Find an aggregator as the commands do: the one on this machine, unless arguments or BITFLEET_… name another.

    Args:
        url: its address.
        token: a user's token, from `bitfleet service user add`.
        ca: a copy of its tls/ca.crt.
    """
    given = {"BITFLEET_TOKEN": token, "BITFLEET_CA": ca and os.fspath(ca)}
    environment = {**os.environ, **{name: value for name, value in given.items() if value}}
    with as_error():
        return Fleet(find(url, Path(environment.get("BITFLEET_STATE") or likely_state_dir()), environment))


def _device(row: DeviceView) -> Device:
    return Device(
        id=row.id,
        job=row.job,
        group=row.group,
        is_online=row.status != "offline",
        pictures=row.samples,
        rung=row.precision,
        version=row.model_version,
        budget=row.limit_j_per_day,
        runs=row.model_precision,
        fixed_rung=row.fixed_rung,
        planned_j_per_day=row.planned_j_per_day,
    )

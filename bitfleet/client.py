"""A running fleet in the Python API: a typed part of its HTTP API (docs/reference/http.md)."""

import os
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from bitfleet.aggregator.api.client import Client, find, parse, query
from bitfleet.aggregator.api.views.changes import ChangeAnswer
from bitfleet.aggregator.api.views.devices import DeviceDetail, DeviceView
from bitfleet.aggregator.api.views.fleet import StatusView
from bitfleet.aggregator.api.views.installations import InstallationView
from bitfleet.aggregator.api.views.models import ModelView
from bitfleet.aggregator.commands.console import device_path
from bitfleet.aggregator.commands.pins import PLANNING_S
from bitfleet.aggregator.model_states import DeviceTest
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
    `accuracy` is that of its file on its own test pictures, and `confidence` the mean over about the last day.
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
    pinned_version: int | None = None
    pinned_by: str = ""
    has_pinned_file: bool = False
    accuracy: float | None = None
    accuracy_range: tuple[float, float] | None = None
    confidence: float | None = None


@dataclass(frozen=True)
class PinResult:
    """What a change of pins has done. It applies to `devices`, of which those in `arrived` run their file already."""

    devices: tuple[str, ...]
    arrived: tuple[str, ...]
    summary: tuple[str, ...]
    warnings: tuple[str, ...]


@dataclass(frozen=True)
class Installation:
    """A file that a device ran from `installed_at` until its next entry. Times are in UTC.

    `sha256` is that of the file with the device's own classifier, and `common_sha256` that of the file that it was
    offered. What is not known is empty or None.
    """

    device: str
    job: str
    version: int | None
    rung: str
    sha256: str
    common_sha256: str
    cause: str
    installed_at: datetime
    reported_at: datetime


class Fleet:
    """An aggregator, as `connect` finds it. Every method raises `Error` if a request fails or is rejected."""

    def __init__(self, server: Client) -> None:
        self._server = server
        self._patient = server.with_timeout(PLANNING_S)

    def status(self, job: str = "main") -> Status:
        with as_error():
            found = self._server.read(StatusView, query("/status", job=job, brief="true"))
        problems = tuple(problem.summary for problem in found.problems)
        return Status(found.headline.text, not found.headline.severity, found.model_version, found.accuracy, problems)

    def devices(self) -> list[Device]:
        with as_error():
            return [_device(row) for row in self._server.read_all(DeviceView, "/devices")]

    def test_result(self, device: str) -> DeviceTest | None:
        """Return what a device's file gets on its own test pictures, by class too. None until it has been tested."""
        with as_error():
            return self._server.read(DeviceDetail, device_path(self._server, device)).test

    def installations(self, device: str | None = None, *, at: datetime | None = None) -> list[Installation]:
        """List the files that a device has run, newest first, or the one that each device runs.

        With `at`, list only what was running at that time. A time without a zone is local.
        """
        with as_error():
            owner = "" if device is None else device_path(self._server, device)
            path = query(f"{owner}/installations", at=at and at.timestamp())
            return [_installation(row) for row in self._server.read_all(InstallationView, path)]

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

    def pin(self, device: str, version: int | Literal["latest"] | None = None) -> PinResult:
        """Hold a device at a version, by default at the file that it runs. `"latest"` follows under a pinned job."""
        with as_error():
            return _pin_result(self._server.put(f"{device_path(self._server, device)}/pin", {"version": version}))

    def unpin(self, device: str) -> PinResult:
        """Remove a device's own pin. It then follows that of its group or job, or the latest version."""
        with as_error():
            return _pin_result(self._server.delete(f"{device_path(self._server, device)}/pin"))

    def pin_job(
        self, version: int | Literal["latest"] | None = None, *, job: str = "main", group: str = ""
    ) -> PinResult:
        """Hold a job, or one group, at a version, by default the newest. Only a group can be given `"latest"`."""
        with as_error():
            return _pin_result(self._patient.put(query("/pin", job=job), {"version": version, "group": group}))

    def unpin_job(self, *, job: str = "main", group: str = "") -> PinResult:
        """Remove the pin of a job or a group, or release a rollback."""
        with as_error():
            return _pin_result(self._patient.delete(query("/pin", job=job, group=group)))

    def roll_back(self, version: int, *, job: str = "main") -> PinResult:
        """Give a job's devices the files of an older version, until `unpin_job`."""
        with as_error():
            return _pin_result(self._patient.post(query(f"/models/{version}/rollback", job=job)))

    def join_token(self, *, uses: int = 1, hours: float = 1.0, group: str = "") -> str:
        """Create a token that lets devices join."""
        with as_error():
            return self._server.join_token(uses=uses, ttl_s=3600 * hours, group=group)

    def model(self, device: str, *, at: datetime | None = None) -> "Model":
        """Download the common file that a device runs, or ran `at` a time, without its own classifier.

        This also needs the extra `edge`.
        """
        from bitfleet import Model  # noqa: PLC0415 (says which extra is missing)
        from bitfleet.model import _from_record  # noqa: PLC0415

        with as_error():
            job, number, rung = self._running(device) if at is None else self._ran(device, at)
            runs = f"device {device} {'runs' if at is None else 'ran'} version {number}"
            version = self._server.read(ModelView, query(f"/models/{number}", job=job))
            if version.is_withheld:
                raise Error(f"{runs}, which a forgotten device has taught")
            files = version.exports
            if not files:
                raise Error(f"{runs}, whose files are no longer kept")
            file = next((each for each in files if each.precision == rung), files[0])
            model = Model(self._server.blob(file.digest))
        if version.accuracy_record:
            model.accuracy = _from_record(version.accuracy_record.model_dump())
        return model

    def _running(self, device: str) -> tuple[str, int, str]:
        """Return the job, version and rung that `devices` shows. The record follows once the model has been timed."""
        row = self._server.read(DeviceView, device_path(self._server, device))
        if not row.model_version:
            raise Error(f"device {device} runs no model yet")
        return row.job, row.model_version, row.model_precision or row.precision

    def _ran(self, device: str, at: datetime) -> tuple[str, int, str]:
        entry = next(iter(self.installations(device, at=at)), None)
        if entry is None or entry.version is None:
            raise Error(f"the record has no model of device {device} at {at}")
        return entry.job, entry.version, entry.rung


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
        pinned_version=row.pin.version if row.pin else None,
        pinned_by=row.pin.by if row.pin else "",
        has_pinned_file=row.pin is not None and row.pin.has_arrived,
        accuracy=row.test.accuracy if row.test else None,
        accuracy_range=row.test.range if row.test else None,
        confidence=row.confidence,
    )


def _pin_result(found: object) -> PinResult:
    answer = parse(ChangeAnswer, found)
    return PinResult(
        devices=tuple(each.device for each in answer.effects),
        arrived=tuple(each.device for each in answer.effects if each.model and each.model.has_arrived),
        summary=tuple(answer.summary),
        warnings=tuple(answer.warnings),
    )


def _installation(row: InstallationView) -> Installation:
    return Installation(
        **row.model_dump(include={"device", "job", "version", "rung", "sha256", "common_sha256", "cause"}),
        installed_at=datetime.fromtimestamp(row.installed_at, UTC),
        reported_at=datetime.fromtimestamp(row.reported_at, UTC),
    )

"""The ladder that `bitfleet measure` times when no file is named, and how a device gets it from its aggregator."""

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Final

import urllib3

from bitfleet.common.files.cache import hold_entry
from bitfleet.edge.connection.downloads import CONNECT_TIMEOUT_S, DownloadError, Downloads
from bitfleet.edge.connection.join import unreachable
from bitfleet.edge.connection.sharing import trust_for_http
from bitfleet.edge.measure.document import Limits
from bitfleet.edge.measure.subject import MeasureError
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import has_digest
from bitfleet.edge.storage.permissions import FleetContact
from bitfleet.protocol.costs.cost_model import Source, daily_j
from bitfleet.protocol.costs.day import PART_NAMES, Day, Part
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.ladder import PATH, SIGNATURE_HEADER, LadderListing, PlannedPart, TimingFile, decode_listing
from bitfleet.protocol.wire.schema import MAX_MAP_BYTES
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.topics import check_name

MAKING_S: Final = 600.0
"""The aggregator makes the files when it is first asked, which takes minutes on a small board."""


class NoLadder(MeasureError):
    """The ladder's files cannot be had. The message says why."""


@dataclass(frozen=True, slots=True)
class Ladder:
    """A file for fp32 and for each rung, from the top, the limits that choose among them, and measured accuracies.

    `days` are the device's days as planned, by rung. `measure` replaces their network with its own timings.
    `reading_mj` is what the agent has reported for reading a picture, for models without a planned day.
    """

    files: Mapping[str, Path]
    limits: Limits
    accuracies: Mapping[str, float] = field(default_factory=dict)
    days: Mapping[str, Day] = field(default_factory=dict)
    reading_mj: float = 0.0


def file_of(folder: Path, rung: str) -> Path:
    """Raises ProtocolError unless `rung` names one."""
    return folder / f"{parse_rung(rung)}.onnx"


def ladder_of_fleet(
    settings: Config,
    contact: FleetContact,
    parent: Path,
    on_step: Callable[[str, float | None], object] = lambda *_: None,
) -> Ladder:
    """Download the files into a subfolder of `parent`, unless they are there. Raises NoLadder or OSError."""
    if settings.metered_mb_per_month:
        raise NoLadder("its files are not downloaded over a metered link")
    url = contact.url
    with urllib3.PoolManager() as plain, trust_for_http(settings.state_dir).connections(plain) as http:
        try:
            folder = hold_entry(parent / check_name(contact.fleet, "fleet"))
            on_step("waiting for the aggregator to make the ladder's files", None)
            listing = _listing(http, contact)
            files = {}
            for done, file in enumerate(listing.files):
                on_step("downloading the ladder's files", done / len(listing.files))
                files[file.rung] = _downloaded(Downloads(folder, url, http), folder, file)
        except urllib3.exceptions.HTTPError as error:
            raise NoLadder(str(unreachable(url, error))) from error
        except (DownloadError, ProtocolError) as error:
            raise NoLadder(f"aggregator {url}: {error}") from error
    return ladder_of_listing(listing, files)


def ladder_of_listing(listing: LadderListing, files: Mapping[str, Path]) -> Ladder:
    days = {each.rung: _day(each.day, listing.pictures_per_day) for each in listing.files if each.day}
    accuracies = {each.rung: each.accuracy for each in listing.files if each.accuracy >= 0}
    # Without planned days, a day has only its pictures, and so has the budget.
    budget_j = listing.budget_j if days else listing.j_per_day + daily_j(listing.rest_mj, listing.pictures_per_day)
    limits = Limits(
        pictures_per_day=listing.pictures_per_day,
        budget_j=budget_j if listing.has_budget else None,
        max_latency_ms=listing.max_latency_ms or None,
        smallest_budget=listing.smallest_budget,
    )
    return Ladder(files, limits, accuracies, days, listing.rest_mj)


def _day(planned: Sequence[PlannedPart], pictures: int) -> Day:
    """A newer aggregator may know more parts and sources."""
    sources = {source.value: source for source in Source}
    parts = {each.name: Part(each.joules, sources.get(each.source, Source.PREDICTED)) for each in planned}
    return Day(pictures, **{name: part for name, part in parts.items() if name in PART_NAMES})


def _listing(http: urllib3.PoolManager, contact: FleetContact) -> LadderListing:
    url = contact.url
    aggregator = VerifyKey(bytes.fromhex(contact.server_key))
    answer = http.request(
        "GET",
        f"{url}{PATH}/{contact.device}",
        headers={SIGNATURE_HEADER: contact.ladder_signature},
        timeout=urllib3.Timeout(connect=CONNECT_TIMEOUT_S, read=MAKING_S),
        retries=False,
        preload_content=False,
    )
    with closing(answer):
        data = answer.read(MAX_MAP_BYTES)
    if answer.status == HTTPStatus.OK:
        return decode_listing(aggregator, data)
    if answer.status == HTTPStatus.NOT_FOUND:
        raise NoLadder(f"aggregator {url} does not offer its files: upgrade it")
    reason = f"status {answer.status}"
    with suppress(ValueError, LookupError, TypeError):
        reason = str(json.loads(data)["detail"])
    raise NoLadder(f"aggregator {url}: {reason}")


def _downloaded(downloads: Downloads, folder: Path, file: TimingFile) -> Path:
    path = file_of(folder, file.rung)
    if not has_digest(path, file.digest.hex()):
        downloads.fetch(file.digest, file.size_bytes).replace(path)
    return path

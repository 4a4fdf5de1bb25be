"""The name and licence of the pretrained weights that a job has, and had before each move. Its files contain them."""

from contextlib import suppress
from pathlib import Path
from typing import Final

from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs.pretrained import network
from bitfleet.aggregator.jobs.pretrained.network import CARD, licence_beside, licence_in
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.export.card_facts import PRETRAINED, PRETRAINED_LICENCE

_KNOWN: Final = {
    origin: {PRETRAINED: source.repository, PRETRAINED_LICENCE: source.licence}
    for source in network.SOURCES.values()
    for origin in (source.repository, source.sha256)
}
"""By origin: a name on the hub, or the SHA-256 of the weights."""


def read(start: Path, origin: str) -> dict[str, str]:
    """Describe a network as metadata. Models get shared, so this has no path and no mirror's address."""
    if origin in _KNOWN:
        return _KNOWN[origin]
    repository = network.repository_of(start)
    licence = ""
    with suppress(StartError, OSError):
        licence = licence_in(repository.fetch(CARD)) if repository else licence_beside(start)
    return {PRETRAINED: _name(origin), PRETRAINED_LICENCE: licence}


def store(session: JobSession, job: str, facts: dict[str, str], origin: str | None = None) -> None:
    if origin is not None:
        entries.ORIGIN.put(session, origin, job)
    entries.CREDIT.put(session, facts, job)


def stored(session: JobSession) -> dict[str, str]:
    """Return a job's metadata; empty if it began with random weights."""
    return entries.CREDIT.get(session) or {}


def of_backbone(session: JobSession, backbone: str) -> dict[str, str]:
    """Like `stored`, for a backbone that may be the next network's."""
    move = entries.NEXT_NETWORK.get(session)
    return move.credit if move and move.backbone == backbone else stored(session)


def of_version(session: JobSession, version: int) -> dict[str, str]:
    """Like `stored`, for a version that may be from before a move."""
    earlier = (facts for moved_in, facts in _moves(session) if version < moved_in)
    return next(earlier, stored(session))


def note_move(session: JobSession, version: int) -> None:
    """Note that a job moves to new features with this version. Call it before `store`."""
    entries.PAST_MOVES.put(session, [*_moves(session), (version, stored(session))])


def last_move(session: JobSession) -> int:
    """Return the version with which a job last moved, or 0."""
    return max((version for version, _ in _moves(session)), default=0)


def moves_until(session: JobSession, version: int) -> int:
    """Count a job's moves up to a version. Versions with the same count are of the same network."""
    return sum(first <= version for first, _ in _moves(session))


def _moves(session: JobSession) -> list[tuple[int, dict[str, str]]]:
    return entries.PAST_MOVES.get(session) or []


def _name(origin: str) -> str:
    return origin if "/" in origin else f"with the SHA-256 {origin}"

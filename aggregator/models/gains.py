"""Add up what the devices gain from the fleet. Only devices that have the same figures are added together."""

from collections.abc import Hashable, Iterable
from dataclasses import replace
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models.evaluation import is_trusted
from bitfleet.aggregator.planner.records import read_stage
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.classifier.gain import Gain, Verdict

MOST_DEVICES: Final = 200
"""More would hardly narrow the ranges, and would slow down every page."""
LEAST_SHARE: Final = 0.25
"""Devices with more figures stand for the fleet, if they are at least this share of the most common kind."""


def here(session: JobSession) -> list[Gain]:
    """Return the totals of this aggregator's own devices."""
    rows = select(columns.STAGES, columns.HELD_BACK).where(is_trusted(session), columns.HAS_SAMPLES)
    reported = session.execute(rows.order_by(Device.id).limit(MOST_DEVICES))
    found = (Gain.of(map(read_stage, stages), held_back) for stages, held_back in reported if stages)
    return _totals(replace(each, unhelped=int(each.verdict is Verdict.NO_HELP)) for each in found)


def in_fleet(session: JobSession, context: JobContext) -> Gain | None:
    """Return the total that says the most, including the devices of leaves."""
    totals = _totals([*here(session), *context.fleet.peers.gains(context.name)])
    if not totals:
        return None
    least = LEAST_SHARE * max(each.devices for each in totals)
    common = (each for each in totals if each.devices >= least)
    return max(common, key=lambda each: (each.is_proven, len(each.claims), "fine_tuned" in each.claims, each.devices))


def _totals(gains: Iterable[Gain]) -> list[Gain]:
    totals = dict[Hashable, Gain]()
    for each in gains:
        if figures := tuple(each.claims):
            kind = frozenset(each.stages), figures, each.is_proven
            totals[kind] = totals[kind] + each if kind in totals else each
    return list(totals.values())

"""Choose the devices and leaves that fine-tune a rung, among the eligible ones, by what they can do and afford."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final, Generic, TypeVar

from bitfleet.aggregator.planner import capabilities, runs
from bitfleet.aggregator.planner.bits.choice import all_support_centres, wants_centres
from bitfleet.aggregator.planner.inputs import TOP_RUNG, AnyDevice, DeviceState, JobSettings
from bitfleet.aggregator.planner.trainers.cost import RoundCosts, link_allows_download
from bitfleet.protocol.model.method import TUNE as CAPABILITY
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of
from bitfleet.protocol.wire.tasks import ENDS_EARLY, SHARED

_Row = TypeVar("_Row")
"""Not `AnyDevice`: mypy checks the bound of `Team[Device]` before it understands SQLAlchemy's columns."""


class LeftOut(StrEnum):
    """Why its budget keeps a device out of a team. The values are stored: only add."""

    OTHER_RUNG = "other-rung"
    TOO_COSTLY = "too-costly"
    TOO_SLOW = "too-slow"
    METERED = "metered"
    OLD_AGENT = "old-agent"


_WHY_LEFT_OUT: Final = {
    LeftOut.OTHER_RUNG: "it had no energy to spare for a rung that it does not run",
    LeftOut.TOO_COSTLY: "its budget did not cover a round",
    LeftOut.TOO_SLOW: "saving up the energy would keep the others waiting",
    LeftOut.METERED: "its metered link is too small for a rung that it does not run",
    LeftOut.OLD_AGENT: "its agent is too old to keep energy for its own rung",
}


@dataclass(frozen=True, slots=True)
class Team(Generic[_Row]):
    """Who would train a rung now. It `is_last_resort` if it has devices that only train because no others can."""

    rung: str
    devices: Sequence[_Row]
    leaves: Mapping[str, int]
    is_last_resort: bool = False
    left_out: Mapping[str, LeftOut] = field(default_factory=dict)

    @property
    def count(self) -> int:
        return len(self.devices) + sum(self.leaves.values())


@dataclass(frozen=True, slots=True)
class Elsewhere:
    """The trainers at other aggregators: their number at each leaf, and at those where they are no last resort."""

    leaves: Mapping[str, int]
    willing: Mapping[str, int]
    has_trainers: bool


def able_to_train(
    job: JobSettings, eligible: Sequence[AnyDevice], rung: str, distrusted: Collection[str], now: float
) -> list[AnyDevice]:
    """Select the devices that can train a rung, have not put that off, and whose labels are trusted."""
    trusted = (device for device in eligible if device.id not in distrusted)
    willing = (device for device in trusted if not capabilities.rests(device.train_retry_at, now))
    return [device for device in willing if not why_unable(job, device, rung)]


def choose_team(costs: RoundCosts, able: Sequence[AnyDevice], elsewhere: Elsewhere) -> Team[AnyDevice]:
    """Select those whose budget covers a share of a round, and add those that can spare some energy for it.

    Devices that would keep the round waiting train only if there are too few others.
    """
    rung = costs.rung
    excused = _excused_from_share(costs, able)
    concerned = costs.affording([device for device in able if device.id not in excused])
    slow = _too_slow(costs, concerned, has_others=elsewhere.has_trainers)
    best = Team(rung, costs.affording([device for device in concerned if device.id not in slow]), elsewhere.willing)
    reachable = [device for device in able if excused.get(device.id) is not LeftOut.METERED]
    for sharing in (best, Team(rung, concerned, elsewhere.willing, is_last_resort=True)):
        team = _with_spare_energy(costs, sharing, reachable)
        if team.count >= costs.job.least:
            return _with_reasons(team, able, dict.fromkeys(slow, LeftOut.TOO_SLOW) | excused)
    anyone = costs.affording(able)
    return _with_reasons(Team(rung, anyone, elsewhere.leaves, is_last_resort=len(anyone) > len(best.devices)), able, {})


def _excused_from_share(costs: RoundCosts, able: Sequence[DeviceState]) -> dict[str, LeftOut]:
    """Say for which devices a full share of another's rung would come at the expense of their own."""
    for_others = costs.paying_for_others(able)
    paying = [device for device in able if device.id in for_others]
    short = costs.short_of_credit(paying, runs.usual_passes(costs.job, max(1, len(able))))
    reasons = dict.fromkeys(short, LeftOut.OTHER_RUNG)
    for device in paying:
        if ENDS_EARLY not in device.info.codecs:
            reasons[device.id] = LeftOut.OLD_AGENT
        elif not link_allows_download(costs.job, device):
            reasons[device.id] = LeftOut.METERED
    return reasons


def _with_spare_energy(costs: RoundCosts, team: Team[AnyDevice], able: Sequence[AnyDevice]) -> Team[AnyDevice]:
    """Add the devices that can contribute something without being waited for."""
    job = costs.job
    names = {device.id for device in team.devices}
    spare = [device for device in costs.limited(able) if device.id not in names and costs.has_spare_energy(device)]
    if job.per_round:  # otherwise a round might draw only these, and wait for them
        spare = spare[: max(0, job.per_round - len(names))]
    if not (names and spare):
        return team
    together = [*team.devices, *spare]
    names |= costs.not_waited_for(together, runs.usual_passes(job, len(together)))
    return replace(team, devices=[device for device in able if device.id in names])


def _too_slow(costs: RoundCosts, devices: Sequence[DeviceState], *, has_others: bool) -> set[str]:
    """Name those that would add little, or pause while richer ones wait. `has_others` may be at another aggregator."""
    passes = runs.usual_passes(costs.job, max(1, len(devices)))
    slow = {device.id for device in devices if costs.is_slow(device, passes)}
    short = costs.short_of_credit(devices, passes)
    if len(short) == len(devices):
        return short if has_others else slow
    return slow | {device.id for device in devices if device.id in short and ENDS_EARLY not in device.info.codecs}


def _with_reasons(
    team: Team[AnyDevice], able: Sequence[DeviceState], reasons: Mapping[str, LeftOut]
) -> Team[AnyDevice]:
    others = {device.id for device in able} - {device.id for device in team.devices}
    return replace(team, left_out={name: reasons.get(name, LeftOut.TOO_COSTLY) for name in sorted(others)})


def describe_left_out(rung: str, why: str) -> str:
    return f"left out of the last fine-tuning of {rung}, because {_WHY_LEFT_OUT[LeftOut(why)]}"


def method_of(job: JobSettings, *, is_shared: bool = False, centres: bool = False) -> str:
    """Return the method of a training. Steps are learned unless the job has `qat`."""
    given = Method.parse(job.method)
    alone = "qat" if given.base == "qat" else "oqfl"
    return str(Method("mqat" if is_shared else alone, kure=given.kure, stored=True, tune=True, centres=centres))


def trains_centres(
    job: JobSettings, rung: str, team: Sequence[DeviceState], method_before: str, *, is_constrained: bool
) -> bool:
    """Decide for a round, given the method of the round before it in the same run.

    A run keeps its method while its devices can, because a change makes them download the base model again.
    """
    if not all_support_centres(team):
        return False
    if not method_before:
        return wants_centres(job, rung, is_constrained=is_constrained)
    lacks_memory = any(why_unable(job, device, rung, centres=False) for device in team)
    return wants_centres(job, rung, is_constrained=True) and (lacks_memory or Method.parse(method_before).centres)


def why_unable(job: JobSettings, device: DeviceState, rung: str, *, centres: bool | None = None) -> str:
    """Say why a device cannot train a rung, by default with the weights that it would train alone. Empty if it can."""
    if not (device.info_or_blank.trains and capabilities.knows_rungs(device)):
        return "its agent is too old" if device.info_or_blank.trains else "it has no trainer"
    if CAPABILITY not in device.info.codecs:
        return "its agent has no compiled kernels"
    is_shared = rung == TOP_RUNG and len(job.sharing_rungs) > 1
    if is_shared and SHARED not in device.info.codecs:
        return "its agent is too old to fine-tune several rungs together"
    supports_centres = all_support_centres([device])
    if centres is None:
        centres = supports_centres and wants_centres(job, rung, is_constrained=False)
    if centres and not supports_centres:
        return "its agent is too old to fine-tune only the centres of filters"
    precisions = distinct_precisions(map(str, job.sharing_rungs) if is_shared else [rung])
    method = method_of(job, is_shared=is_shared, centres=centres)
    return capabilities.lacks_memory(device, network_of(parse_rung(rung), job.network), precisions, method, job.batch)


def distinct_precisions(rungs: Iterable[str]) -> tuple[Precision, ...]:
    return tuple(dict.fromkeys(precision_of(parse_rung(rung)) for rung in rungs))

"""Estimate what a round of a rung's training costs a device, and decide who can afford it."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import fsum, inf
from typing import Final, NamedTuple, Self

from bitfleet.aggregator.planner import runs
from bitfleet.aggregator.planner.bits.choice import RoundCost, all_support_centres, choices, wants_centres
from bitfleet.aggregator.planner.inputs import TOP, TOP_RUNG, AnyDevice, DeviceState, JobSettings
from bitfleet.aggregator.planner.rungs.measurements import reported
from bitfleet.aggregator.planner.rungs.reasons import at_least
from bitfleet.aggregator.planner.rungs.traffic import traffic_of
from bitfleet.common.number_formats import figure
from bitfleet.common.spelling import spell
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.costs.budget import BURST_S, DAY_S
from bitfleet.protocol.costs.cost_model import inferences_per_sample, training_work
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.model.method import centres_of
from bitfleet.protocol.model.rungs import network_of, parse_rung
from bitfleet.protocol.wire.tasks import ENDS_EARLY, KEEPS_BUDGET

GOOD_PART: Final = 0.5
"""A device that cannot pay this share of a round before the deadline adds too little to it."""
AMPLE_ROUNDS: Final = 8
"""A burst that pays for this many rounds lasts through a usual training, with its downloads and updates."""
LEAST_STEPS: Final = 2
"""Adam's first step is only the sign of one batch's gradient."""
METERED_SHARE: Final = 0.1
"""The share of a metered link's monthly limit that the base model of another device's rung may take."""


COST_KNOWN_S: Final = 30 * DAY_S
"""How long the cost of a round is remembered. Models and settings change, so a device for which a round was too
expensive is tried again after it."""


@dataclass(frozen=True, slots=True)
class Account:
    """A device's limit and energy, in joules.

    Attributes:
        limit_j: the daily limit.
        spent_j: in the last 24 hours.
        round_j: expected for one more round; 0 if unknown.
        until: when one more round fits again; 0 if it fits now, or never will.
        is_leftover: whether the limit is what the device's budget leaves, because it has no training budget.
        pass_j: what its last training took for a picture, scaled to the top rung; 0 if unknown.
        top_j: what an inference at the top rung takes on its processor; 0 if unknown.
    """

    limit_j: float
    spent_j: float = 0.0
    round_j: float = 0.0
    until: float = 0.0
    is_leftover: bool = False
    pass_j: float = 0.0
    top_j: float = 0.0

    @property
    def allows_a_round(self) -> bool:
        return self.limit_j > 0 and self.needed_j <= self.limit_j

    @property
    def left_j(self) -> float:
        return self.limit_j - self.spent_j

    @property
    def burst_j(self) -> float:
        """What a device that keeps its budget can save up."""
        return self.limit_j * BURST_S / DAY_S

    @property
    def needed_j(self) -> float:
        """The smallest limit that would allow one more round now."""
        return self.spent_j + self.round_j

    @classmethod
    def of(cls, limit_j: float, rounds: Collection[tuple[float, float]], now: float) -> Self:
        """Build the account from the device's rounds, given as (opening time, joules), oldest first."""
        today = [(opened_at, joules) for opened_at, joules in rounds if opened_at > now - DAY_S]
        usual = [joules for _, joules in today] or [joules for _, joules in rounds][-1:]
        round_j = fsum(usual) / len(usual) if usual else 0.0
        spent_j = left_j = fsum(joules for _, joules in today)
        until = 0.0
        if limit_j > 0 and round_j > limit_j:
            until = max(opened_at for opened_at, _ in rounds) + COST_KNOWN_S
        elif limit_j > 0:
            for opened_at, joules in today:
                if left_j + round_j <= limit_j:
                    break
                left_j = left_j - joules
                until = opened_at + DAY_S
        return cls(limit_j, spent_j, round_j, until)


def stated_training_j(device: DeviceState) -> float:
    return device.info_or_blank.training_budget_j_per_day


class PassCost(NamedTuple):
    """What training on one picture has taken, scaled to the top rung. 0 if unknown."""

    energy_j: float
    time_s: float


@dataclass(frozen=True)
class RoundCosts:
    """What a round of fine-tuning a rung costs devices, and what they can afford. One without an account has no limit.

    `passes` are the pictures that a device trains on in a round.
    """

    job: JobSettings
    rung: str
    accounts: Mapping[str, Account]

    def of(self, device: DeviceState, passes: int) -> RoundCost:
        """Estimate a round's energy from that of the device's inferences, or from its last training if that took more.

        A budget for everything must also cover what follows the last round: new layers, all features, and their sums.
        """
        job = self.job
        info = device.info
        account = self.accounts[device.id]
        shared = self._with_centres if all_support_centres([device]) else self._with_all_weights
        top_j = account.top_j or top_inference_j(device)
        pass_j = shared.pass_share * max(shared.inferences_per_pass * top_j, account.pass_j)
        reserve_j = shared.download_j
        if account.is_leftover:
            sums_j = shared.up_j_per_byte * traffic_of(job, device).sums_bytes(info.samples)
            reserve_j += shared.download_j + sums_j + info.samples * shared.inference_share * top_j
        return RoundCost(min(passes, job.epochs * info.samples) * pass_j, reserve_j, shared.up_j, shared.down_j)

    @cached_property
    def _with_centres(self) -> "_RungCost":
        return _rung_cost(self.job, self.rung, supports_centres=True)

    @cached_property
    def _with_all_weights(self) -> "_RungCost":
        return _rung_cost(self.job, self.rung, supports_centres=False)

    def usual_j(self, device: DeviceState, passes: int) -> float:
        """Return what a round takes with the job's own bits."""
        return self.of(device, passes).needed_j(choices(self.job)[0])

    def _lacking_j(self, device: DeviceState, passes: int) -> float:
        """Return what a device lacks for a round with the fewest bits. It can take part unless that is above 0."""
        account = self.accounts[device.id]
        return account.spent_j + self.of(device, passes).needed_j(choices(self.job)[-1]) - account.limit_j

    def limited(self, devices: Iterable[AnyDevice]) -> list[AnyDevice]:
        return [device for device in devices if device.id in self.accounts]

    def affording(self, able: Sequence[AnyDevice], passes: int | None = None) -> list[AnyDevice]:
        """Select the devices that have the energy for a round. By default, they share its usual passes."""
        left = [device for device in able if device.id not in self.accounts or self.accounts[device.id].limit_j]
        while left:
            share = passes or runs.usual_passes(self.job, len(left))
            short = {device.id for device in self.limited(left) if self._lacking_j(device, share) > 0}
            if not short:
                break
            left = [device for device in left if device.id not in short]  # the others then get a larger share
        return left

    def shortfall(self, able: Sequence[DeviceState], passes: int) -> str:
        """Describe the device that lacks the least energy for a round. Empty if none lacks any."""
        short = [device for device in self.limited(able) if self._lacking_j(device, passes) > 0]
        if not short:
            return ""
        device = min(short, key=lambda each: self._lacking_j(each, passes))
        account = self.accounts[device.id]
        round_j = self.usual_j(device, passes)
        return (
            f"a round would take {device.id} about {figure(round_j)} J, and it has {figure(max(0.0, account.left_j))} J"
            f" left today. Add a device on mains power, or allow it: {spell('training-budget')} {device.id}"
            f" {at_least(account.spent_j + round_j)}"
        )

    def unable_to_finish(self, training: Sequence[DeviceState], passes: int) -> list[str]:
        """Name the devices whose round no longer fits. Its reserve is left out, so that a small change stops none."""
        names = []
        for device in self.limited(training):
            account = self.accounts[device.id]
            if account.spent_j + self.of(device, passes).training_j >= account.limit_j:
                names.append(device.id)
        return names

    def trains_on_credit(self, device: DeviceState) -> bool:
        """Whether a device earns its energy for training evenly through the day."""
        account = self.accounts.get(device.id)
        return account is not None and account.is_leftover and KEEPS_BUDGET in device.info.codecs

    def is_slow(self, device: DeviceState, passes: int) -> bool:
        """Whether a device would pause for most of a round, to save up for it."""
        if not self.trains_on_credit(device):
            return False
        earned_j = self.accounts[device.id].limit_j * (BURST_S + self.job.deadline_s) / DAY_S
        return device.info.lacks_energy or earned_j < GOOD_PART * self.of(device, passes).training_j

    def short_of_credit(self, team: Sequence[DeviceState], passes: int) -> set[str]:
        """Name the devices whose credit may well run out during a training."""
        return {
            device.id
            for device in filter(self.trains_on_credit, team)
            if self.accounts[device.id].burst_j < AMPLE_ROUNDS * self.of(device, passes).training_j
        }

    def ample_steps(self, device: DeviceState) -> int:
        """Return the steps in a round with which a device's energy lasts through a training."""
        account = self.accounts[device.id]
        step_j = self.of(device, self.job.batch).training_j
        if not step_j:
            return self.job.training_passes
        return max(LEAST_STEPS, int(min(account.burst_j / AMPLE_ROUNDS, account.left_j) / step_j))

    def has_spare_energy(self, device: DeviceState) -> bool:
        """Whether a device can pay for the download and the shortest task, and would stop when its credit is low."""
        if ENDS_EARLY not in device.info.codecs or device.info.lacks_energy:
            return False
        passes = LEAST_STEPS * self.job.batch
        needed_j = _download_j(self.job) + self.of(device, passes).training_j
        return needed_j <= self.accounts[device.id].burst_j and self._lacking_j(device, passes) <= 0

    def paying_for_others(self, team: Sequence[DeviceState]) -> set[str]:
        """Name the devices that would train from their budget, but neither run the result nor wait for it."""
        served = {self.rung, *map(str, self.job.sharing_rungs)} if self.rung == TOP_RUNG else {self.rung}
        paying = (device for device in self.limited(team) if self.accounts[device.id].is_leftover)
        return {device.id for device in paying if served.isdisjoint([device.precision, *device.choice.wants.split()])}

    def not_waited_for(self, team: Sequence[DeviceState], passes: int) -> set[str]:
        """Name the devices that give only spare energy, and never pause to save up more.

        A round always waits for some: the richest, and among those the ones that need the rung.
        """
        on_credit = {device.id for device in team if self.trains_on_credit(device)}
        if len(on_credit) < len(team):
            return on_credit
        short = self.short_of_credit(team, passes)
        for_others = self.paying_for_others(team)
        return next((names for names in (short | for_others, short, for_others) if names != on_credit), set())

    def poor_contributors(self, team: Sequence[DeviceState], passes: int) -> set[str]:
        """Name the devices that add what they can to a round, instead of doing a share of it."""
        ending_early = {device.id for device in team if ENDS_EARLY in device.info.codecs}
        return self.short_of_credit(team, passes) & ending_early & self.not_waited_for(team, passes)


def link_allows_download(job: JobSettings, device: DeviceState) -> bool:
    """A base model has a byte for each weight."""
    limit_bytes = device.info.metered_mb_per_month * 1e6 or inf
    return job.network.parameters <= METERED_SHARE * limit_bytes


class _RungCost(NamedTuple):
    """What `_cost` needs to know of a rung. Shares are of the top rung's energy; `up_j` is as in `RoundCost`."""

    inference_share: float
    pass_share: float
    inferences_per_pass: float
    download_j: float
    up_j_per_byte: float
    up_j: float
    down_j: float


@lru_cache(maxsize=32)
def _rung_cost(job: JobSettings, rung: str, *, supports_centres: bool) -> _RungCost:
    network = network_of(parse_rung(rung), job.network)
    centres = supports_centres and wants_centres(job, rung, is_constrained=True)
    trained = centres_of(network.spec) if centres else network
    return _RungCost(
        inference_share=network.multiply_adds / job.network.multiply_adds,
        pass_share=training_work(network, centres=centres) / training_work(job.network),
        inferences_per_pass=inferences_per_sample(job.network),
        download_j=_download_j(job),
        up_j_per_byte=job.link.up_mj(1) / MJ_PER_J,
        up_j=job.link.up_mj(trained.parameters // 8) / MJ_PER_J,
        down_j=job.link.down_mj(trained.parameters // 8) / MJ_PER_J,
    )


def _download_j(job: JobSettings) -> float:
    return job.link.down_mj(job.network.parameters) / MJ_PER_J


def top_inference_j(device: DeviceState) -> float:
    """Return the energy of an inference at the top rung on the processor, since an accelerator does not train."""
    needs = device.choice.needs
    top_mj = next((each.energy_mj for each in needs if each.precision == str(TOP)), None)
    if top_mj is None:
        top_mj = max((each.energy_mj for each in needs), default=0.0)
    on_cpu_mj = (each.energy_mj for each in reported(device.info, str(TOP)) if each.provider == CPU)
    return max(top_mj, min(on_cpu_mj, default=0.0)) / MJ_PER_J

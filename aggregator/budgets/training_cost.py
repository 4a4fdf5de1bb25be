"""Estimate what a round of a rung's training costs a device, and decide who can afford it."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from math import inf
from typing import Final, NamedTuple

from sqlalchemy import func, select

from bitfleet.aggregator import draft
from bitfleet.aggregator.allocation.backends import reported
from bitfleet.aggregator.allocation.wording import at_least
from bitfleet.aggregator.budgets import round_bits, training_budget
from bitfleet.aggregator.budgets.centres import all_support_centres, wants_centres
from bitfleet.aggregator.budgets.downloads import traffic_of
from bitfleet.aggregator.budgets.round_bits import Bits, RoundCost
from bitfleet.aggregator.budgets.training_budget import COST_KNOWN_S, Account
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.pretrained.credit import last_move
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.settings.strategies import TOP
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import TOP_RUNG, Device, Round, RoundCode, Task, Update
from bitfleet.aggregator.tasks import offer_of
from bitfleet.common.number_formats import figure
from bitfleet.common.spelling import spell
from bitfleet.protocol import networks
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.costs.budget import BURST_S, DAY_S
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.costs.training_time import inferences_per_sample, training_work
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.rungs import network_of, parse_rung
from bitfleet.protocol.model.trained_weights import centres_of
from bitfleet.protocol.wire.tasks import ENDS_EARLY, KEEPS_BUDGET

PASS_COST: Final = inferences_per_sample(networks.parse(networks.DEFAULT_NETWORK.imported))
"""`inferences_per_sample` of the default network."""
GOOD_PART: Final = 0.5
"""A device that cannot pay this share of a round before the deadline adds too little to it."""
AMPLE_ROUNDS: Final = 8
"""A burst that pays for this many rounds lasts through a usual training, with its downloads and updates."""
LEAST_STEPS: Final = 2
"""Adam's first step is only the sign of one batch's gradient."""
SHORT_TASK_PASSES: Final = 64
"""A shorter task spends much of its energy on loading and validating, so it says little about a longer one."""
METERED_SHARE: Final = 0.1
"""The share of a metered link's monthly limit that the base model of another device's rung may take."""


class PassCost(NamedTuple):
    """What training on one picture has taken, scaled to the top rung. 0 if unknown."""

    energy_j: float
    time_s: float


def accounts(session: JobSession, context: JobContext, rows: Collection[Device]) -> dict[str, Account]:
    """Return the accounts of the devices whose training is limited, with what it has cost them lately."""
    by_name = {row.id: row for row in rows}

    def read(names: list[str]) -> dict[str, Account]:
        found = training_budget.with_leftovers(session, [by_name[name] for name in names], context.fleet.clock())
        return _with_costs(session, context, {by_name[name]: each for name, each in found.items()})

    return draft.by_device(Account, by_name, read)


def _with_costs(session: JobSession, context: JobContext, found: Mapping[Device, Account]) -> dict[str, Account]:
    costs = last_pass_costs(session, context, [row.id for row in found])
    passes_j = {name: cost.energy_j for name, cost in costs.items()}
    return {row.id: replace(each, pass_j=passes_j.get(row.id, 0.0), top_j=_top_j(row)) for row, each in found.items()}


def last_pass_costs(session: JobSession, context: JobContext, names: Collection[str]) -> dict[str, PassCost]:
    """Return the cost in each device's newest update. It is too low if the device has ended that task early."""
    return draft.by_device(PassCost, names, partial(_read_pass_costs, session, context))


def _read_pass_costs(session: JobSession, context: JobContext, names: Collection[str]) -> dict[str, PassCost]:
    is_recent = Round.opened_at > context.fleet.clock() - COST_KNOWN_S
    trainings = select(Round.number).where(Round.kind == RoundCode.TUNE, is_recent, Round.number > last_move(session))
    newest = select(Update.device, func.max(Update.round).label("round")).group_by(Update.device)
    last = newest.where(Update.accepted, Update.device.in_(names), Update.round.in_(trainings)).subquery()
    rows = select(Task, Update.samples, Update.energy_mj, Update.train_s).join(Update, Update.task == Task.id)
    rows = rows.join(last, (Update.device == last.c.device) & (Update.round == last.c.round))
    top_work = training_work(context.job.network)
    found = {}
    for task, samples, energy_mj, train_s in session.execute(rows):
        offer = offer_of(task)
        passes = min(offer.most_steps * offer.batch or inf, offer.epochs * samples)
        top_passes = max(1, passes) * _training_work(offer.architecture, offer.method) / top_work
        is_short = 0 < offer.most_steps * offer.batch < SHORT_TASK_PASSES
        energy_j = 0.0 if is_short else energy_mj / MJ_PER_J
        found[task.device] = PassCost(energy_j / top_passes, train_s / top_passes)
    return found


@lru_cache(maxsize=32)  # a round asks for each of a thousand devices
def _training_work(architecture: str, method: str) -> float:
    return training_work(networks.parse(architecture), centres=Method.parse(method).centres)


def total_j(session: JobSession, context: JobContext, rows: Sequence[Device], rung: str, passes: int) -> float:
    """Estimate what a round takes on all of these devices, with or without a budget."""
    bits = round_bits.choices(context.job)[0]
    unlimited = _with_costs(session, context, dict.fromkeys(rows, Account(inf, is_leftover=True)))
    return sum(_cost(context.job, row, rung, unlimited[row.id], passes).needed_j(bits) for row in rows)


def is_slow(job: Job, device: Device, rung: str, account: Account, passes: int) -> bool:
    """Whether a device would pause for most of a round, since it earns its budget evenly through the day."""
    if not _trains_on_credit(device, account):
        return False
    earned_j = account.limit_j * (BURST_S + job.deadline_s) / DAY_S
    return device.info.lacks_energy or earned_j < GOOD_PART * _cost(job, device, rung, account, passes).training_j


def _trains_on_credit(device: Device, account: Account | None) -> bool:
    return account is not None and account.is_leftover and KEEPS_BUDGET in device.info.codecs


def short_of_credit(
    job: Job, team: Sequence[Device], rung: str, accounts: Mapping[str, Account], passes: int
) -> set[str]:
    """Name the devices whose credit may well run out during a training."""
    short = set[str]()
    for row in team:
        if _trains_on_credit(row, accounts.get(row.id)):
            account = accounts[row.id]
            burst_j = account.limit_j * BURST_S / DAY_S
            if burst_j < AMPLE_ROUNDS * _cost(job, row, rung, account, passes).training_j:
                short.add(row.id)
    return short


def ample_steps(job: Job, device: Device, rung: str, account: Account) -> int:
    """Return the steps in a round with which a device's energy lasts through a training."""
    round_j = min(account.limit_j * BURST_S / DAY_S / AMPLE_ROUNDS, account.limit_j - account.spent_j)
    step_j = _cost(job, device, rung, account, job.batch).training_j
    if not step_j:
        return job.training_passes
    return max(LEAST_STEPS, int(round_j / step_j))


def has_spare_energy(job: Job, device: Device, rung: str, account: Account) -> bool:
    """Whether a device can pay for the download and the shortest task, and would stop when its credit is low."""
    if ENDS_EARLY not in device.info.codecs or device.info.lacks_energy:
        return False
    passes = LEAST_STEPS * job.batch
    needed_j = _download_j(job) + _cost(job, device, rung, account, passes).training_j
    return needed_j <= account.limit_j * BURST_S / DAY_S and _lacking_j(job, device, rung, account, passes) <= 0


def link_allows_download(job: Job, device: Device) -> bool:
    """A base model has a byte for each weight."""
    limit_bytes = device.info.metered_mb_per_month * 1e6 or inf
    return job.network.parameters <= METERED_SHARE * limit_bytes


def paying_for_others(job: Job, team: Sequence[Device], rung: str, accounts: Mapping[str, Account]) -> set[str]:
    """Name the devices that would train from their budget, but neither run the result nor wait for it."""
    served = {rung, *map(str, job.sharing_rungs)} if rung == TOP_RUNG else {rung}
    paying = (row for row in team if row.id in accounts and accounts[row.id].is_leftover)
    return {row.id for row in paying if served.isdisjoint([row.precision, *row.choice.wants.split()])}


def not_waited_for(
    job: Job, team: Sequence[Device], rung: str, accounts: Mapping[str, Account], passes: int
) -> set[str]:
    """Name the devices that give only spare energy, and never pause to save up more.

    A round always waits for some: the richest, and among those the ones that need the rung.
    """
    on_credit = {row.id for row in team if _trains_on_credit(row, accounts.get(row.id))}
    if len(on_credit) < len(team):
        return on_credit
    short = short_of_credit(job, team, rung, accounts, passes)
    for_others = paying_for_others(job, team, rung, accounts)
    return next((names for names in (short | for_others, short, for_others) if names != on_credit), set())


def poor_contributors(
    job: Job, team: Sequence[Device], rung: str, accounts: Mapping[str, Account], passes: int
) -> set[str]:
    """Name the devices that add what they can to a round, instead of doing a share of it."""
    short = short_of_credit(job, team, rung, accounts, passes)
    ending_early = {row.id for row in team if ENDS_EARLY in row.info.codecs}
    return short & ending_early & not_waited_for(job, team, rung, accounts, passes)


def unable_to_finish(
    job: Job, training: Sequence[Device], rung: str, accounts: Mapping[str, Account], passes: int
) -> list[str]:
    """Name the devices whose round no longer fits. Its reserve is left out, so that a small change stops none."""
    limited = {row: accounts[row.id] for row in training if row.id in accounts}
    return [
        row.id
        for row, account in limited.items()
        if account.spent_j + _cost(job, row, rung, account, passes).training_j >= account.limit_j
    ]


def affording(
    job: Job, able: Sequence[Device], rung: str, accounts: Mapping[str, Account], passes: Callable[[int], int]
) -> list[Device]:
    """Select the devices that have the energy for a round. `passes` is each one's share, given their number."""
    left = [row for row in able if row.id not in accounts or accounts[row.id].limit_j]
    while short := {
        row.id
        for row in left
        if row.id in accounts and _lacking_j(job, row, rung, accounts[row.id], passes(len(left))) > 0
    }:
        left = [row for row in left if row.id not in short]  # the others then get a larger share
    return left


def shortfall(job: Job, able: Sequence[Device], rung: str, accounts: Mapping[str, Account], passes: int) -> str:
    """Describe the device that lacks the least energy for a round. Empty if none lacks any."""
    lacking = {row: _lacking_j(job, row, rung, accounts[row.id], passes) for row in able if row.id in accounts}
    short = [row for row, lacking_j in lacking.items() if lacking_j > 0]
    if not short:
        return ""
    row = min(short, key=lacking.__getitem__)
    account = accounts[row.id]
    round_j = _cost(job, row, rung, account, passes).needed_j(round_bits.choices(job)[0])
    left_j = max(0.0, account.limit_j - account.spent_j)
    return (
        f"a round would take {row.id} about {figure(round_j)} J, and it has {figure(left_j)} J left today. Add a device"
        f" on mains power, or allow it: {spell('training-budget')} {row.id}"
        f" {at_least(account.spent_j + round_j)}"
    )


def bits_of(
    job: Job,
    invited: Sequence[Device],
    rung: str,
    accounts: Mapping[str, Account],
    passes: Mapping[str, int],
    rounds_left: int,
) -> dict[str, Bits]:
    """Choose each device's bits for a round."""
    chosen = {row.id: round_bits.choices(job)[0] for row in invited}
    for row in invited:
        if account := accounts.get(row.id):
            cost = _cost(job, row, rung, account, passes[row.id])
            chosen[row.id] = round_bits.best(job, cost, account.limit_j - account.spent_j, rounds_left)
    return chosen


def _lacking_j(job: Job, device: Device, rung: str, account: Account, passes: int) -> float:
    fewest = round_bits.choices(job)[-1]
    return account.spent_j + _cost(job, device, rung, account, passes).needed_j(fewest) - account.limit_j


def _cost(job: Job, device: Device, rung: str, account: Account, passes: int) -> RoundCost:
    """Estimate a round's energy from that of the device's inferences, or from its last training if that took more.

    A budget for everything must also cover what follows the last round: new layers, all features, and their sums.
    """
    info = device.info
    shared = _rung_cost(job, rung, supports_centres=all_support_centres([device]))
    top_j = account.top_j or _top_j(device)
    pass_j = shared.pass_share * max(shared.inferences_per_pass * top_j, account.pass_j)
    reserve_j = shared.download_j
    if account.is_leftover:
        sums_j = shared.up_j_per_byte * traffic_of(job, device).sums_bytes(info.samples)
        reserve_j += shared.download_j + sums_j + info.samples * shared.inference_share * top_j
    return RoundCost(min(passes, job.epochs * info.samples) * pass_j, reserve_j, shared.up_j, shared.down_j)


class _RungCost(NamedTuple):
    """What `_cost` needs to know of a rung. Shares are of the top rung's energy; `up_j` is as in `RoundCost`."""

    inference_share: float
    pass_share: float
    inferences_per_pass: float
    download_j: float
    up_j_per_byte: float
    up_j: float
    down_j: float


@lru_cache(maxsize=32)  # a round asks for each of a thousand devices
def _rung_cost(job: Job, rung: str, *, supports_centres: bool) -> _RungCost:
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


def _download_j(job: Job) -> float:
    return job.link.down_mj(job.network.parameters) / MJ_PER_J


def _top_j(device: Device) -> float:
    """Return the energy of an inference at the top rung on the processor, since an accelerator does not train."""
    needs = device.choice.needs
    top_mj = next((each.energy_mj for each in needs if each.precision == str(TOP)), None)
    if top_mj is None:
        top_mj = max((each.energy_mj for each in needs), default=0.0)
    on_cpu_mj = (each.energy_mj for each in reported(device.birth, str(TOP)) if each.provider == CPU)
    return max(top_mj, min(on_cpu_mj, default=0.0)) / MJ_PER_J

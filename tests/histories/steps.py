"""The steps of a history. Each is written as words, such as `label oak cat 8`, and lists its possible arguments."""

import re
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import combinations, permutations, product

from histories import currency, settling
from histories.agent_code import BY_COMMAND
from histories.aggregators import ENERGY_MJ, JOB, LEAVES, NETWORK, OTHER_NETWORK, ROOT
from histories.device import Device
from histories.pictures import KINDS, LEFTOVER_FILES, Picture
from histories.settling import DAY_S, MINUTE_S
from histories.violation import Code, Violation
from histories.world import World
from sqlalchemy import select

from bitfleet.aggregator import rounds
from bitfleet.aggregator.api.control import added_jobs, device_changes, fleet_commands
from bitfleet.aggregator.api.control.fleet_commands import accept_labels
from bitfleet.aggregator.api.queries.export import ExportState, export_plan
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import classes, exports, pins
from bitfleet.aggregator.models.export_order import Order
from bitfleet.aggregator.planner.pins import JOB as WHOLE_JOB
from bitfleet.aggregator.planner.pins import LATEST, Pin
from bitfleet.aggregator.rounds import new_features
from bitfleet.aggregator.scheduler import decisions, pinning
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import MAIN, Model
from bitfleet.aggregator.storage.tables import Device as DeviceRow

NAMES = ("oak", "fir", "yew", "teak", "lime", "plum")
MOST_MEMBERS = 4
OTHER_NAMES = dict(
    zip(KINDS, ("emmet", "drone", "tiger", "hound", "moose", "wildebeest", "port", "starboard"), strict=True)
)
SIDE_JOB = "side"
ALL = "all"
NOTICED_S = 10.0
SWAPPED = 2
EXPORT_POLLS = 12
ADVICE = re.compile(
    r"(forget (?P<device>\w+)|restore (?P<version>\d+)|accept --device (?P<sender>\w+))( --job (?P<job>\w+))?"
)
FEW_MINUTES_S = 5 * MINUTE_S

Options = Callable[[World], Iterable[tuple[object, ...]]]


@dataclass(frozen=True)
class Step:
    """`weight` is how often a long run picks it. A change gives the fleet new work; other steps let it work."""

    act: Callable[..., None]
    options: Options
    weight: float
    is_change: bool

    def choices(self, world: World) -> list[tuple[str, ...]]:
        return [tuple(map(str, option)) for option in self.options(world)]


STEPS = dict[str, Step]()


def step(weight: float, options: Options = lambda _: [()], *, is_change: bool = True):
    def register(act: Callable[..., None]) -> Callable[..., None]:
        STEPS[act.__name__.replace("_", "-")] = Step(act, options, weight, is_change)
        return act

    return register


def take(world: World, line: str) -> bool:
    """Take a step, unless it is impossible now. Return whether it was taken."""
    name, *arguments = line.split()
    chosen = STEPS[name]
    if tuple(arguments) not in chosen.choices(world):
        return False
    if chosen.is_change and chosen.act is not obey:
        world.advice = ""
    chosen.act(world, *arguments)
    if chosen.is_change:
        world.judge.note_change()
    for aggregator in world.aggregators:
        world.deliver(aggregator)
    return True


def _members(condition: Callable[[Device], object] = lambda _: True, *arguments: Iterable[object]) -> Options:
    return lambda world: product([device.name for device in world.members if condition(device)], *arguments)


def _always(*arguments: Iterable[object]) -> Options:
    return lambda _: product(*arguments)


def _home(world: World, name: str) -> FleetContext:
    return world.aggregators[world.devices[name].home].fleet


def _job(world: World, job: str) -> JobContext:
    return world.root.fleet.jobs[job]


# --- time ---


@step(12, _always((10, 70, 400, 700)), is_change=False)
def wait(world: World, seconds: str) -> None:
    world.wait(float(seconds))
    _check_health(world)


@step(0.7, _always((1, 40)), is_change=False)
def days(world: World, count: str) -> None:
    """Days pass at once, as for a fleet that was switched off or had nothing to do."""
    world.tick(DAY_S * int(count))
    world.wait(FEW_MINUTES_S)
    _check_health(world)


@step(5, _always((1, 2, 3, 5)), is_change=False)
def transitions(world: World, count: str) -> None:
    world.tick(4.0)
    for _ in range(int(count)):
        world.advance_each()


@step(8, _members(lambda device: device.has_work), is_change=False)
def work(world: World, name: str) -> None:
    world.devices[name].work(world)


@step(0.5, _always(("together", "in-turns")), is_change=False)
def settle(world: World, how: str) -> None:
    (settling.together if how == "together" else settling.in_turns)(world)


@step(0.5, _always([4] * 9 + [40]), is_change=False)
def steady_labels(world: World, labels: str) -> None:
    settling.with_steady_labels(world, int(labels))


def _check_health(world: World) -> None:
    if world.clock.wall() - world.judge.changed_at >= FEW_MINUTES_S:
        world.counts["health checks"] += 1
        world.judge.check_all_is_well()
        world.judge.check_sleepers()


# --- devices and their pictures ---


def _newcomers(world: World) -> Iterable[tuple[str, ...]]:
    if len(world.members) >= MOST_MEMBERS:
        return []
    return [(name, *kinds) for name in NAMES if name not in world.devices for kinds in permutations(KINDS, 2)]


@step(2, _newcomers)
def join(world: World, name: str, *kinds: str) -> None:
    home = LEAVES[NAMES.index(name) % len(LEAVES)] if world.has_leaves else ROOT
    world.aggregators[home].admit(name)
    device = world.devices[name] = Device(name, home)
    for kind in kinds:
        world.label(device, kind, 12)
    device.connect(world)


@step(7, _members(lambda device: device.is_mounted, KINDS, (1, 8)))
def label(world: World, name: str, kind: str, count: str) -> None:
    world.label(world.devices[name], kind, int(count))


def _deletions(world: World) -> Iterable[tuple[str, ...]]:
    for device in world.members:
        kinds = sorted({picture.kind for picture in device.readable})
        yield from product([device.name], kinds, ("one", "all"))
        if kinds:
            yield from product([device.name], ["everything"], ("all", *LEFTOVER_FILES, BY_COMMAND))


@step(3, _deletions)
def delete(world: World, name: str, kind: str, amount: str) -> None:
    device = world.devices[name]
    pictures = sorted(picture for picture in device.pictures if kind in {picture.kind, "everything"})
    device.pictures -= set(pictures[:1] if amount == "one" else pictures)
    device.deletion = amount
    device.announce(world)
    if amount != "one":
        world.judge.excuse_trainings()


def _folders(world: World) -> Iterable[tuple[str, ...]]:
    """List the folders that can vanish: all or one, on all devices or on one. Half of the options are for all."""
    single = {
        (name, picture.kind) for device in world.members for picture in device.readable for name in (device.name, ALL)
    }
    single |= {(name, ALL) for name, _ in single}
    return sorted(single) + [(ALL, ALL)] * len(single)


@step(5, _folders)
def vanish(world: World, name: str, kind: str) -> None:
    """Move folders elsewhere, for long enough that the fleet notices."""
    for device in world.members:
        pictures = {picture for picture in device.readable if kind in {picture.kind, ALL}}
        if pictures and name in {device.name, ALL}:
            device.pictures -= pictures
            device.elsewhere |= pictures
            device.deletion = "all"
            device.announce(world)
            world.judge.moved |= pictures
    world.judge.excuse_trainings()
    world.judge.note_change()
    world.wait(NOTICED_S)


def _with_pictures_elsewhere(world: World) -> Iterable[tuple[str]]:
    names = [(device.name,) for device in world.members if device.elsewhere]
    return names + [(ALL,)] * 2 * len(names)


@step(30, _with_pictures_elsewhere)
def come_back(world: World, name: str) -> None:
    for device in world.members:
        if device.elsewhere and name in {device.name, ALL}:
            world.judge.note_return(device.elsewhere)
            world.judge.moved |= device.elsewhere
            device.pictures |= device.elsewhere
            device.elsewhere = frozenset()
            device.announce(world)
    world.counts["returns of folders"] += 1


def _swaps(world: World) -> Iterable[tuple[str, ...]]:
    for device in world.members:
        counts = Counter(picture.kind for picture in device.readable)
        kinds = sorted(kind for kind, count in counts.items() if count >= 4 * SWAPPED)
        yield from ((device.name, *two) for two in combinations(kinds, 2))


@step(2, _swaps)
def swap(world: World, name: str, *kinds: str) -> None:
    """Exchange the labels of a few pictures, so that no class changes its size."""
    device = world.devices[name]
    before = sorted(device.pictures)
    for old_kind, new_kind in permutations(kinds):
        for old in [picture for picture in before if picture.kind == old_kind][:SWAPPED]:
            device.pictures ^= {old, Picture(name, new_kind, device.labelled, old_kind)}
            device.labelled += 1
    device.announce(world)
    world.counts["labels swapped"] += 1


def _has_mirror_image(world: World) -> Iterable[tuple[object, ...]]:
    has_left = any(picture.kind == "left" for device in world.members for picture in device.pictures)
    return _members(lambda device: has_left and device.is_mounted)(world)


@step(4, _has_mirror_image)
def add_mirror_image(world: World, name: str) -> None:
    world.label(world.devices[name], "right", 12)
    world.counts["mirror images added"] += 1


@step(1.5, _members(lambda device: device.is_mounted))
def unmount(world: World, name: str) -> None:
    world.devices[name].is_mounted = False
    world.devices[name].announce(world)


@step(2, _members(lambda device: not device.is_mounted))
def mount(world: World, name: str) -> None:
    world.devices[name].is_mounted = True
    world.devices[name].announce(world)


@step(2, _members(lambda device: device.is_online))
def sleep(world: World, name: str) -> None:
    world.devices[name].disconnect(world)


@step(1.5, _members(lambda device: device.is_online, (60, 3600)))
def doze(world: World, name: str, seconds: str) -> None:
    """From now on, sleep on a schedule that the fleet knows. Nothing makes the device keep it."""
    device = world.devices[name]
    device.sync_s = float(seconds)
    device.disconnect(world)


@step(1.5, _members(lambda device: device.budget_j is not None, (1, 1, 0.5, 0.25)))
def charge(world: World, name: str, share: str) -> None:
    world.devices[name].charge = float(share)
    world.devices[name].expenses.entries.clear()
    world.devices[name].announce(world)
    world.judge.excuse_trainings()


@step(5, _members(lambda device: not device.is_online))
def wake(world: World, name: str) -> None:
    world.devices[name].connect(world)


# --- the operator's commands ---


def _joules(word: str) -> float | None:
    return None if word == "none" else float(word)


@step(3, _members(lambda _: True, ("none", "none", 120, 60, 60, 60, 30, 10, 0)))
def budget(world: World, name: str, joules: str) -> None:
    world.set_budget(world.devices[name], _joules(joules))


@step(1, _members(lambda _: True, ("none", 0, 1000)))
def training_budget(world: World, name: str, joules: str) -> None:
    device_changes.set_training_budget(_home(world, name), name, _joules(joules))
    world.devices[name].training_budget_j = _joules(joules)
    world.judge.excuse_trainings()


def _known_kinds(world: World, job: str) -> list[str]:
    """List the kinds that the owner can name in a command."""
    listed = world.judge.listed_names(job)
    titles = world.judge.titles[job]
    return [kind for kind in KINDS if titles[kind] in listed]


def _retitle(world: World, job: str, old: str, new: str) -> None:
    titles = world.judge.titles[job]
    titles.update({kind: new for kind in KINDS if titles[kind] == old})


@step(2, lambda world: [(job, kind) for job in world.jobs for kind in _known_kinds(world, job)])
def rename(world: World, job: str, kind: str) -> None:
    """Give a class another name, or its first one again."""
    old = world.judge.titles[job][kind]
    new = OTHER_NAMES[kind] if old == kind else kind
    with suppress(CommandRefused):
        classes.change_class(_job(world, job), old, new_name=new)
        _retitle(world, job, old, new)


@step(0.7, lambda world: [(job, *two) for job in world.jobs for two in permutations(_known_kinds(world, job), 2)])
def merge(world: World, job: str, kind: str, into: str) -> None:
    titles = world.judge.titles[job]
    with suppress(CommandRefused):
        classes.change_class(_job(world, job), titles[kind], same_as=titles[into])
        _retitle(world, job, titles[kind], titles[into])
    world.judge.excuse_trainings()


@step(0.7, lambda world: [(job, kind) for job in world.jobs for kind in _known_kinds(world, job)])
def remove_class(world: World, job: str, kind: str) -> None:
    titles = world.judge.titles[job]
    with suppress(CommandRefused):
        classes.change_class(_job(world, job), titles[kind], remove=True)
        world.judge.removed_kinds[job].update(other for other in KINDS if titles[other] == titles[kind])
    world.judge.excuse_trainings()


def _leave(world: World, device: Device) -> None:
    device.is_revoked = True
    device.is_online = False
    world.judge.excuse_trainings()


@step(0.5, lambda world: _members()(world) if len(world.members) > 1 else [])
def revoke(world: World, name: str) -> None:
    fleet_commands.revoke(_home(world, name), name)
    _leave(world, world.devices[name])


def _forgettable(world: World) -> Iterable[tuple[str]]:
    devices = [device for device in world.devices.values() if not device.is_forgotten]
    return [(device.name,) for device in devices if device.is_revoked or len(world.members) > 1]


@step(1, _forgettable)
def forget(world: World, name: str) -> None:
    forgotten = fleet_commands.forget(_home(world, name), name)
    if forgotten.before is not None and not world.has_leaves:
        world.advice = f"restore {forgotten.before} --job {world.devices[name].job}"
    world.devices[name].is_forgotten = True
    world.judge.pins.note_forgetting()
    world.judge.returns.excuse()
    _leave(world, world.devices[name])


def _note_reset(world: World, job: str) -> None:
    world.judge.reset_backbones[job] = set(world.provenance.trainers)
    world.judge.returns.excuse()
    world.judge.excuse_trainings()


@step(1.5, lambda world: product(world.jobs, (0, 1, -2, -3, -5)))
def restore(world: World, job: str, place: str) -> None:
    """Restore a released version, by its place in the list of them."""
    with _job(world, job).store.reading() as session:
        version = _released_at(session, place)
    try:
        _restore(world, job, version)
    except CommandRefused:
        world.counts["restores rejected"] += 1


def _released_at(session: JobSession, place: str) -> int:
    released = session.scalars(select(Model.version).where(Model.released).order_by(Model.version)).all()
    return released[int(place) % len(released)]


def _restore(world: World, job: str, version: int) -> None:
    fleet_commands.go_back(_job(world, job), version)
    world.counts["restores"] += 1
    world.judge.returns.excuse()
    world.judge.excuse_trainings()
    world.judge.reset_backbones[job].clear()


@step(0.7, lambda world: product(world.jobs))
def reset(world: World, job: str) -> None:
    with suppress(CommandRefused, rounds.IllegalMove):
        rounds.reset(_job(world, job))
        _note_reset(world, job)


@step(1.5, lambda world: product(world.jobs, ("now", "now", -2, -3, -5)))
def pin_job(world: World, job: str, place: str) -> None:
    context = _job(world, job)
    with suppress(CommandRefused):
        with context.store.reading() as session:
            pin = pins.for_job(session, context, None if place == "now" else _released_at(session, place))
        _set_pin(world, job, pin)


@step(1.5, _members(lambda _: True, ("running", "running", "latest", -2, -4)))
def pin_device(world: World, name: str, place: str) -> None:
    context = _home(world, name).jobs[world.devices[name].job]
    with suppress(CommandRefused):
        with context.store.reading() as session:
            if place == "latest":
                pin = LATEST
            elif place == "running":
                pin = pins.of_running_file(session, context, session.get_one(DeviceRow, name))
            else:
                pin = pins.for_device(session, context, _released_at(session, place))
        _set_pin(world, name, pin)


def _pinned(world: World) -> Iterable[tuple[str]]:
    there = {*world.jobs, *(device.name for device in world.members)}
    return [(name,) for name in world.judge.pins.names if name in there]


@step(2, _pinned)
def unpin(world: World, name: str) -> None:
    _set_pin(world, name, None)


def _set_pin(world: World, name: str, pin: Pin | None) -> None:
    """`name` is that of a job or a device."""
    if name in world.jobs:
        pinning.set_shared(_job(world, name), WHOLE_JOB, pin)
    else:
        context = _home(world, name).jobs[world.devices[name].job]
        with context.store.transaction() as session:
            row = session.get_one(DeviceRow, name)
            pinning.set_own(context, row, pin)
            decisions.assign(session, context.job, row)
            exports.offer_model(session, context, row)
    world.judge.pins.set(name, pin)
    world.judge.returns.excuse()
    world.judge.excuse_trainings()
    world.counts["pins changed"] += 1


def _accept(world: World, job: str, sender: str) -> None:
    """The labels of a leaf's device are accepted at the leaf."""
    fleet = _home(world, sender) if sender in world.devices else world.root.fleet
    accept_labels(fleet.jobs[job], sender)
    world.counts["labels accepted"] += 1


@step(1)
def obey(world: World) -> None:
    """Type the first command that the fleet advises, if it removes or accepts something."""
    world.run()  # nobody types within a transition
    commands = [world.advice, *(problem.command for problem in world.problems())]
    found = next(filter(None, map(ADVICE.search, commands)), None)
    world.advice = ""
    if found is None:
        return
    world.counts["commands obeyed"] += 1
    try:
        if found["version"]:
            _restore(world, found["job"] or MAIN, int(found["version"]))
        elif found["sender"]:
            _accept(world, found["job"] or MAIN, found["sender"])
        elif found["device"] in world.devices:
            take(world, f"forget {found['device']}")
    except CommandRefused as error:
        raise Violation(Code.BAD_COMMAND, f"the advised '{found[0]}' answers: {error}") from error


@step(2.5, _always(list(ENERGY_MJ)[:2]), is_change=False)
def export(world: World, rung: str) -> None:
    """Follow the plan as the command does. A file without a warning must be current."""
    for poll in range(EXPORT_POLLS):
        world.let_leaves_report()
        context = _job(world, MAIN)
        with context.store.reading() as session:
            plan = export_plan(session, context.job, Order(rung), context)
        if plan.state is ExportState.READY and not plan.warnings:
            currency.check_version(world, context, plan.version, rung)
        if plan.state in {ExportState.READY, ExportState.BLOCKED}:
            world.counts[f"exports {plan.state}"] += 1
            return
        if plan.state is ExportState.NEEDS_REQUEST:
            requests.request_rung(context, rung, once=True)
        world.wait(4.0 * 2**poll)
    raise Violation(Code.NO_EXPORT, f"the export still waits: {plan.text}")


@step(1, lambda world: [] if world.has_leaves or world.is_damaged else [()])
def change_network(world: World) -> None:
    """Restart with the other of two networks. During a move, that gives it up."""
    context = _job(world, MAIN)
    other = OTHER_NETWORK if context.configured_job.architecture == NETWORK else NETWORK
    world.jobs[MAIN] = replace(JOB, architecture=other)
    if context.move is None:  # these networks have no file for the settings to name
        context.job = world.jobs[MAIN]
        new_features._begin_move(context, GlobalModel.fresh(other, JOB.seed), "the fleet moves")
    world.start(ROOT)
    world.judge.excuse_trainings()
    world.judge.returns.excuse()
    world.counts["changes of network"] += 1


def _place_devices(world: World) -> None:
    world.jobs = {name: context.configured_job for name, context in world.root.fleet.jobs.items()}
    world.judge.excuse_trainings()
    for device in world.devices.values():
        job = device.group if device.group in world.jobs else MAIN
        if job != device.job:
            world.judge.pins.set(device.name, None)
        device.job = job
        device.jobs.add(device.job)
    world.deliver(ROOT)
    for device in world.online:
        if device.training and (device.training.job or MAIN) != device.job:
            raise Violation(Code.NO_JOB, f"{device.name} goes on training for its former job")


@step(0.7, lambda world: [] if world.has_leaves or SIDE_JOB in world.jobs else [()])
def add_job(world: World) -> None:
    fleet = world.root.fleet
    new = added_jobs.prepare(fleet, SIDE_JOB, [])
    added_jobs.add_job(
        fleet, SIDE_JOB, replace(new, job=replace(JOB, architecture=new.job.architecture, groups=new.job.groups))
    )
    _place_devices(world)


@step(1, lambda world: [()] if SIDE_JOB in world.jobs else [])
def remove_job(world: World) -> None:
    added_jobs.remove_job(world.root.fleet, SIDE_JOB)
    _place_devices(world)


@step(1, lambda world: [] if world.has_leaves else _members()(world))
def regroup(world: World, name: str) -> None:
    """Move a device into the side job's group, or out of it."""
    device = world.devices[name]
    device.group = "" if device.group else SIDE_JOB
    fleet_commands.set_group(world.root.fleet, name, device.group)
    _place_devices(world)


# --- accidents ---


@step(1.5, lambda world: product(world.aggregators))
def restart(world: World, aggregator: str) -> None:
    world.start(aggregator)


@step(2, _members(lambda device: device.is_online and not device.loses_offer))
def lose_offer(world: World, name: str) -> None:
    world.devices[name].loses_offer = True


@step(0.7, _members(lambda device: device.model, ("sums", "model", "classifiers", "weights")))
def damage(world: World, name: str, what: str) -> None:
    """Overwrite the stored file of a device's sums, or of a part of its model."""
    device = world.devices[name]
    fleet = _home(world, name)
    digest = _digest_of(world, device, what)
    if digest and digest in fleet.blobs:
        fleet.blobs.file(digest).write_bytes(b"damaged")
        world.is_damaged = True
        world.judge.excuse_trainings()
        world.judge.returns.excuse()
        world.counts["files damaged"] += 1


def _digest_of(world: World, device: Device, what: str) -> str:
    offer = device.model.offer
    if what != "weights":
        return {"sums": world.sums_files.get(device.name), "model": offer.digest.hex()}.get(what, offer.held_out.hex())
    with _home(world, device.name).store.reading() as session:
        of_version = select(Model.digest).where(Model.job == device.job, Model.version == offer.version)
        return session.scalar(of_version.where(Model.held_out != ""))  # the pretrained network has no other copy here

"""Give the fleet time and its devices, and check that everything arrives."""

from collections.abc import Callable

from histories.device import DECLINED, TRAINING_S, Device
from histories.violation import Code, Violation
from histories.world import World

from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.storage.tables import MAIN

MINUTE_S = 60.0
HOUR_S = 3600.0
DAY_S = 86_400.0
WAKE_S = TRAINING_S + 5 * MINUTE_S
"""How long a device stays awake in its turn."""
PATIENCE_S = (5 * MINUTE_S, 2 * HOUR_S, 2 * DAY_S)
"""How long a fleet may do nothing, each in turn, before a gap counts. Its longest pause is a day."""
MOST_PERIODS = 120
"""Each period is long enough for a round of training, and no fleet needs half as many."""
LABEL_EVERY_S = 0.6 * TRAINING_S
MOST_TRAINING_S = 20 * TRAINING_S
"""The longest training has eight rounds."""
MAY_WAIT = {Code.OVER_LIMIT, Code.STILL_TRAINED, Code.LOST_TRAINING, Code.UNFINISHED, Code.NO_NETWORK}
"""What needs another backbone, and may therefore wait for an absent device that health names."""


def gather(world: World) -> None:
    """Mount every share, and wake every device."""
    for device in world.members:
        if not device.is_mounted:
            device.is_mounted = True
            device.announce(world)
            world.judge.note_change()
        if not device.is_online:
            device.connect(world)
            world.judge.note_change()


def together(world: World) -> None:
    """Settle with every device online."""
    gather(world)

    def period(pause_s: float) -> None:
        is_training = any(device.training for device in world.online)
        is_held = any(device.run and device.run.was_held for device in world.online)
        training_s = HOUR_S if is_held else TRAINING_S
        world.wait(training_s if is_training else pause_s, until=lambda: not is_training and _is_training(world))

    _settle(world, period)


def in_turns(world: World) -> None:
    """Settle while no two devices are ever online together."""
    for device in world.online:
        device.disconnect(world)
    for device in world.members:
        device.is_mounted = True

    def period(pause_s: float) -> None:
        if pause_s > WAKE_S:
            world.wait(pause_s)
        for device in world.members:
            device.connect(world)
            world.wait(WAKE_S)
            device.disconnect(world)

    _settle(world, period)
    world.judge.note_change()


def _is_training(world: World) -> bool:
    return any(device.training for device in world.members)


def _settle(world: World, period: Callable[[float], None]) -> None:
    if not _come_to_rest(world, period):
        return
    for device in _over_budget(world):
        _follow_advice(world, device, period)


def _come_to_rest(world: World, period: Callable[[float], None]) -> bool:
    """Run until nothing is missing, or health rightly says why. Return whether it is only a matter of budgets."""
    pauses = list(PATIENCE_S)
    for _ in range(MOST_PERIODS):
        before = _progress(world)
        period(pauses[0])
        is_busy = _progress(world) > before
        if not _gaps(world):
            world.judge.moved.clear()
            return False
        if is_busy:
            saves_up = any(device.said_lacking for device in world.members)  # which takes more than minutes
            pauses = list(PATIENCE_S[1:] if saves_up else PATIENCE_S)
        else:
            pauses = pauses[1:]
        if not pauses:
            return _judge_at_rest(world)
    raise Violation(Code.NEVER_RESTS, f"the fleet is still busy, and {_gaps(world)[0]}")


def _progress(world: World) -> int:
    return world.counts.total() - world.counts[DECLINED]


def _gaps(world: World) -> list[Violation]:
    gaps = [*world.judge.gaps(world.members), *world.judge.returns.gaps()]
    for job, precision in world.judge.unfinished():
        gaps.append(Violation(Code.UNFINISHED, f"devices of job {job} have trained {precision} in vain"))
    context = world.root.fleet.jobs[MAIN]
    if context.move and world.judge.has_two_classes(world.judge.wanted(MAIN), MAIN):
        gaps.append(Violation(Code.NO_NETWORK, "the fleet has not moved to its new network"))
    return gaps


def _judge_at_rest(world: World) -> bool:
    problems = world.problems()
    if world.is_damaged and any(problem.kind is Kind.DAMAGED for problem in problems):
        world.counts["settled with a lost file"] += 1
        return False
    if world.judge.distrusts_any():
        world.counts["settled with distrusted labels"] += 1
        return False
    if any(device.budget_j == 0 for device in world.judge.waiting_for_energy(problems)):
        world.counts["settled with a budget of 0"] += 1
        return False
    is_waiting = world.judge.waits_for_absent(problems)
    for gap in _gaps(world):
        if gap.code is not Code.OVER_LIMIT and not (is_waiting and gap.code in MAY_WAIT):
            raise gap
    if is_waiting:
        world.counts["settled waiting for a device"] += 1
    return not is_waiting


def _over_budget(world: World) -> list[Device]:
    gaps = {device.name: [gap.code for gap in world.judge.gaps([device])] for device in world.members}
    return [world.devices[name] for name, codes in gaps.items() if Code.OVER_LIMIT in codes]


def _follow_advice(world: World, device: Device, period: Callable[[float], None]) -> None:
    """The fleet must name a budget that works."""
    if world.judge.lacks_pictures_to_measure(device):
        return
    advised_j = world.judge.advised_budget_j(device)
    said = f"{device.name} holds {device.model}, over its limit of {device.limit_j:g} J"
    if advised_j is None:
        raise Violation(Code.OVER_LIMIT, f"{said}, and the fleet names no budget that would work")
    if rung := world.judge.usable_rung(device):
        raise Violation(Code.OVER_LIMIT, f"{said}, although {rung} fits and was not measured to be worse")
    world.set_budget(device, advised_j)
    world.counts["budgets advised"] += 1
    if _come_to_rest(world, period) and device in _over_budget(world):
        raise Violation(Code.BAD_ADVICE, f"{said}; the advised {advised_j:g} J is not met either")


def with_steady_labels(world: World, labels: int) -> None:
    """While a training runs, label more often than one of its tasks takes. Both must get ahead."""
    gather(world)
    world.wait(5 * MINUTE_S)
    labellers = [device for device in world.members if device.pictures and device.training_budget_j != 0]
    if not labellers or not _is_training(world) or world.is_damaged:
        return
    world.counts["trainings under steady labels"] += 1
    before = world.counts.copy()
    for number in range(labels):
        _label_and_wait(world, labellers[number % len(labellers)])
        since = world.counts - before
        if since["trainings finished"] or not _is_training(world):
            return
        if since["training tasks discarded"] > len(world.members):
            raise Violation(Code.DISCARDED, f"{number + 1} labels discarded {since['training tasks discarded']} tasks")
    if labels * LABEL_EVERY_S > MOST_TRAINING_S:
        raise Violation(Code.UNFINISHED, f"no training finished during {labels} labels")


def _label_and_wait(world: World, device: Device) -> None:
    was_current = not any(gap.code is Code.NO_LABEL for gap in world.judge.gaps(world.members))
    world.label(device, min(device.pictures).kind, 1)
    world.wait(LABEL_EVERY_S)
    paying = [each for each in world.members if not each.said_lacking]
    late = [gap for gap in world.judge.gaps(paying) if gap.code is Code.NO_LABEL]
    if was_current and late and not world.judge.distrusts_any():
        raise Violation(Code.LABEL_WAITS, f"after {LABEL_EVERY_S:g} s, {late[0].detail}")

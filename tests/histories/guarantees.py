"""The guarantees, checked against what the owner has done and the files that devices hold.

`Judge.on_install` checks what must hold at every moment. `Judge.gaps` lists what has not arrived yet, which is a
violation once the fleet has had time (`settling`), or says that all is well.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING

from histories.aggregators import ENERGY_MJ
from histories.device import Device
from histories.model_files import ModelFile
from histories.pictures import KINDS, Picture
from histories.pinned import Pins
from histories.returning import Returns
from histories.violation import Code, Violation
from sqlalchemy import select

from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.queries.devices import device_detail
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.models import classes_view
from bitfleet.aggregator.api.views.changes import SetBudget
from bitfleet.aggregator.health import Kind, Problem
from bitfleet.aggregator.planner.waits import LEAF
from bitfleet.aggregator.storage.tables import MAIN, DeviceSums
from bitfleet.protocol.wire.messages import Offer

if TYPE_CHECKING:
    from histories.world import World

MOST_MISSING = 0.1
"""The share of a class's pictures that a release may lack, if health says so."""
LEAST_ANSWERED = 5
"""A file must recognize at least one of a class's pictures, if it was solved from this many clear ones."""
ABOUT_THE_DEVICE = {Kind.OFFLINE, Kind.NO_PICTURES, Kind.TRAINING_BUDGET, Kind.BUDGET, Kind.DECLINED}
"""These problems name a device, but do not say that a model lacks its pictures or waits for it."""


def named_in(problems: Iterable[Problem], device: Device) -> list[Problem]:
    """A root has only the total of each leaf's sums, and so it may name the leaf."""
    names = device.name, f"{LEAF}{device.home}"
    return [each for each in problems if device.name in each.devices or any(name in each.summary for name in names)]


def _described(pictures: Collection[Picture]) -> str:
    counts = Counter((picture.kind, picture.device) for picture in pictures)
    return ", ".join(f"{count} {kind} of {device}" for (kind, device), count in sorted(counts.items()))


def _best_rung(device: Device) -> str:
    """Return the highest rung within a device's budget. Empty if there is none."""
    return next((rung for rung, mj in ENERGY_MJ.items() if device.limit_j is None or mj <= device.limit_j), "")


class Judge:
    """A plain model of the owner's wishes.

    Attributes:
        titles: by job and kind, the class name that the owner has chosen.
        removed_kinds: by job, the kinds whose class the owner has removed.
        moved: the pictures that have been out of their folder since the fleet last settled.
        reset_backbones: by job, the trained backbones that a reset has removed.
        checked_versions: those that `currency` has checked, with their jobs.
    """

    def __init__(self, world: "World") -> None:
        self._world = world
        self.titles = defaultdict[str, dict[str, str]](lambda: {kind: kind for kind in KINDS})
        self.removed_kinds = defaultdict[str, set[str]](set)
        self.moved = set[Picture]()
        self.returns = Returns(world)
        self.pins = Pins(world)
        self.reset_backbones = defaultdict[str, set[str]](set)
        self.checked_versions = set[tuple[str, int]]()
        self._trainings = set[tuple[str, str]]()
        self._excused_tasks = set[str]()
        self.changed_at = world.clock.wall()
        self._installed = defaultdict[tuple[str, str], list[ModelFile]](list)
        self._unlearned = defaultdict[tuple[str, str], set[Picture]](set)

    # --- what should be ---

    def is_removed(self, picture: Picture, job: str) -> bool:
        """Whether the owner has removed a picture, as far as a job can know."""
        device = self._world.devices[picture.device]
        is_heard = device.job == job and not device.is_revoked and device.training_budget_j != 0
        is_deleted = is_heard and picture not in device.announced
        return device.is_forgotten or is_deleted or picture.kind in self.removed_kinds[job]

    def _stays_away(self, picture: Picture, job: str) -> bool:
        """Like `is_removed`, but not for a picture that has returned to a device which has yet to say so."""
        device = self._world.devices[picture.device]
        return self.is_removed(picture, job) and (device.is_forgotten or picture not in device.pictures)

    def may_be_dropped(self, picture: Picture, job: str) -> bool:
        device = self._world.devices[picture.device]
        was_deleted = picture not in device.pictures or picture in self.moved
        return device.is_forgotten or was_deleted or picture.kind in self.removed_kinds[job] or device.jobs != {job}

    def wanted(self, job: str) -> set[Picture]:
        """Return the pictures that a job can ask for now."""
        devices = [each for each in self._world.members if each.job == job and each.training_budget_j != 0]
        return self.learnable((picture for device in devices for picture in device.readable), job)

    def learnable(self, pictures: Iterable[Picture], job: str) -> set[Picture]:
        return {picture for picture in pictures if picture.kind not in self.removed_kinds[job]}

    def has_two_classes(self, pictures: Iterable[Picture], job: str) -> bool:
        return len({self.titles[job][picture.kind] for picture in self.learnable(pictures, job)}) >= 2

    def note_change(self) -> None:
        self.changed_at = self._world.clock.wall()
        self.returns.note_change()

    def note_return(self, pictures: Collection[Picture]) -> None:
        for unlearned in self._unlearned.values():
            unlearned.difference_update(pictures)

    def _barred_training(self, file: ModelFile, job: str) -> str:
        """Say why the owner has removed a file's trained layers. Empty if they may be used."""
        if file.backbone in self.reset_backbones[job]:
            return "was trained before the reset"
        if file.backbone in self.returns.erased:
            return "was trained on pictures that were deleted for more than a day"
        trainers = self._world.provenance.trainers.get(file.backbone, set())
        forgotten = sorted(name for name in trainers if self._world.devices[name].is_forgotten)
        return f"was trained with {forgotten[0]}, which is forgotten" if forgotten else ""

    # --- at every moment ---

    def on_install(self, device: Device, file: ModelFile) -> None:
        installed = self._installed[device.name, device.job]
        self.pins.on_install(device, file)
        if installed and not (file.offer.is_pinned or device.is_pinned):
            self._check_nothing_lost(device, installed[-1], file)
            self._check_nothing_returns(device, installed[-1], file)
        installed.append(file)
        if not file.offer.is_pinned:
            self.returns.on_install(device, file)

    def _check_nothing_lost(self, device: Device, before: ModelFile, file: ModelFile) -> None:
        titles = self.titles[device.job]
        kept = {picture for picture in before.pictures if not self.may_be_dropped(picture, device.job)}
        lost = kept - file.pictures - self._spared(device, file, kept)
        if not lost or not (file.pictures or self.has_two_classes(kept, device.job)):
            return
        problems = self._world.problems()
        lost = {picture for picture in lost if not self._is_explained(problems, picture.device)}
        detail = f"{device.name} gets {file} after {before}, without {_described(lost)}"
        of_class = Counter(titles[picture.kind] for picture in kept | file.pictures)
        for title, count in Counter(titles[picture.kind] for picture in lost).items():
            if count > MOST_MISSING * of_class[title]:
                raise Violation(Code.LOST, detail)
        is_said = all(named_in(problems, self._world.devices[picture.device]) for picture in lost)
        if file.rung == before.rung and not is_said:  # another rung may be a label behind
            raise Violation(Code.LOST_SILENTLY, detail)

    def _is_explained(self, problems: list[Problem], device: str) -> bool:
        """Whether the fleet says that a device's sums are damaged, or that its labels are distrusted."""
        owner = self._world.devices[device]
        is_said = any(problem.kind in {Kind.DAMAGED, Kind.LABELS} for problem in named_in(problems, owner))
        return is_said or self._replaces_damaged_sums(owner) or self._is_distrusted(owner)

    def _replaces_damaged_sums(self, device: Device) -> bool:
        """Health names such a device only while it is away."""
        damaged = select(DeviceSums.device).where(DeviceSums.device == device.name, DeviceSums.is_damaged)
        with self._world.aggregators[device.home].fleet.store.reading() as session:
            return device.is_online and session.scalar(damaged.limit(1)) is not None

    def _is_distrusted(self, device: Device) -> bool:
        fleet = self._world.aggregators[device.home].fleet
        with fleet.store.reading() as session:
            return bool(device_detail(session, fleet, device.name).left_out)

    def distrusts_any(self) -> bool:
        return any(map(self._is_distrusted, self._world.members))

    def _check_nothing_returns(self, device: Device, before: ModelFile, file: ModelFile) -> None:
        unlearned = self._unlearned[device.name, device.job]
        if file.rung == before.rung:  # another rung may never have had them
            unlearned |= {each for each in before.pictures - file.pictures if self._stays_away(each, device.job)}
        if back := unlearned & file.pictures:
            raise Violation(Code.CAME_BACK, f"{device.name} gets {file}, which has {_described(back)} again")
        why = self._barred_training(file, device.job)
        if why and file.backbone != before.backbone and not self._barred_training(before, device.job):
            raise Violation(Code.CAME_BACK, f"{device.name} gets {file}, which {why}")

    # --- in time ---

    def gaps(self, devices: Iterable[Device], asleep: Collection[str] = ()) -> Iterator[Violation]:
        """Yield every difference between what devices should hold and what they do, except in sleepers' pictures."""
        for device in devices:
            if self.pins.applies_to(device):
                yield from self._pin_gaps(device)
                continue
            if device.model is not None:
                yield from self._removal_gaps(device, device.model, asleep)
            wanted = {picture for picture in self.wanted(device.job) if picture.device not in asleep}
            if self.has_two_classes(wanted, device.job):
                yield from self._learning_gaps(device, device.model, wanted)
                yield from self._limit_gaps(device)

    def _pin_gaps(self, device: Device) -> Iterator[Violation]:
        """Of all that the owner removes, only a forgotten device wins over a pin."""
        yield from self.pins.gaps(device)
        learned = device.model.pictures if device.model else ()
        if forgotten := {each for each in learned if self._world.devices[each.device].is_forgotten}:
            yield Violation(Code.STILL_USED, f"{device.name} holds {device.model}, which has {_described(forgotten)}")

    def _removal_gaps(self, device: Device, file: ModelFile, asleep: Collection[str]) -> Iterator[Violation]:
        if not any(file is each for each in self._installed[device.name, device.job]):
            return  # it runs the model of its former job until its own has one
        if removed := {
            each for each in file.pictures if each.device not in asleep and self.is_removed(each, device.job)
        }:
            yield Violation(Code.STILL_USED, f"{device.name} holds {file}, which has {_described(removed)}")
        if why := self._barred_training(file, device.job):
            yield Violation(Code.STILL_TRAINED, f"{device.name} holds {file}, which {why}")

    def _learning_gaps(self, device: Device, file: ModelFile | None, wanted: set[Picture]) -> Iterator[Violation]:
        if file is None:
            yield Violation(Code.NO_LABEL, f"{device.name} has no model")
            return
        strangers = {each for each in file.pictures if device.job not in self._world.devices[each.device].jobs}
        if strangers:
            yield Violation(Code.NO_JOB, f"{device.name} of job {device.job} holds {_described(strangers)}")
        if missing := wanted - file.pictures - self._spared(device, file, wanted):
            is_of_job = any(file is each for each in self._installed[device.name, device.job])
            code = Code.NO_LABEL if is_of_job else Code.NO_JOB
            yield Violation(code, f"{device.name} holds {file}, which lacks {_described(missing)}")
        else:
            yield from self._name_gaps(device, file)

    def _spared(self, holder: Device, file: ModelFile, wanted: set[Picture]) -> set[Picture]:
        """Return the pictures that a lower rung may do without: a few, of devices on a budget that run another."""
        if file.rung == next(iter(ENERGY_MJ)):
            return set()
        limited = [each for each in self._world.members if each.budget_j is not None and each.model]
        others = {each.name for each in limited if each.model.rung != file.rung and each is not holder}
        spared = {picture for picture in wanted - file.pictures if picture.device in others}
        titles = self.titles[holder.job]
        of_class = Counter(titles[picture.kind] for picture in wanted | file.pictures)
        missing = Counter(titles[picture.kind] for picture in spared)
        return spared if all(count <= MOST_MISSING * of_class[title] for title, count in missing.items()) else set()

    def _name_gaps(self, device: Device, file: ModelFile) -> Iterator[Violation]:
        titles = self.titles[device.job]
        expected = {titles[picture.kind] for picture in file.pictures}
        if file.names != expected:
            detail = f"{device.name} holds {file}, with {sorted(file.names)} instead of {sorted(expected)}"
            yield Violation(Code.NO_NAME, detail)
            return
        answers = file.answers()
        for title in sorted(expected):
            clear = [each for each in answers if each.is_clear and titles[each.kind] == title]
            if len(clear) >= LEAST_ANSWERED and all(answers[each] != title for each in clear):
                yield Violation(Code.WRONG_ANSWERS, f"{device.name} holds {file}, which recognizes no {title}")

    def listed_names(self, job: str) -> set[str]:
        context = self._world.root.fleet.jobs[job]
        with context.store.reading() as session:
            return set(classes_view(session, context).names)

    def _limit_gaps(self, device: Device) -> Iterator[Violation]:
        if device.model and device.limit_j is not None and ENERGY_MJ[device.model.rung] > device.limit_j:
            detail = f"{device.name} holds {device.model}, over its limit of {device.limit_j:g} J"
            yield Violation(Code.OVER_LIMIT, detail)

    def usable_rung(self, device: Device) -> str:
        """Return the highest rung within a device's budget, unless the fleet has measured and rejected it."""
        fitting = _best_rung(device)
        context = self._world.root.fleet.jobs[device.job]
        with context.store.reading() as session:
            rungs = ladder_view(session, context.job).rungs
        is_rejected = any(each.precision == fitting and each.objection and each.pictures for each in rungs)
        return "" if is_rejected else fitting

    def lacks_pictures_to_measure(self, device: Device) -> bool:
        """Whether a job has so few pictures that no rung can be measured, and health says that it waits."""
        counts = Counter(picture.kind for picture in self.wanted(device.job))
        is_said = any(problem.kind is Kind.WORK_WAITS for problem in self._world.problems())
        return max(counts.values(), default=0) < LEAST_ANSWERED and is_said

    def advised_budget_j(self, device: Device) -> float | None:
        """Return the budget that the fleet advises for a device that exceeds its own."""
        fleet = self._world.aggregators[device.home].fleet
        same = SetBudget(action="set_budget", joules_per_day=device.budget_j)
        (effect,) = device_changes.preview(fleet, [device.name], same).effects
        return effect.needs_j_per_day

    # --- trainings, by job and precision ---

    def on_trained(self, offer: Offer) -> None:
        if offer.task not in self._excused_tasks:
            self._trainings.add((offer.job or MAIN, offer.precision))

    def on_training_finished(self, job: str, precision: str) -> None:
        self._trainings.discard((job or MAIN, precision))

    def excuse_trainings(self) -> None:
        """The owner has done something that may rightly end the trainings in progress."""
        self._trainings.clear()
        self._excused_tasks |= {device.training.task for device in self._world.members if device.training}

    def unfinished(self) -> list[tuple[str, str]]:
        """List the trainings that devices have worked on, and whose rung is the best that some device can afford."""
        following = [device for device in self._world.members if not self.pins.applies_to(device)]
        needed = {(device.job, _best_rung(device).partition("@")[0]) for device in following}
        has_moved = self._world.counts["changes of network"]  # its completion ends the trainings of lower rungs
        return [] if has_moved else sorted(self._trainings & needed)

    # --- health ---

    def waits_for_absent(self, problems: list[Problem]) -> bool:
        """Whether health says that the fleet waits for a device which really cannot send its sums."""
        absent = [
            device
            for device in self._world.devices.values()
            if not device.is_forgotten
            and (device.is_revoked or device.training_budget_j == 0 or not device.is_mounted or len(device.jobs) > 1)
        ]
        return any(each.kind not in ABOUT_THE_DEVICE for device in absent for each in named_in(problems, device))

    def waiting_for_energy(self, problems: list[Problem]) -> list[Device]:
        """List the devices that really lack energy, and of which health says that work waits for them."""
        said = [each for each in problems if each.kind in {Kind.WAITS_FOR_ENERGY, Kind.WORK_WAITS}]
        return [device for device in self._world.members if device.said_lacking and named_in(said, device)]

    def known_gap(self) -> Violation | None:
        """Return a gap that the fleet can know of, since it concerns only devices that are online."""
        asleep = [device.name for device in self._world.members if not device.is_online]
        gaps = self.gaps(self._world.online, asleep)
        if self._prepares_one_bit():
            gaps = (gap for gap in gaps if gap.code is not Code.OVER_LIMIT)  # a rung in preparation is no alarm
        return next(gaps, None)

    def _prepares_one_bit(self) -> bool:
        """Whether that rung is being trained, or would fit all limits and waits for another rung's round to end."""
        online = self._world.online
        would_fit = all(device.limit_j is None or device.limit_j >= min(ENERGY_MJ.values()) for device in online)
        return any(would_fit or device.training.precision.startswith("W1") for device in online if device.training)

    def check_all_is_well(self) -> None:
        """Call when the fleet has had a few minutes since the last change. A sleeper does not explain others' gaps."""
        gap = self.known_gap()
        if gap is None:
            return
        self._world.counts["gaps that health had to name"] += 1
        problems = self._world.problems()
        if self.waiting_for_energy(problems):
            return
        if not any(each.needs_attention and each.kind not in {Kind.OFFLINE, Kind.SITE_CLASSES} for each in problems):
            raise Violation(Code.NOT_WELL, str(gap))

    def check_sleepers(self) -> None:
        """A device that sleeps on a schedule is reported once it is overdue, and not before."""
        sleepers = [device for device in self._world.members if device.sync_s and not device.is_online]
        if not sleepers or any(each.fleet.presence.is_settling for each in self._world.aggregators.values()):
            return
        offline = [problem for problem in self._world.problems() if problem.kind is Kind.OFFLINE]
        for device in sleepers:
            away_s = self._world.clock.wall() - device.left_at
            is_reported = any(device.name in problem.devices for problem in offline)
            if (away_s <= device.sync_s and is_reported) or (away_s > 3 * device.sync_s + 600 and not is_reported):
                said = "is reported" if is_reported else "is not reported"
                raise Violation(Code.SLEEPER, f"{device.name} {said} after {away_s:g} s of {device.sync_s:g}")

"""The rules that find problems in a snapshot of the fleet. All are pure functions."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from bitfleet.aggregator.devices import Shortage, decline_reason, shortage_in
from bitfleet.aggregator.health.facts import CLOCK_OFF_S, DeviceFacts, FleetFacts, GroupFacts, JobFacts
from bitfleet.aggregator.health.problem import (
    CAMERA_REMEDY,
    FLEET_LIMIT,
    MISSED_WAKE,
    WORDINGS,
    limit_remedy,
    subject,
)
from bitfleet.aggregator.members.rollout import version_order
from bitfleet.aggregator.models.classes.growing import COMMAND
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.problems import Kind, Problem, Severity
from bitfleet.aggregator.rounds.moves import ACCEPTING
from bitfleet.aggregator.storage.tables import MAIN, RoundState
from bitfleet.common.number_formats import plural, span
from bitfleet.common.spelling import spell
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.costs.limits import ENERGY
from bitfleet.protocol.model.rungs import needs_training, parse_rung
from bitfleet.protocol.wire.messages import NEEDS_OPERATOR, DeclineReason, Status
from bitfleet.protocol.wire.release import release_of

ABSENCES: Final = frozenset({Kind.OFFLINE, Kind.TOO_FEW, Kind.STARVED, Kind.HELPER})
"""These problems are not reported until devices have had time to reconnect."""
ORDER: Final = {each: place for place, each in enumerate([*Severity, *Kind])}
_UNTIL_FIXED: Final = "not training until this is fixed"
"""An agent's error that begins like this repeats one of its faults, and ends with that fault."""

Rule = Callable[[FleetFacts], Iterator[Problem]]


def find(known: FleetFacts) -> list[Problem]:
    """List all problems, most urgent first."""
    found = [problem for rule in RULES for problem in rule(known)]
    if known.is_settling and any(problem.kind in ABSENCES for problem in found):
        found = [problem for problem in found if problem.kind not in ABSENCES]
        found.append(
            Problem(Kind.RECONNECTING, Severity.INFO, "Waiting for devices to reconnect", "Check again in a minute.")
        )
    return sorted(found, key=urgency)


def urgency(problem: Problem) -> tuple[int, int, float]:
    """The sort key for problems."""
    return ORDER[problem.severity], ORDER[problem.kind], problem.since


def verdict(problems: Sequence[Problem]) -> str:
    """Return `No problems` or `3 problems`."""
    return f"{plural(len(problems), 'problem')}" if problems else "No problems"


def of_job(problem: Problem, job: str, jobs: int) -> Problem:
    """Attribute a problem to a job. Its summary names the job if the fleet has several."""
    if job != MAIN and problem.command and problem.action in {"abort", "resume", "name_classes"}:
        problem = replace(problem, command=f"{problem.command} --job {job}")
    return replace(problem, job=job, summary=f"Job {job}: {problem.summary}" if jobs > 1 else problem.summary)


# --- jobs ---


def _each_job(check: Callable[[FleetFacts, JobFacts], Iterator[Problem]], *, on_leaves: bool = False) -> Rule:
    """Apply a check to every job. Leaves skip most checks, because their root manages rounds and classes."""

    def rule(known: FleetFacts) -> Iterator[Problem]:
        for job in known.jobs if on_leaves or not known.is_leaf else ():
            yield from (of_job(problem, job.name, len(known.jobs)) for problem in check(known, job))

    return rule


def _paused(_: FleetFacts, job: JobFacts) -> Iterator[Problem]:
    if job.paused:
        why = f": {job.paused_because}" if job.paused_because else f" by {job.paused_by or 'an operator'}"
        severity = Severity.CRITICAL if job.paused_because else Severity.INFO
        remedy = "Fix the cause, then resume." if job.paused_because else "Resume them."
        command = spell("resume")
        yield Problem(Kind.PAUSED, severity, f"Rounds are paused{why}", remedy, command, "resume", job.paused_at)


def _rejected_sums(_: FleetFacts, job: JobFacts) -> Iterator[Problem]:
    for leaf, why in job.refused_sums.items():
        summary = f"The updates of leaf aggregator {leaf} were rejected: {why}"
        remedy = "Install the same version on the root and its leaves, and check the leaf's log."
        yield Problem(Kind.REFUSED_SUM, Severity.WARNING, summary, remedy)


def _unknown_classes(_: FleetFacts, job: JobFacts) -> Iterator[Problem]:
    if job.question and job.classes_grow:
        summary = f"There is no model yet: {job.question}"
        if job.needs_answer:
            yield Problem(Kind.CLASSES, Severity.CRITICAL, summary, "Answer the question.", COMMAND, "name_classes")
        else:
            yield Problem(Kind.CLASSES, Severity.CRITICAL, summary, "Add the pictures on any device.")
    elif job.question:
        summary = f"Training is waiting for class names: {job.question}"
        remedy = (
            "If the network has the wrong number of classes, start a new fleet with another --state and the right"
            " classes= in --architecture. Otherwise name all classes, in the order of the network's outputs."
        )
        yield Problem(Kind.CLASSES, Severity.CRITICAL, summary, remedy, f"{COMMAND} NAME NAME …", "name_classes")


def _missing_helpers(_: FleetFacts, job: JobFacts) -> Iterator[Problem]:
    if job.helpers and not job.has_ended:
        why = " and ".join(f"{name}, which {reason}" for name, reason in job.helpers.items())
        summary = f"Round {job.due_round} is waiting for helper {why}"
        if job.is_running:
            remedy = "Start the helper's agent: updates that have arrived are kept until then."
        else:
            remedy = "Set up the helper, or remove it from 'helpers' in the aggregator's settings."
        yield Problem(Kind.HELPER, Severity.CRITICAL, summary, remedy, devices=tuple(job.helpers), round=job.due_round)


def _starved(known: FleetFacts, job: JobFacts) -> Iterator[Problem]:
    """A round still lacks updates after its first attempt, whatever the state of the retry."""
    current = job.round
    asleep = sum(each == job.name for each in known.asleep.values())
    if current is None or current.accepted + asleep >= current.needed:
        return
    if current.state == RoundState.STARVED or (current.state in ACCEPTING and known.now > current.due_at):
        yield Problem(
            Kind.STARVED,
            Severity.CRITICAL,
            f"Round {current.number} is waiting for updates: it has {current.accepted} of the {current.needed} that it"
            f" needs{_because(_absent(known, job))}",
            "Bring the devices back, or abort the round.",
            spell("abort"),
            "abort",
            current.opened_at,
            round=current.number,
        )


_FOR_START: Final = (
    f"Add the model's pictures with '{spell('serve')} --data', label each class, or remove a class with"
    f" '{spell('classes')} --remove'."
)

_WAITS: Final[Mapping[Why, tuple[Severity, str]]] = {
    Why.ABSENT_SUMS: (Severity.WARNING, "Connect them, or forget a device that is gone for good."),
    Why.GONE_DEVICES: (Severity.WARNING, "Connect them, or forget a device that is gone for good."),
    Why.START_UNCHANGED: (Severity.INFO, "To improve the model, label some pictures of each class."),
    Why.START_LACKS_PICTURES: (Severity.INFO, _FOR_START),
    Why.NOT_QUANTIZED: (Severity.WARNING, "Check the aggregator's log."),
    Why.TOO_MANY_FAILURES: (Severity.WARNING, "Fix the cause of the last failure."),
    Why.LACKS_ENERGY: (Severity.INFO, "Wait, or raise the budget."),
    Why.FLEET_LIMIT: (Severity.INFO, "Wait, or raise fleet_j_per_day in the job's settings."),
    Why.NO_TRAINER: (Severity.INFO, "Fix what keeps the devices from training, or connect one that can train."),
    Why.NO_SCORER: (Severity.INFO, "Connect a device that has pictures."),
    Why.ABSENT_SCORES: (Severity.INFO, "Connect the devices that are offline."),
}


def _waiting_work(known: FleetFacts, job: JobFacts) -> Iterator[Problem]:
    """Report the planner's waits that do not end by themselves."""
    if known.is_settling or job.paused or job.is_off_hours or job.has_ended:
        return
    for wait in job.waits:
        waits_for_sleepers = wait.names and all(name in known.asleep for name in wait.names)
        if wait.why in _WAITS and not waits_for_sleepers:
            severity, remedy = _WAITS[wait.why]
            if job.at_leaves and wait.rung not in {"", TOP_RUNG} and _is_obstacle(wait.why, wait.rung):
                severity = Severity.WARNING  # a leaf does not know of this wait, so it reports no unmet limit
            summary = wait.sentence(job.named).removesuffix(".")
            yield Problem(Kind.WORK_WAITS, severity, summary, remedy, devices=wait.devices)


_NO_PICTURES: Final = "no-pictures"
_NO_ENERGY: Final = "no-energy"
_QUARANTINED: Final = "quarantined"
_DECLINED: Final = "declined"
_ABSENT: Final = {
    _NO_PICTURES: "without pictures",
    _NO_ENERGY: "out of energy budget",
    _QUARANTINED: "in quarantine",
    _DECLINED: "paused after declining",
    Status.SAFE_MODE.value: "in safe mode",
}
"""Completes "it is …" for the codes of `_absence`. The other statuses are words already."""


def _too_few(known: FleetFacts, job: JobFacts) -> Iterator[Problem]:
    is_empty = not job.members and job.at_leaves is None
    if is_empty or job.is_running or job.has_ended or job.paused or job.is_off_hours:
        return
    absent = _absent(known, job)
    needed = plural(job.min_devices, "device")
    ready = max(0, job.members - absent.total() - len(job.unable)) + (job.at_leaves or 0)
    if any(wait.why is Why.START_UNCHANGED for wait in job.waits):  # it needs no pictures to run
        ready += absent.pop(_NO_PICTURES, 0)
    if ready >= job.min_devices:
        return
    if job.unable:
        example, why = min(job.unable.items())
        remedy = why.remedy or "check the device"
        yield Problem(
            Kind.TOO_FEW,
            Severity.CRITICAL,
            f"No round can begin: it needs {needed}, and {ready or 'none'} can take part."
            f" {example}{' and others' if len(job.unable) > 1 else ''} cannot: {why.reason}",
            f"{remedy[0].upper()}{remedy[1:]}.",
            spell("explain", example),
            devices=tuple(sorted(job.unable)),
            round=1,
        )
    else:
        summary = f"The next round needs {needed}, {ready} {_is(ready)} ready{_because(absent)}"
        remedy = "Bring devices back or add some, or lower min_devices (in a private job, least) in the job's settings."
        severity = Severity.CRITICAL
        if ready + absent[_NO_ENERGY] >= job.min_devices:
            severity = Severity.INFO
            remedy = "Wait, or give devices a larger budget for training."
        elif ready + absent[_NO_PICTURES] >= job.min_devices:
            remedy = "Give devices pictures: set their 'data' folder, or label pictures on a camera's page."
            if job.due_round == 1:  # every new camera begins without labels
                summary = f"The first round waits for pictures on {needed}"
                severity = Severity.WARNING
        yield Problem(Kind.TOO_FEW, severity, summary, remedy, round=job.due_round)


def _absent(known: FleetFacts, job: JobFacts) -> Counter[str]:
    """Count the job's devices that cannot be selected, by reason."""
    away = [group for group in known.groups if group.job == job.name and group.is_offline and not group.quarantined]
    reasons = (_absence(device, job, known.now) for device in known.devices if device.job == job.name)
    return Counter({Status.OFFLINE.value: sum(len(group.names) for group in away)}) + Counter(filter(None, reasons))


def _because(absent: Counter[str]) -> str:
    """Return `: 3 are offline, 1 is in quarantine`, or an empty string if no device is absent."""
    parts = [f"{count} {_is(count)} {_ABSENT.get(why, why)}" for why, count in absent.most_common()]
    return f": {', '.join(parts)}" if parts else ""


def _is(count: int) -> str:
    return "is" if count == 1 else "are"


def _absence(device: DeviceFacts, job: JobFacts, now: float) -> str:
    """Return the code for why a device cannot be selected. Empty if it can be."""
    if device.quarantined:
        return _QUARANTINED
    if device.status != Status.ONLINE:
        return device.status
    if device.samples == 0:
        return _NO_PICTURES
    if device.rests_until and not job.sums_are_free:
        return _NO_ENERGY
    if device.retry_at <= now or device.only_skips_tuning:
        return ""
    return _NO_ENERGY if decline_reason(device.declined) is DeclineReason.THROTTLED else _DECLINED


# --- the fleet ---


def _broker(known: FleetFacts) -> Iterator[Problem]:
    if known.rival:
        remedy = "Stop one of them, or give it another fleet name (--fleet) or broker (--broker)."
        yield Problem(Kind.RIVAL, Severity.CRITICAL, known.rival, remedy)
    if known.broker_is_down:
        remedy = "Check the broker and the aggregator's log. Devices keep running their models."
        yield Problem(Kind.BROKER, Severity.CRITICAL, "The aggregator is not connected to its MQTT broker", remedy)


def _leaves(known: FleetFacts) -> Iterator[Problem]:
    if known.exchange:
        summary = f"Root and leaf aggregators cannot communicate: {known.exchange}"
        remedy = "Check PostgreSQL and this aggregator's log. Devices keep running their models."
        yield Problem(Kind.NO_EXCHANGE, Severity.CRITICAL, summary, remedy)
    elif away := [leaf for leaf in known.leaves if not leaf.is_there]:
        names = [leaf.name for leaf in away]
        members = sum(leaf.members for leaf in away)
        one = len(away) == 1
        yield Problem(
            Kind.LEAF_AWAY,
            Severity.WARNING,
            f"Leaf aggregator{'' if one else 's'} {', '.join(names)} {_is(len(away))} offline: rounds continue without"
            f" {'its' if one else 'their'} {plural(members, 'device')}",
            f"Start {'it' if one else 'them'} again, or remove a leaf that will not come back.",
            spell("leaves --forget", names[0]),
            since=min(leaf.seen_at for leaf in away),
        )


def _stopped_rollouts(known: FleetFacts) -> Iterator[Problem]:
    for version, why in known.rollouts.items():
        summary = f"The rollout of agent {version} has stopped: {why}"
        remedy = "Check the log of a device where it failed, then add a corrected version or resume."
        command = spell("agents resume", version)
        yield Problem(Kind.ROLLOUT, Severity.WARNING, summary, remedy, command, "resume_agent")


def _full_disk(known: FleetFacts) -> Iterator[Problem]:
    if known.disk:
        remedy = "Free up disk space, or remove old models and updates."
        command = spell("storage --prune")
        yield Problem(Kind.DISK_FULL, Severity.CRITICAL, f"No round can start: {known.disk}", remedy, command, "prune")


def _own_kernels(known: FleetFacts) -> Iterator[Problem]:
    if not known.has_kernels:
        wording = WORDINGS[Kind.NO_KERNELS]
        summary = f"The aggregator {wording.one}: merging updates and checking models take longer"
        yield Problem(Kind.NO_KERNELS, wording.severity, summary, wording.remedy)


def _applicants(known: FleetFacts) -> Iterator[Problem]:
    if names := tuple(known.applicants):
        summary = f"{subject(names)} {_is(len(names))} waiting for approval"
        remedy = "Compare the public key with the one in the device's log, then approve it."
        command = spell("approve", names[0])
        since = min(known.applicants.values())
        yield Problem(Kind.APPROVAL, Severity.WARNING, summary, remedy, command, "approve", since, devices=names)


# --- devices: those with the same problem share one entry, whose texts are in `WORDINGS` ---


@dataclass(frozen=True, slots=True)
class _Trouble:
    """One occurrence of a problem. If `detail` is empty, the usual cause is shown."""

    kind: Kind
    devices: tuple[str, ...]
    detail: str = ""
    since: float = 0.0
    until: float = 0.0


_FAULTS: Final = {
    "pictures": Kind.NO_PICTURES,
    "classes": Kind.VANISHED_CLASS,
    "meter": Kind.METER,
    "sleep": Kind.SLEEP,
    "kernels": Kind.NO_KERNELS,
    "trainer": Kind.TRAINER_FAILED,
    "battery": Kind.THROTTLED,
}
"""Keyed by `Fault.part`."""
_CAMERA: Final = "camera"
_SHORTAGES: Final = {Shortage.DISK: Kind.DEVICE_DISK_FULL, Shortage.MEMORY: Kind.OUT_OF_MEMORY}
_HARMLESS: Final = frozenset({DeclineReason.BUSY, DeclineReason.SLEEPING, DeclineReason.THROTTLED})
"""Reasons for declining that resolve themselves."""


def _devices(known: FleetFacts) -> Iterator[Problem]:
    together = defaultdict[Kind, list[_Trouble]](list)
    for device in known.devices:
        for trouble in _troubles(device, known):
            together[trouble.kind].append(trouble)
    for group in known.groups:
        for trouble in _troubles_of_group(group, known.version):
            together[trouble.kind].append(trouble)
    if cameras := list(_dead_cameras(known)):
        yield replace(_problem(Kind.ERROR, cameras), severity=Severity.CRITICAL, remedy=CAMERA_REMEDY)
    for kind, troubles in together.items():
        problem = _problem(kind, troubles)
        if kind is Kind.CLOCK:
            problem = _with_own_clock(problem, known)
        elif kind is Kind.BUDGET:
            problem = _with_limits(problem, known)
        yield problem


def _dead_cameras(known: FleetFacts) -> Iterator[_Trouble]:
    """These are critical, because a home may rely on a camera's answers."""
    for device in known.devices:
        for fault in device.faults:
            if fault.part == _CAMERA and device.status != Status.OFFLINE:
                yield _Trouble(Kind.ERROR, (device.name,), fault.reason)
    for group in known.groups:
        if group.has_cameras and not known.is_settling:
            yield _Trouble(Kind.ERROR, group.names, "camera: its device is offline", group.since)


def _with_own_clock(problem: Problem, known: FleetFacts) -> Problem:
    """Blame the aggregator's clock if most devices are off by the same amount."""
    names = set(problem.devices)
    offsets_s = sorted(device.clock_ahead_s or 0.0 for device in known.devices if device.name in names)
    ahead_s = offsets_s[len(offsets_s) // 2]
    alike = sum(abs(offset_s - ahead_s) <= CLOCK_OFF_S for offset_s in offsets_s)
    offline = sum(len(group.names) for group in known.groups if group.is_offline)
    if 2 * alike <= sum(job.members for job in known.jobs) - offline - known.without_clock:
        return problem
    direction = "behind" if ahead_s > 0 else "ahead of"
    return replace(
        problem,
        summary=f"The aggregator's clock is {span(abs(ahead_s))} {direction} that of {subject(problem.devices)}",
        remedy="Check the date on the aggregator's machine first, then on the devices, and set the wrong clock.",
    )


def _with_limits(problem: Problem, known: FleetFacts) -> Problem:
    names = set(problem.devices)
    limits = {limit for device in known.devices if device.name in names for limit in device.exceeds or [FLEET_LIMIT]}
    fixed = [device.name for device in known.devices if device.name in names and device.has_fixed_rung]
    is_pinned = any(device.is_pinned for device in known.devices if device.name in names)
    remedy = limit_remedy(limits, with_fixed_rung=min(fixed, default=""), is_pinned=is_pinned)
    return replace(problem, remedy=remedy, action="set_budget" if ENERGY in limits else "")


def _troubles(device: DeviceFacts, known: FleetFacts) -> Iterator[_Trouble]:
    if device.quarantined:
        since = device.quarantined_at
        until = device.quarantined_until
        yield _Trouble(Kind.QUARANTINED, (device.name,), device.quarantined, since, until)
    if device.status != Status.OFFLINE:
        yield from _troubles_of_work(device, known.now)
        yield from _troubles_of_settings(device, known)


def _troubles_of_group(group: GroupFacts, newest: str) -> Iterator[_Trouble]:
    if group.is_offline:
        kind = Kind.OFFLINE if group.connected else Kind.NEVER_CONNECTED
        yield _Trouble(kind, group.names, MISSED_WAKE if group.sleeps else "", group.since)
    elif () < version_order(group.version) < version_order(release_of(newest)):
        yield _Trouble(Kind.OLD_AGENT, group.names, f"{group.version}, not {newest}")


def _troubles_of_work(device: DeviceFacts, now: float) -> Iterator[_Trouble]:
    """Yield the main reason why a device does not take part in rounds."""
    declined = "" if decline_reason(device.declined) in _HARMLESS else device.declined
    faults = [_UNTIL_FIXED, *(fault.reason for fault in device.faults)]
    is_over = device.error_at < max(device.delivered_at, now - DAY_S)
    if device.status == Status.THROTTLED:
        yield _Trouble(Kind.THROTTLED, (device.name,), device.note)
    elif device.status == Status.SAFE_MODE:
        yield _Trouble(Kind.SAFE_MODE, (device.name,), device.note)
    elif device.refused:
        yield _Trouble(Kind.REFUSED, (device.name,), device.refused)
    elif declined:
        yield _Trouble(_kind_of(declined, Kind.DECLINED), (device.name,), declined, device.error_at, device.retry_at)
    elif device.error and not is_over and not any(reason in device.error for reason in faults):
        yield _Trouble(_kind_of(device.error, Kind.ERROR), (device.name,), device.error, device.error_at)
    elif device.rests_until:
        yield _Trouble(Kind.TRAINING_BUDGET, (device.name,), until=device.rests_until)


def _kind_of(error: str, otherwise: Kind) -> Kind:
    shortage = shortage_in(error)
    return otherwise if shortage is None else _SHORTAGES[shortage]


def _troubles_of_settings(device: DeviceFacts, known: FleetFacts) -> Iterator[_Trouble]:
    """Yield the problems that are independent of whether the device takes part in rounds."""
    for fault in device.faults:
        if fault.part != _CAMERA:
            yield _Trouble(_FAULTS.get(fault.part, Kind.ERROR), (device.name,), fault.reason)
    is_asked_once = any(job.question and job.name == device.job for job in known.jobs)
    if device.note.startswith(NEEDS_OPERATOR) and not is_asked_once:
        yield _Trouble(Kind.QUESTION, (device.name,), device.note.removeprefix(NEEDS_OPERATOR))
    if device.clock_ahead_s and abs(device.clock_ahead_s) > CLOCK_OFF_S:
        direction = "ahead" if device.clock_ahead_s > 0 else "behind"
        yield _Trouble(Kind.CLOCK, (device.name,), f"{span(abs(device.clock_ahead_s))} {direction}")
    if device.certificate_until:
        left = span(max(0.0, device.certificate_until - known.now))
        yield _Trouble(Kind.CERTIFICATE, (device.name,), f"it expires in {left}", until=device.certificate_until)
    if kind := _unmet_limit(device, known):
        yield _Trouble(kind, (device.name,), device.reason)
    if device.lacks_network:
        yield _Trouble(Kind.UNKNOWN_NETWORK, (device.name,))
    if device.contradicts:
        yield _Trouble(Kind.LABELS, (device.name,))
    if device.one_class and not any(job.classes_grow and job.name == device.job for job in known.jobs):
        yield _Trouble(Kind.ONE_CLASS, (device.name,))


def _problem(kind: Kind, troubles: Sequence[_Trouble]) -> Problem:
    wording = WORDINGS[kind]
    devices = sorted(name for trouble in troubles for name in trouble.devices)
    details = Counter[str]()
    for trouble in troubles:
        details[trouble.detail or wording.cause] += len(trouble.devices)
    cause = max(details, key=details.__getitem__)
    example = "" if len(details) == 1 else "for example, "
    named = min(name for trouble in troubles if (trouble.detail or wording.cause) == cause for name in trouble.devices)
    return Problem(
        kind,
        wording.severity,
        f"{subject(devices)} {wording.one if len(devices) == 1 else wording.several}: {example}{cause}",
        wording.remedy,
        wording.command.format(device=named),
        wording.action,
        min((trouble.since for trouble in troubles if trouble.since), default=0.0),
        max(trouble.until for trouble in troubles),
        tuple(devices),
    )


# --- whether a device that exceeds a limit needs its operator, or only has to wait for its rung ---

_NOT_MADE: Final = frozenset(
    {
        Why.NOT_QUANTIZED,
        Why.ABSENT_SUMS,
        Why.NO_SCORER,
        Why.ABSENT_SCORES,
        Why.START_UNCHANGED,
        Why.START_LACKS_PICTURES,
    }
)
_NOT_TRAINED: Final = frozenset(
    {
        Why.TRAINING_OFF,
        Why.TOO_FEW_PICTURES,
        Why.GONE_DEVICES,
        Why.HELD_BACK_LABELS,
        Why.TOO_MANY_FAILURES,
        Why.NO_TRAINER,
    }
)


def _unmet_limit(device: DeviceFacts, known: FleetFacts) -> Kind | None:
    """Return the problem of a device whose precision exceeds a limit."""
    if device.feasible is not False:
        return None
    if device.name in known.over_budget and list(device.exceeds) == [ENERGY]:
        return None  # that problem says more
    is_prepared = any(job.name == device.job and _prepares(job, device.awaits) for job in known.jobs)
    return Kind.AWAITS_RUNG if is_prepared else Kind.BUDGET


def _prepares(job: JobFacts, rung: str) -> bool:
    if not rung or job.paused or job.has_ended:
        return False
    return not any(_is_obstacle(wait.why, rung) and wait.rung in {rung, ""} for wait in job.waits)


def _is_obstacle(why: Why, rung: str) -> bool:
    """Whether a wait keeps a new rung from the devices that need it."""
    return why in _NOT_MADE or (why in _NOT_TRAINED and needs_training(parse_rung(rung)))


RULES: Final[tuple[Rule, ...]] = (
    _broker,
    _leaves,
    _stopped_rollouts,
    _full_disk,
    _own_kernels,
    _applicants,
    _devices,
    _each_job(_paused, on_leaves=True),
    _each_job(_rejected_sums),
    _each_job(_unknown_classes),
    _each_job(_missing_helpers),
    _each_job(_starved),
    _each_job(_waiting_work),
    _each_job(_too_few),
)

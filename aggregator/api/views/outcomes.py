"""What a command has done, and what that still waits for, in the words of both the terminal and the page.

A command that is refused raises `CommandRefused` instead. Where a sentence takes a `command`, the terminal gives the
one that resumes rounds; the page has a button for that.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import tzinfo
from typing import Final

from bitfleet.aggregator.api.views import at, some_of
from bitfleet.aggregator.api.views.changes import (
    CancelAnswer,
    Change,
    ChangeAnswer,
    Effect,
    ForgottenView,
    JobPinAnswer,
    Release,
    ResetAnswer,
    RestoreAnswer,
    Revoke,
    RoundAnswer,
    SetBudget,
    SetGroup,
    SetPin,
    SetQuarantine,
    SetRung,
    UndoAnswer,
    Unpin,
)
from bitfleet.aggregator.api.views.fleet import FilesView
from bitfleet.aggregator.api.views.members import AgentAnswer
from bitfleet.aggregator.api.views.pins import LATEST, describe_shared, owner, share_of
from bitfleet.common.number_formats import plural, size
from bitfleet.common.spelling import spell
from bitfleet.protocol.model.rungs import RungNamer


@dataclass(frozen=True, slots=True)
class Outcome:
    """`waits_for` is empty if nothing remains to happen. The `notes` describe the effect."""

    done: str
    waits_for: str = ""
    notes: Sequence[str] = ()
    warnings: Sequence[str] = ()

    @property
    def lines(self) -> list[str]:
        return list(filter(None, [self.done, *self.notes, self.waits_for]))


# --- devices ---


def devices_changed(change: Change, answer: ChangeAnswer, names: Sequence[str] = ()) -> Outcome:
    """Describe a change. By default, the devices are named by their ids."""
    effects = answer.effects
    one, several = _pin_predicates(change) if isinstance(change, SetPin | Unpin) else _predicates(change)
    done = f"{some_of(names or [each.device for each in effects])} {one if len(effects) == 1 else several}"
    if isinstance(change, SetPin | Unpin):
        return _with_arrival(done, answer)
    if change.action in {"set_budget", "set_rung"}:
        return Outcome(done, _offline(effects), answer.summary, answer.warnings)
    is_plain = len(effects) == 1 and effects[0].before == effects[0].after and not effects[0].pin
    return Outcome(done, notes=() if is_plain else answer.summary, warnings=answer.warnings)


def _predicates(change: SetBudget | SetRung | SetGroup | SetQuarantine | Release | Revoke) -> tuple[str, str]:
    """Say what is now true of one device, and of several."""
    match change:
        case SetBudget():
            return _budget_predicates(change)
        case SetRung(rung=rung):
            what = "the rung that the fleet chooses" if change.is_automatic else f"the fixed rung {rung}"
            return f"has {what}", f"have {what}"
        case SetGroup(group=group):
            where = f"in group {group}" if group else "in no group"
            return f"is {where}", f"are {where}"
        case SetQuarantine():
            one = "is in quarantine: it keeps its model and does not train until you release it"
            return one, "are in quarantine until you release them"
        case Release():
            return "is out of quarantine and trains again", "are out of quarantine and train again"
        case Revoke():
            state = "revoked" if change.action == "revoke" else "forgotten"
            return f"is {state}: it no longer gets work or models", f"are {state}: they no longer get work or models"


def _pin_predicates(change: SetPin | Unpin) -> tuple[str, str]:
    if isinstance(change, Unpin):
        return "has no pin of its own", "have no pins of their own"
    if change.version is None:
        return "is pinned to the file that it runs", "are pinned to the files that they run"
    if change.version == LATEST:
        return "follows the latest version", "follow the latest version"
    return f"is pinned to version {change.version}", f"are pinned to version {change.version}"


def _budget_predicates(change: SetBudget) -> tuple[str, str]:
    article, kind = ("an", "energy") if change.action == "set_budget" else ("a", "training")
    budget = change.budget
    if budget is None:
        return f"has its own {kind} budget again", f"have their own {kind} budgets again"
    if budget.is_mains:
        return f"has no {kind} limit", f"have no {kind} limit"
    amount = budget if budget.includes_idle else f"{budget.joules:,.10g} J/day"
    return f"has {article} {kind} budget of {amount}", f"each have {article} {kind} budget of {amount}"


def _offline(effects: Sequence[Effect]) -> str:
    names = [each.device for each in effects if each.is_offline]
    if len(names) > 1:
        return f"{some_of(names)} are offline, and get this when they connect."
    return f"{names[0]} is offline, and gets this when it connects." if names else ""


def _with_arrival(done: str, answer: ChangeAnswer) -> Outcome:
    """Say on how many devices a change of pins has arrived."""
    waiting = [each for each in answer.effects if not (each.model and each.model.has_arrived)]
    arrival = f"It has arrived on {share_of(len(answer.effects) - len(waiting), len(answer.effects))}"
    if not waiting:
        return Outcome(done, notes=[*answer.summary, f"{arrival}."], warnings=answer.warnings)
    return Outcome(done, f"{arrival} so far. {_offline(waiting)}".rstrip(), answer.summary, answer.warnings)


FORGETTING_WAITS: Final = (
    "Rounds are paused: until you resume them, the next version is not made, and devices keep their model."
)


def forgetting_losses(rungs: Sequence[str], first_version: int | None, *, who: str, is_from_scratch: bool) -> list[str]:
    """Say what forgetting takes from a job, both before and afterwards. `who` is `it` or `they`."""
    losses = []
    if rungs:
        tuned = f"{who.capitalize()} helped to fine-tune {', '.join(rungs)}"
        losses.append(f"{tuned}: those layers return to the pretrained network.")
    if first_version:
        when = " once they are replaced" if is_from_scratch else ""
        losses.append(f"The versions that {who} taught, from {first_version} on, cannot be exported or restored{when}.")
    return losses


def after_ended_pins(*, is_from_scratch: bool) -> str:
    """A model from scratch keeps what it has learned, so its devices have nothing to wait for."""
    if is_from_scratch:
        return "Their devices get the current version."
    return "Their devices keep their files until there is a version that no forgotten device has taught."


def device_forgotten(device: str, answer: ForgottenView) -> Outcome:
    notes = []
    if answer.pictures:
        notes.append(f"The next version is made without its {plural(answer.pictures, 'picture')}.")
    notes += forgetting_losses(
        answer.rungs, answer.first_version, who="it", is_from_scratch=bool(answer.trained_rounds)
    )
    if answer.first_version:
        notes.append("Copies remain in earlier backups, in exported files and on devices.")
    if answer.trained_rounds:
        notes.append(f"Layers that it helped to train in {plural(answer.trained_rounds, 'round')} stay as they are.")
        if answer.before is not None:
            notes.append(f"To undo that too, restore an earlier version: {spell('restore')} {answer.before}")
    if answer.ended_pins:
        afterwards = after_ended_pins(is_from_scratch=bool(answer.trained_rounds))
        notes.append(f"This ends {plural(answer.ended_pins, 'pin')} to those versions. {afterwards}")
    return Outcome(f"{device} is removed from the fleet.", FORGETTING_WAITS if answer.waits_for_resume else "", notes)


def renamed(device: str, name: str) -> Outcome:
    return Outcome(f"{device} is called {name}" if name else f"{device} has no display name")


def change_cancelled(answer: CancelAnswer) -> Outcome:
    names = answer.unchanged
    return Outcome(f"The change is cancelled. It has not reached {plural(len(names), 'device')}: {some_of(names)}")


# --- rounds and models ---


def paused(command: str = "") -> Outcome:
    resume = f"run '{command}'" if command else "resume them"
    return Outcome(f"rounds are paused: no new round starts until you {resume}")


def resumed() -> Outcome:
    return Outcome("resumed: the next round starts as soon as enough devices are ready")


def aborted(answer: RoundAnswer, command: str = "", zone: tzinfo | None = None) -> Outcome:
    done = f"round {answer.round} is aborted, and the model stays as it was"
    if not answer.next_round_at:
        return Outcome(done)
    resume = f"with '{command}'" if command else "if you resume rounds"
    return Outcome(done, f"the next round starts {at(answer.next_round_at, zone)}, or immediately {resume}")


def job_pin_changed(answer: JobPinAnswer) -> Outcome:
    done = describe_shared(answer.pin) if answer.pin else f"The pin of {owner(answer.group)} is removed."
    return _with_arrival(done, answer)


def restored(version: int, answer: RestoreAnswer, command: str = "") -> Outcome:
    """`command` is the one that rolls back to the version."""
    notes = [f"round {answer.aborted} was running and is aborted"] if answer.aborted else []
    if answer.is_unchanged:
        done = f"no device changes: version {version} is in use already"
        if answer.is_solved:
            done = f"no device changes: the layers of version {version} are in use already"
            how = f"run '{command}'" if command else "roll back to it"
            notes.append(f"the classifier always has today's pictures; to give devices that version's file, {how}")
        return Outcome(done, notes=notes)
    warnings = [f"This does not reach {plural(answer.pinned, 'pinned device')}."] if answer.pinned else []
    arrival = share_of(answer.arrived, answer.devices)
    if answer.is_pending:
        resumed = "rounds are resumed and " if answer.is_paused else ""
        waits_for = f"they have arrived on {arrival}, and wait until {resumed}the devices have sent their sums"
        done = f"the layers of version {version} are restored, and get a classifier of today's pictures"
        return Outcome(done, waits_for, notes, warnings)
    done = f"version {version} is the current model again, as version {answer.round}"
    if answer.arrived == answer.devices:
        return Outcome(done, notes=[*notes, f"it has arrived on {arrival}"], warnings=warnings)
    return Outcome(done, f"it has arrived on {arrival} so far", notes, warnings)


def model_reset(answer: ResetAnswer, rung: str | None, named: RungNamer) -> Outcome:
    if not answer.rungs:
        return Outcome(f"{rung} has no fine-tuned layers of its own" if rung else "no fine-tuned layers are in use")
    waits_for = "devices get the pretrained network as soon as they have sent sums for it"
    return Outcome(f"{', '.join(map(named, answer.rungs))}: the fine-tuning is discarded", waits_for)


def fall_undone(answer: UndoAnswer) -> Outcome:
    lines = [f"{device} is in quarantine; the next version is made without it" for device in answer.quarantined]
    if answer.restored is not None and answer.restore:
        outcome = restored(answer.restored, answer.restore)
        return replace(outcome, notes=[*lines, *outcome.notes])
    return Outcome(lines[0], notes=lines[1:])


def fall_accepted() -> Outcome:
    return Outcome("accepted: new versions are no longer compared with those from before the drop")


def labels_accepted(device: str) -> Outcome:
    return Outcome(f"accepted: the fleet learns from the labels of {device}")


# --- members and the service ---


REJECTION: Final = "Its agent stops. It can apply again with another token, and you can still approve it."


def approved(device: str, *, was_rejected: bool) -> Outcome:
    waits_for = "If the rejection has stopped its agent, start that again." if was_rejected else ""
    return Outcome(f"{device} is a member of the fleet", waits_for)


def rejected(device: str) -> Outcome:
    return Outcome(f"{device} is rejected", notes=[REJECTION])


def token_revoked(name: str) -> Outcome:
    return Outcome(f"token {name} is revoked")


def user_removed(name: str) -> Outcome:
    return Outcome(f"the token of {name} is no longer valid")


def agent_added(answer: AgentAnswer) -> Outcome:
    return Outcome(f"agent {answer.version} for {answer.build} is offered to the first devices")


def agent_stopped(version: str) -> Outcome:
    return Outcome(f"stopped the rollout of agent {version}")


def agent_resumed(version: str) -> Outcome:
    return Outcome(f"resumed the rollout of agent {version}")


def pruned(files: FilesView, *, dry_run: bool = False) -> Outcome:
    return Outcome(f"{'would remove' if dry_run else 'removed'} {plural(files.files, 'file')}, {size(files.bytes)}")

"""Store the verdicts on the labels of devices and leaf aggregators, and the owner's answers to them."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import chain

from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.planner.versions.objections import Acceptances, Objection
from bitfleet.aggregator.planner.waits import LEAF
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder.sums import inputs
from bitfleet.aggregator.scheduler.tasks.view import Part
from bitfleet.aggregator.storage.entries import _ACCEPTED_LABELS, _OBJECTIONS
from bitfleet.aggregator.storage.job_state import stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.classifier.conflicts import Cause
from bitfleet.protocol.classifier.questions import question_of
from bitfleet.protocol.classifier.sides import Standing


def sender_of(device: str, leaf: str) -> str:
    return device or f"{LEAF}{leaf}"


@dataclass(frozen=True)
class History:
    """What earlier checks have found, by sender: for one backbone, and for the top rung's."""

    objections: Mapping[str, Objection]
    of_top: Mapping[str, Objection]
    accepted: Acceptances

    def standing(self, part: Part) -> Standing:
        """Of two devices that disagree and are both learned, neither becomes the newer one by adding a picture."""
        sender = sender_of(part.device, part.leaf)
        if part.checked_at:
            return Standing.HELD_BACK if part.doubt else Standing.LEARNED
        earlier = self.objections.get(sender) or self.of_top.get(sender)
        if earlier is None:
            return Standing.CHANGED
        return Standing.HELD_BACK if earlier.is_held_back else Standing.LEARNED

    def needs_review(self, part: Part) -> bool:
        """Whether a part is left out by a verdict whose reason is unknown, or by one that the owner has overruled."""
        objection = self.objections.get(sender_of(part.device, part.leaf))
        return bool(part.doubt) and (objection is None or self.accepted.covers(objection))

    def accepted_labels(self, part: Part) -> tuple[int, ...]:
        return self.accepted.labels.get(sender_of(part.device, part.leaf), ())


def read_history(session: JobSession, backbone: str) -> History:
    stored = _stored(session)
    own, of_top = ({each.sender: each for each in stored.get(key, ())} for key in (backbone, _top(session)))
    return History(own, of_top, _acceptances(session))


def questions_by_label(session: JobSession) -> dict[int, str]:
    known = classes.known(session)
    return {label: question_of(name) for label, name in known.classes.items()} if known else {}


def store_objections(
    session: JobSession, backbone: str, found: Iterable[Objection], unchecked: Collection[str]
) -> None:
    """Replace a backbone's objections, except those to the `unchecked` senders.

    An acceptance ends with its conflict on the top rung, so that it does not excuse a later mistake.
    """
    stored = _stored(session)
    before = {each.sender: each for each in stored.get(backbone, ())}
    objections = [each for each in before.values() if each.sender in unchecked]
    objections += [replace(each, since=before.get(each.sender, each).since) for each in found]
    if objections == list(before.values()):
        return
    in_use = {backbone, *ladder.backbones(session)}
    kept = {key: each for key, each in {**stored, backbone: objections}.items() if each and key in in_use}
    _OBJECTIONS.put(session, kept)
    if backbone == _top(session):
        _end_acceptances(session, before.keys() - {each.sender for each in objections})


def open_objections(session: JobSession) -> list[Objection]:
    """List one objection for each sender whose sums count. A lower rung's matters only while it holds them back."""
    stored = _stored(session)
    if not stored:
        return []
    top = _top(session)
    accepted = _acceptances(session)
    found = dict[str, Objection]()
    for backbone in sorted(stored, key=lambda key: key != top):
        rows = stored_sums.usable_sums(session, backbone)
        senders = {sender_of(row.device, row.leaf) for row in rows if row.doubt or backbone == top}
        for objection in stored[backbone]:
            earlier = found.get(objection.sender)
            is_graver = earlier is None or objection.is_held_back > earlier.is_held_back
            if is_graver and objection.sender in senders and not accepted.covers(objection):
                found[objection.sender] = objection
    return list(found.values())


def lost_labels(session: JobSession, sender: str) -> dict[str, set[int]]:
    """List the classes that each rung in use lacks, because the sender's labels are held back."""
    in_use = {row.backbone: row for row in versions.released(session).values() if ladder.is_in_use(session, row)}
    same = classes.joined(session)
    lost = dict[str, set[int]]()
    for sums in stored_sums.held_back_sums(session):
        if sender_of(sums.device, sums.leaf) == sender and (model := in_use.get(sums.backbone)):
            own = {same.get(int(label), int(label)) for label in sums.labels}
            lost[model.rung] = own.difference(inputs.recorded_inputs(model).names or own)
    return lost


def accept(session: JobSession, sender: str) -> None:
    """Learn a sender's labels on every rung. This changes the fingerprint of the sums, so they are solved again."""
    before = _acceptances(session)
    labels = set(before.labels.get(sender, ()))
    for objection in chain.from_iterable(_stored(session).values()):
        if objection.sender == sender:
            affects_all = objection.cause is Cause.TEST_PICTURES  # the classes that suffer most may change
            labels.update(questions_by_label(session) if affects_all else objection.labels)
    accepted = {**before.labels, sender: tuple(sorted(labels))}
    _ACCEPTED_LABELS.put(session, Acceptances(before.count + 1, accepted))


def _end_acceptances(session: JobSession, ended: Collection[str]) -> None:
    accepted = _acceptances(session)
    if not accepted.labels.keys().isdisjoint(ended):
        labels = {sender: each for sender, each in accepted.labels.items() if sender not in ended}
        _ACCEPTED_LABELS.put(session, replace(accepted, labels=labels))


def _stored(session: JobSession) -> dict[str, list[Objection]]:
    return _OBJECTIONS.get(session) or {}


def _acceptances(session: JobSession) -> Acceptances:
    return _ACCEPTED_LABELS.get(session) or Acceptances()


def _top(session: JobSession) -> str:
    return versions.current(session).backbone

"""Rounds that solve the classifier from masked feature sums. The aggregator can read only their total.

No sums are stored, so every round involves all devices. `DeviceSums` records only which devices, with which pictures,
went into the newest version. The rows of devices that have dropped out are marked as damaged, so they do not count.
"""

from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from hashlib import sha256
from typing import Final

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.models.backbone import feature_shape
from bitfleet.aggregator.models.classes import hides_classes
from bitfleet.aggregator.rounds.kinds.base import Checked, Tally
from bitfleet.aggregator.rounds.kinds.solve import FeatureTotal, Solve
from bitfleet.aggregator.scheduler.ladder import candidates, collected_sums, wanted_sums
from bitfleet.aggregator.scheduler.tasks import offer_of, tasks_of, terms_of
from bitfleet.aggregator.scheduler.view import Due, FleetView, Part, Rejection, Step
from bitfleet.aggregator.storage import entries, stored_rounds, stored_sums, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import MASKED, Device, DeviceSums, LeafSum, Model, Round, RoundState, Update
from bitfleet.common.number_formats import plural
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.privacy.masked_payloads import MaskedSumsHeader
from bitfleet.protocol.privacy.masks import Lanes, MaskedSum
from bitfleet.protocol.wire.messages import Manifest, Offer


class MaskedTotal(FeatureTotal):
    """The total of all devices. No device's labels can be compared with the others'."""

    def __init__(self, context: JobContext, current: Round) -> None:
        super().__init__(context, current)
        self._headers = dict[str, MaskedSumsHeader]()

    def lanes_in(self, device: str, payload: bytes) -> memoryview:
        self._headers[device], lanes = masked_payloads.read_masked_sums(payload)
        self.parts.append(Part(_state(device, self._headers[device]), 1, device))
        return lanes

    def add_unmasked(self, total: MaskedSum, count: int) -> None:  # noqa: ARG002
        """Raises RemoteProtocolError if the total is impossible: a device or a helper has sent wrong numbers."""
        first = next(iter(self._headers.values()))
        self._unmasked = masked_payloads.sums_from_totals(total.totals(), first.inputs, first.classes)

    @cached_property
    def sums(self) -> FeatureSums:
        with self.context.store.reading() as session:
            return classes.combining(session)(self._unmasked)

    def at_new_site(self, before: float | None) -> None:
        """No device can be left out."""

    def record(self, session: JobSession, current: Round) -> None:
        """Record which devices went into the new version, omitting any that have since been removed."""
        counts = {str(label): self.sums.of_label(label) for label in self.sums.labels}
        fingerprint = collected_sums.fingerprint(session, (part.digest for part in self.parts))
        current.terms = current.terms | {"sums": fingerprint, "pictures": counts}
        stored_sums.invalidate_for_masks(session)
        offers = map(offer_of, tasks_of(session, current.number)[:1])  # they all have the same classes
        is_outdated = any(hides_classes(session, offer.classes) for offer in offers)
        for row in devices.members(session):
            if header := self._headers.get(row.id):
                session.merge(
                    DeviceSums(
                        job=self.context.name,
                        device=row.id,
                        leaf="",
                        is_damaged=False,
                        backbone=header.backbone.hex(),
                        source="" if is_outdated else header.source.hex(),
                        digest=MASKED if is_outdated else _state(row.id, header),
                        pictures=row.info.samples,
                        classes=header.classes,
                        received_at=self.context.fleet.clock(),
                    )
                )


class MaskedSolve(Solve):
    """Often only one device changes between two rounds, so the difference of their totals would reveal its sums."""

    helpers_need = masked_payloads.MASKED_SUMS
    total_reveals = True
    is_patient = False

    def settings(self, job: Job) -> frozenset[str]:
        return super().settings(job) | {"quorum"}

    def due(self, view: FleetView) -> Iterator[Due]:
        """`quorum` applies to the devices behind the newest version: without them, the next would know less."""
        session = view.session
        job = view.context.job
        if isinstance(step := next(super().due(view), None), Step):
            model = step.model
            working = wanted_sums.computing(session, view.context, model)
            invited = [row for row in view.ready if row.id not in working][:MAX_UPDATES]
            in_use = versions.current(session)
            senders = {row.device for row in stored_sums.usable_sums(session, in_use.backbone)}
            members = {row.id for row in devices.members(session)}
            if len(invited) >= max(job.least, job.quorum_of(len(members & senders))):
                yield Step(self.name, model, invited)

    def lanes(self, session: JobSession, job: Job, count: int) -> Lanes:  # noqa: ARG002
        known = classes.known(session)
        assert known is not None, "devices are asked for sums over classes that are known"
        move = entries.NEXT_NETWORK.get(session)
        network = networks.parse(move.architecture) if move and candidates.of_next_network(session) else job.network
        return masked_payloads.lanes_of_sums(feature_shape(network).inputs, len(known.names))

    def why_unable(self, job: Job, device: Device) -> str:
        if masked_payloads.MASKED_SUMS in device.info.codecs:
            return ""
        why = "its agent cannot add up features under masks, which this fleet's classifier needs"
        return super().why_unable(job, device) or why

    def most_bytes(self, job: Job, offer: Offer) -> int:  # noqa: ARG002
        return _lanes(offer).size_bytes

    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:  # noqa: ARG002
        header, _ = masked_payloads.read_masked_sums(data)
        if header.backbone != offer.backbone or header.lanes != _lanes(offer):
            found = f"{header.inputs} features of {header.backbone.hex()[:12]} in {header.classes} classes"
            raise Malformed(f"masked sums over {found}: the offer asked for others")
        return Checked(len(data))

    def keep(self, session: JobSession, context: JobContext, received: Update | LeafSum, data: bytes) -> None:
        """Masked sums are of no use in another round."""

    def offer_again(self, session: JobSession, context: JobContext, device: Device) -> None:
        """An old offer could ask for unmasked sums."""

    def still_counts(self, session: JobSession, job: Job, over: Round) -> bool:  # noqa: ARG002
        return False

    def verdict(self, view: FleetView, current: Round, tally: Tally) -> RoundState | Rejection | None:
        job = view.context.job
        extended = current.state is RoundState.EXTENDED
        enough = tally.ready >= max(job.least, job.quorum_of(tally.offered))
        if tally.is_waiting and not (extended and enough):
            return None
        model = view.session.get_one(Model, current.base_version)
        if enough and (
            wanted_sums.has_changed(view.session, view.context, model) or _brings_changes(view, current, model)
        ):
            return RoundState.MERGING
        if tally.open and not (enough or extended):
            return RoundState.EXTENDED
        sent = f"{plural(tally.ready, 'device')} sent sums over pictures"
        return Rejection(f"{sent}, all as before" if enough else f"{sent}, which are too few to hide each device")

    def new_sum(self, context: JobContext, current: Round) -> MaskedTotal:
        return MaskedTotal(context, current)

    def pause_s(self, job: Job, *, was_harmful: bool) -> float:  # noqa: ARG002
        """The next round needs all devices again."""
        return job.extension_s


MASKED_SOLVE: Final = MaskedSolve()


def _lanes(offer: Offer) -> Lanes:
    return masked_payloads.lanes_of_sums(feature_shape(networks.parse(offer.architecture)).inputs, len(offer.classes))


def _brings_changes(view: FleetView, current: Round, model: Model) -> bool:
    """Whether any of the received sums cover different pictures from those in the newest version."""
    known = {row.digest for row in stored_sums.usable_sums(view.session, model.backbone)}
    arrived = stored_tasks.accepted_digests(view.session, current.number)
    return any(
        _state(device, masked_payloads.read_masked_sums(view.context.fleet.blobs.get(digest))[0]) not in known
        for device, digest in arrived.items()
    )


def _state(device: str, header: MaskedSumsHeader) -> str:
    """Hash the state of a device's pictures and the number of classes in its sums."""
    return MASKED + sha256(f"{device} {header.source.hex()} {header.classes}".encode()).hexdigest()


def pictures(session: JobSession) -> Counter[int]:
    """Count the pictures of each class behind the newest version."""
    newest = stored_rounds.last_solved(session)
    counts = terms_of(newest).pictures if newest else {}
    return Counter({int(label): count for label, count in counts.items()})

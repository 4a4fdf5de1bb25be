"""Check a round's updates, add them up as the job says, and apply the result to the model.

Nothing here knows where updates are kept. The aggregator reads them from its files, and a simulation adds them up in
its workers. Sums are exact, so they may be made in parts, in any order.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.privacy import Noise
from bitfleet.aggregator.merge import MergeError, PartialSum, check_headroom
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.partial_sum import VoteSum
from bitfleet.aggregator.merge.robust import Entry, Fetch, merge_robustly
from bitfleet.aggregator.merge.rules import Merging, whole_norm
from bitfleet.aggregator.merge.serialization import from_bytes, to_bytes, votes_from_bytes, votes_to_bytes
from bitfleet.aggregator.planner.bits import choice
from bitfleet.aggregator.planner.bits.policy import Reach
from bitfleet.aggregator.scheduler import tasks
from bitfleet.common.number_formats import plural
from bitfleet.protocol.codec.payload import CodedPayload, Content, Header, read
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import Refusal, RemoteProtocolError
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.initial import derive_profile
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.privacy import votes


def checked_norm(job: Job, update: CodedPayload, samples: int) -> float:
    """Return an update's norm. Raises RemoteProtocolError if the update is too large to be merged."""
    norm = whole_norm(update)
    if not norm <= job.norm_limit:
        raise RemoteProtocolError(f"norm of the update is {norm:g}: expected at most {job.norm_limit:g}", Refusal.NORM)
    try:
        check_headroom(update, samples)
    except MergeError as error:
        raise RemoteProtocolError(str(error), Refusal.NORM) from error
    return norm


class WeightChanges:
    """Updates of a network's weights or profiles, merged by the job's rule. Methods raise MergeError.

    The mean needs each update only while it is added. A robust rule reads them later, since it needs all at once, and
    buffers them in `folder`. If `reach` is given, it gets the value ranges of the updates.

    Attributes:
        is_summable: whether `to_bytes` and `merge` can be used.
        classifier_only: the names of the updates that have only the classifier.
        sparse: those of the updates that leave out most values.
        distances: by name, each update's distance from the others, after a robust merge.
    """

    def __init__(self, job: Job, architecture: str, folder: Path, reach: Reach | None = None) -> None:
        self._rule = Merging.parse(job.merge)
        self._folder = folder
        self._reach = reach
        self._total = PartialSum(architecture, vote=job.vote)
        self._entries = list[Entry]()
        self._fetchers = dict[str, Fetch]()
        self.is_summable = self._rule.is_plain
        self.classifier_only = set[str]()
        self.sparse = set[str]()
        self.distances = dict[str, float]()

    def add(self, entry: Entry, fetch: Fetch) -> None:
        if not self.is_summable:
            self._entries.append(entry)
            self._fetchers[entry.digest] = fetch
            return
        update = read(fetch(entry.digest))
        self._total.add(update, entry.samples)
        self._measure(update)
        if Recipe.parse(update.header.recipe).quantizer == choice.QUANTIZER:
            self.sparse.add(entry.name)
        if update.header.content is Content.HEAD:
            self.classifier_only.add(entry.name)

    def merge(self, data: bytes) -> None:
        """Add what another sum's `to_bytes` returned."""
        self._total.merge(from_bytes(data))

    def to_bytes(self) -> bytes:
        return to_bytes(self._total)

    def applied_to(self, base: GlobalModel) -> GlobalModel:
        """Return the changed model, once. Raises OSError if the disk is full; nothing is left on it."""
        if self.is_summable:
            model = self._total.finish(base)
            self._total = PartialSum(base.architecture)  # it is twice the model's size, and no longer needed
            return model
        result = merge_robustly(base, self._rule, self._entries, self._fetch, self._folder, self._measure)
        self.classifier_only = set(result.alone)
        self.distances = dict(result.distances)
        return result.model

    def _fetch(self, digest: str) -> bytes:
        return self._fetchers[digest](digest)

    def _measure(self, update: CodedPayload) -> None:
        if self._reach is not None and update.header.content is not Content.HEAD:
            self._reach.add(update)


class VoteCounts:
    """The votes of a private round, with the methods of `WeightChanges`."""

    is_summable = True

    def __init__(self, job: Job, noise: Noise) -> None:
        self._job = job
        self._noise = noise
        content = Content.HEAD_VOTES if job.trains_classifier_alone else Content.VOTES
        self.counts = VoteSum(Header(job.architecture, votes.RECIPE, str(FP32), content, pictures=0).layout)

    def add(self, entry: Entry, fetch: Fetch) -> None:
        self.counts.add(votes.read(fetch(entry.digest))[1])

    def merge(self, data: bytes) -> None:
        self.counts.merge(votes_from_bytes(data, self.counts.layout))

    def to_bytes(self) -> bytes:
        return votes_to_bytes(self.counts)

    def applied_to(self, base: GlobalModel) -> GlobalModel:
        """Fewer votes than planned would weaken privacy, so they are not merged."""
        if self.counts.devices < self._noise.least:
            raise MergeError(f"{plural(self.counts.devices, 'vote')}: expected at least {self._noise.least}")
        model = replace(base, shared=base.shared | self.counts.moved(base.shared, self._noise.step))
        return tasks.with_covering_steps(model) if self._job.trains_classifier_alone else model


def with_derived_profiles(model: GlobalModel, precisions: Sequence[Precision]) -> GlobalModel:
    """Votes change no profiles. Derive the weight steps from the weights as they are now, and keep the rest."""
    profiles = {
        str(precision): derive_profile(model.network, precision, model.shared, model.profiles.get(str(precision)))
        for precision in precisions
    }
    return replace(model, profiles=profiles)


STOSIGN_REACH: Final = 4.0
"""The ratio of a `stosign` step to the root mean square of the tensor's last change."""


def announced_steps(before: GlobalModel, after: GlobalModel) -> tuple[float, ...]:
    """Return a `stosign` step for each weight tensor in wire order, or nothing if any step would be 0.

    With shared steps, all updates of a round add up as integers. A step should cover most changes of a tensor and no
    more, because the variance of a bit is s² − v² (`protocol.codec.sign`). It is estimated from the last round's change
    times `STOSIGN_REACH`, since individual devices move further than their mean.
    """
    names = [spec.name for spec in after.network.tensors(FP32) if spec.role is Role.WEIGHT]
    moved = (np.square(after.shared[name] - before.shared[name], dtype=np.float64).mean() for name in names)
    steps = tuple(float(np.float32(STOSIGN_REACH * np.sqrt(square))) for square in moved)
    return steps if all(steps) else ()

"""The test pictures that count, labelled as a device would label them: by every name that a class has had."""

from dataclasses import dataclass, field
from hashlib import sha256

import numpy as np
import numpy.typing as npt

from bitfleet.aggregator.context import HoldOut, JobContext
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.models.classes.growing import GrowingList
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.classifier.test_labels import select_labelled


@dataclass(frozen=True)
class LabelledPictures:
    """The pictures of `hold_out` at `positions_K`. Two of these are equal if they have the same pictures and labels."""

    key: str
    hold_out: HoldOut = field(compare=False)
    positions_K: npt.NDArray[np.intp] = field(compare=False)
    labels_K: npt.NDArray[np.int64] = field(compare=False)


def labels_by_name(session: JobSession) -> dict[str, int] | None:
    """Map every name of a growing list to the position of its class. A fixed list has no other names."""
    known = classes.known(session)
    return dict(zip(known.names, known.same, strict=True)) if isinstance(known, GrowingList) else None


def labelled_pictures(session: JobSession, context: JobContext) -> LabelledPictures | None:
    """Return the test pictures that belong to the job's classes, if there are any."""
    hold_out = context.hold_out
    if hold_out is None:
        return None
    names = classes.for_models(session)
    if hold_out.names_N is not None and names:
        positions_K, labels_K = select_labelled(hold_out.names_N, names, labels_by_name(session))
    else:
        labels_K = np.empty(0, np.int64) if hold_out.labels_N is None else hold_out.labels_N
        positions_K = np.arange(len(labels_K))
    if not len(positions_K):
        return None
    counting = b"unknown is wrong"  # so that no version is compared with one that an earlier release has tested
    key = sha256(counting + hold_out.fingerprint.encode() + positions_K.tobytes() + labels_K.tobytes()).hexdigest()
    return LabelledPictures(key, hold_out, positions_K, labels_K)

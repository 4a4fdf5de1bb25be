"""What a model file knows, found without asking the aggregator.

Feature sums add up exactly. The total that a classifier was solved from therefore tells which uploads it contains, and
the history knows the pictures of each upload.
"""

import json
from collections import ChainMap, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import sha256
from itertools import combinations, product
from typing import NamedTuple

import numpy as np
import pytest
from histories.pictures import Picture, batch_of
from histories.shortcuts import Memo

from bitfleet.aggregator.rounds.kinds import solve
from bitfleet.edge.inference.session import INPUT_NAME, OUTPUT_NAME, session_of
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import feature_sums, held_out
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.held_out_patch import on_grid
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.wire.messages import ModelOffer, Offer

Labelled = dict[Picture, tuple[int, int]]
"""Each picture's label and flips."""
_Uploads = dict[str, dict[int, Labelled]]
"""By device and checksum."""


class _Total(NamedTuple):
    checksum: int
    labels: frozenset[int]
    pictures: int


_TOTALS = dict[bytes, _Total]()
"""What held-out classifiers were solved from, by their digest."""
_ANSWERS = Memo()


def _checksum(sums: FeatureSums) -> int:
    """Return a number that adds up as the sums do, whatever the labels."""
    return int((sums.products_II.astype(np.int64) * np.arange(1, sums.inputs + 1) ** 2).sum())


@contextmanager
def watching_the_solver() -> Iterator[None]:
    def watched(classifiers: held_out.HeldOut, sums: FeatureSums, *arguments) -> held_out.HeldOut:
        rounded = on_grid(classifiers, sums, *arguments)
        digest = sha256(held_out.encode(rounded)).digest()
        _TOTALS[digest] = _Total(_checksum(sums), frozenset(sums.labels), sums.count)
        return rounded

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(solve, "on_grid", watched)
        yield


@dataclass(frozen=True, eq=False)
class ModelFile:
    """An ONNX file that a device was offered, and the pictures that its classifier was solved from."""

    offer: ModelOffer
    data: bytes = field(repr=False)
    pictures: frozenset[Picture] = field(repr=False)
    flips: frozenset[tuple[int, int]] = frozenset()
    """The pairs of a label and its flips."""

    def __deepcopy__(self, _: object) -> "ModelFile":
        return self

    def __str__(self) -> str:
        return f"version {self.offer.version} at {self.rung}"

    @cached_property
    def _facts(self) -> dict[str, str]:
        return facts_of(self.data)

    @property
    def rung(self) -> str:
        return self.offer.precision

    @property
    def backbone(self) -> str:
        return self._facts["backbone"]

    @property
    def is_trained(self) -> bool:
        return "trained" in self._facts

    @property
    def outputs(self) -> list[str]:
        return json.loads(self._facts.get("class_names", "[]"))

    @property
    def names(self) -> set[str]:
        return set(self.outputs) - {""}

    def answers(self) -> dict[Picture, str]:
        """Run the file on its own pictures."""
        return _ANSWERS.get(self.offer.digest, self._run)

    def _run(self) -> dict[Picture, str]:
        pictures = sorted(self.pictures)
        pixels = networks.parse(self._facts["architecture"]).input_shape[-1]
        (logits_NC,) = session_of(self.data).run([OUTPUT_NAME], {INPUT_NAME: batch_of(pictures, pixels)})
        names = dict(enumerate(self.outputs))
        return {picture: names.get(at, "") for picture, at in zip(pictures, logits_NC.argmax(axis=1), strict=True)}


def facts_of(data: bytes) -> dict[str, str]:
    return {name.removeprefix("bitfleet."): value for name, value in onnx_file.metadata(data).items()}


class _TrainingRound(NamedTuple):
    number: int
    learning_rate: float
    devices: set[str]


class Provenance:
    """Everything that devices have sent: their sums for each backbone, and their part in each training.

    Attributes:
        trainers: for each trained backbone, devices that have certainly trained it.
    """

    def __init__(self) -> None:
        self._sums = defaultdict[str, dict[str, _Uploads]](dict)
        """By backbone and job. Two jobs may have the same sums under different labels."""
        self._rounds = defaultdict[tuple[str, str, int], list[_TrainingRound]](list)
        self.trainers = dict[str, set[str]]()

    def note_sums(self, device: str, offer: Offer, payload: bytes, pictures: frozenset[Picture]) -> None:
        sums = feature_sums.read(payload)[1]
        flips = dict(enumerate(offer.turns)) if sums.turned else {}
        labels = {picture: offer.classes.index(picture.kind) for picture in pictures if picture.kind in offer.classes}
        summed = {picture: (label, flips.get(label, 0)) for picture, label in labels.items()}
        assert len(summed) == sums.count
        uploads = self._sums[offer.backbone.hex()].setdefault(offer.job, {})
        uploads.setdefault(device, {0: {}})[_checksum(sums)] = summed
        if plain := feature_sums.plain_in(payload):
            self.note_sums(device, offer, plain, pictures)

    def note_training_offer(self, offer: Offer) -> None:
        rounds = self._rounds[_line_of(offer.job, offer.precision, offer.architecture)]
        if not rounds or rounds[-1].number < offer.round:
            rounds.append(_TrainingRound(offer.round, offer.learning_rate, set()))

    def note_trained(self, device: str, offer: Offer) -> bool:
        """Return whether the update is in time. One that arrives after its round may not be merged."""
        rounds = self._rounds[_line_of(offer.job, offer.precision, offer.architecture)]
        is_in_time = bool(rounds) and rounds[-1].number == offer.round
        if is_in_time:
            rounds[-1].devices.add(device)
        return is_in_time

    def note_backbone(self, job: str, data: bytes) -> bool:
        """Note the backbone of a file that computes features. Return whether it is the result of a new training."""
        facts = facts_of(data)
        if "trained" not in facts or facts["backbone"] in self.trainers:
            return False
        rounds = self._rounds.pop(_line_of(job, facts["precision"], facts["architecture"]), [])
        self.trainers[facts["backbone"]] = _of_last_training(rounds)
        return True

    def file_of(self, offer: ModelOffer, data: bytes) -> ModelFile:
        if not offer.held_out:
            return ModelFile(offer, data, frozenset())
        total = _TOTALS[offer.held_out]
        for uploads in self._sums[facts_of(data)["backbone"]].values():
            for summed in _adding_up_to(total, list(uploads.values())):
                if (pictures := _learned(summed, total)) is not None:
                    return ModelFile(offer, data, pictures, frozenset(summed[picture] for picture in pictures))
        raise AssertionError(f"version {offer.version} was not solved from one upload of each device for its backbone")


def _adding_up_to(total: _Total, uploads: Sequence[dict[int, Labelled]]) -> Iterator[Labelled]:
    """Yield the pictures of each choice of one upload per device that has the total's checksum."""
    half = len(uploads) // 2
    second_halves = _totals(uploads[half:])
    for checksum, first in _totals(uploads[:half]).items():
        second = second_halves.get(total.checksum - checksum)
        if second is not None:
            yield dict(ChainMap(*first, *second))


def _learned(summed: Labelled, total: _Total) -> frozenset[Picture] | None:
    """Leave out the pictures of removed classes. Other labels that the total lacks were merged into its own."""
    absent = sorted({label for label, _ in summed.values()} - total.labels)
    for count in range(len(absent) + 1):
        for removed in combinations(absent, count):
            pictures = frozenset(picture for picture, (label, _) in summed.items() if label not in removed)
            if len(pictures) == total.pictures:
                return pictures
    return None


def _totals(uploads: Sequence[dict[int, Labelled]]) -> dict[int, list[Labelled]]:
    """Add up each choice of one upload per device."""
    choices = product(*(of_device.items() for of_device in uploads))
    return {sum(checksum for checksum, _ in choice): [pictures for _, pictures in choice] for choice in choices}


def _line_of(job: str, precision: str, architecture: str) -> tuple[str, str, int]:
    return job, precision, networks.parse(architecture).input_shape[-1]


def _of_last_training(rounds: Sequence[_TrainingRound]) -> set[str]:
    """The learning rate falls within a training, so the rounds before a rise may belong to one that was dropped."""
    devices = set[str]()
    later_rate = 0.0
    for each in reversed(rounds):
        if each.learning_rate <= later_rate:
            break
        devices |= each.devices
        later_rate = each.learning_rate
    return devices

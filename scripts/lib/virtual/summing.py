"""A virtual device of a default fleet: it has a budget, sends feature sums and scores, trains, and rates models."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache
from hashlib import sha256
from typing import Final

import numpy as np

from bitfleet.edge.agent.birth import abilities
from bitfleet.edge.training.process import TRAINABLE
from bitfleet.protocol.classifier import feature_sums, flips, held_out, model_labelled
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.classifier.held_out import Score, encode_score
from bitfleet.protocol.costs.picture_price import BOOKED
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.messages import Birth, HeldBack, Message, ModelOffer, Offer, Stage, StageResult, Telemetry
from bitfleet.protocol.wire.tasks import ENDS_EARLY, KEEPS_BUDGET, REMEMBERS_FOLDS
from bitfleet.protocol.wire.testing import Answers
from virtual.agent import Outgoing, VirtualAgent, update_for
from virtual.board import KERNELS, PICTURES_PER_DAY, PROCESSOR, READING_MJ, Board

CLASSES: Final = tuple(f"class {letter}" for letter in "abcdefghij")
INPUTS: Final = 1024
PICTURES: Final = 100
RIGHT_WITHOUT_BITS: Final = 78
PRICE_RISE: Final = 1.05
KINDS: Final = 20
"""Devices share this many sets of pictures, because 10,000 different sums would take an hour to make."""
_GROUPING: Final = held_out.Grouping(HeldBack.DAYS.value, 10, held_out.class_bits(range(len(CLASSES))))
_ANSWERS: Final = tuple(
    Answers(at, (at + off) % len(CLASSES), count) for at in range(len(CLASSES)) for off, count in ((0, 9), (1, 1))
)
_STAGES: Final = tuple(
    StageResult(stage.value, right, PICTURES, 10, len(CLASSES))
    for stage, right in ((Stage.ALONE, 70), (Stage.FLEET, 90))
)


def source_of(kind: int) -> bytes:
    return sha256(b"%d" % kind).digest()


@cache
def sums_of(kind: int, backbone: bytes) -> bytes:
    """Encode the sums of a set of pictures. Their features scatter like those of photographs."""
    centres_KI = np.random.default_rng(0).uniform(50, 90, (len(CLASSES), INPUTS))
    rng = np.random.default_rng(kind + 1)
    labels_N = np.arange(PICTURES) % len(CLASSES)
    codes_NI = rng.normal(centres_KI[labels_N], 20).clip(0, 255).astype(np.uint8)
    sums = FeatureSums.of(codes_NI, labels_N, rng.integers(0, FOLDS, PICTURES))
    return feature_sums.encode(sums, backbone, source_of(kind))


def _score_at(rung: str) -> Score:
    """Only bits count, because a task names no input size."""
    right = RIGHT_WITHOUT_BITS + parse_rung(rung).weight_bits
    return Score(pictures=PICTURES, right=right, held_back=PICTURES // 4, merit=right / 4)


@lru_cache(maxsize=2)
def _shared_update(offer: Offer) -> bytes:
    """The devices of a crowd send the same update, because it takes a second to make."""
    return update_for(offer, PICTURES)


@dataclass
class SummingAgent(VirtualAgent):
    """While it `holds`, it keeps an offered model in `offered`, so that the cost of installing can be told apart."""

    holds: bool = False
    offered: ModelOffer | None = None
    model: ModelOffer | None = None
    kind: int = field(init=False)
    board: Board = field(init=False)
    _rated: bytes = b""

    def __post_init__(self) -> None:
        self.kind = self.index % KINDS
        self.board = Board(self.index)

    @property
    def samples(self) -> int:
        return PICTURES

    def on_opened(self, message: Message, now_s: float) -> Iterator[Outgoing]:
        if not isinstance(message, ModelOffer):
            yield from super().on_opened(message, now_s)
        elif self.holds and message.digest != self.model_digest:
            self.offered = message
        else:
            yield from self.install(message)

    def relabel(self) -> Iterator[Outgoing]:
        self.kind += KINDS
        yield self._retained("birth", self.birth())

    def reprice(self) -> Iterator[Outgoing]:
        self.board.slowness *= PRICE_RISE
        yield self._retained("birth", self.birth())

    def install(self, offer: ModelOffer) -> Iterator[Outgoing]:
        """Announce a new model, and then its evaluation. Of the model that it has, only the terms can change."""
        before = self.birth()
        self.offered = None
        self.model = offer
        if offer.digest != self.model_digest:
            self.model_digest = offer.digest
            self.board.run(offer.precision)
            self._rated = b""
            yield self._retained("birth", self.birth())
            yield self.report()
        self._rated = offer.held_out
        if (after := self.birth()) != before:
            yield self._retained("birth", after)

    def payload_for(self, offer: Offer) -> bytes:
        if offer.held_out:
            score = _score_at(offer.precision)
            return encode_score(score) + (held_out.encode_grouping(_GROUPING) if offer.folds else b"")
        if offer.features:
            return sums_of(self.kind, offer.backbone)
        return _shared_update(replace(offer, task="0" * len(offer.task), nonce=bytes(len(offer.nonce)), seed=0))

    def telemetry(self) -> Telemetry:
        board = self.board
        board.book()
        model = self.model
        budget = (model and model.budget) or str(board.own_budget_j)
        telemetry = replace(super().telemetry(), account=board.account, budget_use=board.use_of(budget))
        if model is None:
            return telemetry
        return replace(telemetry, model_version=model.version, latency_p50_ms=board.cost(board.rung).latency_ms)

    def birth(self) -> Birth:
        model = self.model
        birth = replace(
            super().birth(),
            processor=PROCESSOR,
            kernels=KERNELS,
            memory_bytes=4 << 30,
            codecs=_codecs(),
            precisions=TRAINABLE,
            trains_classifier=True,
            classes=CLASSES,
            class_source="folders",
            source=source_of(self.kind),
            budget=str(self.board.own_budget_j),
            budget_j_per_day=self.board.own_budget_j,
            inferences_per_day=PICTURES_PER_DAY,
            costs=self.board.costs(),
            frame_mj=READING_MJ,
        )
        if model is None:
            return birth
        birth = replace(birth, offered_budget=model.budget, offered_training_budget=model.training_budget)
        if not self._rated:
            return birth
        score = _score_at(model.precision)
        birth = replace(birth, score=encode_score(score), validation_accuracy=score.right / score.pictures)
        return replace(
            birth, stages=_STAGES, rated=self._rated, answers=_ANSWERS, held_back=HeldBack.DAYS, groups=_GROUPING.groups
        )


@cache
def _codecs() -> tuple[str, ...]:
    """What a real agent lists, apart from work that needs real pictures."""
    unable = flips.CAPABILITY, model_labelled.CAPABILITY
    able = (each for each in abilities()["codecs"] if each not in unable)
    return *able, KEEPS_BUDGET, ENDS_EARLY, REMEMBERS_FOLDS, BOOKED

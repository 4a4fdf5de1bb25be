"""What a fleet needs to know about a pretrained network. Each network states it in the file of its table."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from bitfleet.protocol.networks.spec import Family


@dataclass(frozen=True, slots=True)
class Source:
    """Weights on huggingface.co.

    Attributes:
        repository: `OWNER/NAME`.
        commit: the revision that is downloaded.
        sha256: the digest of `model.safetensors`.
        licence: as its authors state it.
        config: the relevant part of `config.json`, so that a machine without internet needs only the weights.
        megabytes: the size of the download; 0 if it is not known.
    """

    repository: str
    commit: str
    sha256: str
    licence: str
    config: Mapping[str, Any]
    megabytes: int = 0


@dataclass(frozen=True, slots=True)
class Likeness:
    """The distances between features, as 1 − cosine, up to which a camera takes two pictures to show the same."""

    at_eight_bits: float
    with_narrow_activations: float


Times = Mapping[tuple[int, int], float]
"""Times relative to W8A8, by (weight bits, activation bits). Other widths are rounded up."""


@dataclass(frozen=True, slots=True)
class InferenceCost:
    """What `protocol.costs.cost_model` predicts a network's time from. docs/development/kernels.md derives the figures.

    Attributes:
        per_multiply_add: by `Board.core`, the time of a multiply-add at W8A8 in ONNX Runtime's kernels, relative to
            `Board.multiply_adds_per_s`.
        speed_ups: by kernel set, how many times as fast as ONNX Runtime's our kernels are at W8A8.
        floats: by kernel set, the time of fp32 relative to W8A8 in ONNX Runtime's kernels.
        times: by kernel set, the precisions that are faster than W8A8.
        per_weight: the fixed cost of an inference, in multiply-adds for each weight.
        narrow_per_weight: by kernel set, the precisions whose fixed cost is lower, since they read fewer bytes.

    In the first four, the key "" stands for all that are not listed.
    """

    per_multiply_add: Mapping[str, float]
    speed_ups: Mapping[str, float]
    floats: Mapping[str, float]
    times: Mapping[str, Times]
    per_weight: float = 0.0
    narrow_per_weight: Mapping[str, Times] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TrainingCost:
    """What fine-tuning a network takes in the engine, as `scripts/bench/training` measures it on x86.

    Attributes:
        per_multiply_add: the time of a step at the top rung per multiply-add, relative to the default network's.
        fixed_share: the part of that step which does not depend on the size of the pictures.
        inferences: training on a picture takes about the energy of this many inferences, at the top rung.
        centres_share: the time of a step that trains only the centres of filters, relative to one for all weights.
    """

    per_multiply_add: float
    fixed_share: float
    inferences: float
    centres_share: float = 1.0


@dataclass(frozen=True, slots=True, eq=False)
class PretrainedNetwork:
    """A network that a job can start from.

    Attributes:
        name: what users type.
        title: its name in sentences.
        family: its table, cut early and with a layout.
        whole_families: tables of the uncut network, which can be converted to `family`.
        sources: its known weights, the default first.
        imported: the spec of the default weights after import.
        pixels: the input width of its top rung.
        ladder: the default rungs, as precisions with their input widths, the most accurate first.
        likeness: the camera's thresholds.
        inference_cost: its speed on each board.
        training_cost: its speed in fine-tuning; None if it is frozen.
        noise_share: the least limit for `unknown`, as a share of noise's residual (`protocol.classifier.regions`).
            Most views of another fixed camera are within it, and most unrelated photographs are not.
        earlier_ladder: that of earlier releases, if it differs. A fleet that has stored it gets `ladder`.
    """

    name: str
    title: str
    family: Family
    whole_families: tuple[Family, ...]
    sources: tuple[Source, ...]
    imported: str
    pixels: int
    ladder: tuple[tuple[str, int], ...]
    likeness: Likeness
    inference_cost: InferenceCost
    training_cost: TrainingCost | None
    noise_share: float = 0.55
    earlier_ladder: tuple[tuple[str, int], ...] = ()

    @property
    def is_frozen(self) -> bool:
        return self.training_cost is None

    @property
    def source(self) -> Source:
        return self.sources[0]

    @property
    def rungs(self) -> dict[str, int]:
        """The names of the default rungs, with their input widths."""
        return {name if pixels == self.pixels else f"{name}@{pixels}": pixels for name, pixels in self.ladder}

    def has_spec(self, spec: str) -> bool:
        """Whether a spec names this network, cut or whole."""
        return spec.partition(":")[0] in {each.name for each in (self.family, *self.whole_families)}

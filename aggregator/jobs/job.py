"""A job's settings: what the fleet trains, and how. They are validated once and never change at run time."""

from collections.abc import Callable, Collection, Iterable, Sequence
from math import ceil
from typing import Annotated, Final, Literal

from pydantic import Field

from bitfleet.aggregator.jobs.checked import (
    CLASSIFIER,
    ClassThresholds,
    Numbers,
    Precisions,
    PrivateTable,
    Texts,
    checked,
)
from bitfleet.aggregator.jobs.defaults import NEW_FLEET
from bitfleet.aggregator.jobs.pretrained.layout import has_layout
from bitfleet.aggregator.jobs.strategies import FromScratch, Masked, Pretrained, Private, Strategy
from bitfleet.aggregator.merge import MAX_UPDATES, optimizers
from bitfleet.aggregator.merge.rules import MEAN, NO_STRIKES, Merging, Strikes
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.planner.bits.rates import BY_STEPS, FIXED, policy
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.planner.rungs.choice import POLICIES
from bitfleet.common.hours import Hours
from bitfleet.export.arithmetic import require_supported
from bitfleet.export.errors import ExportError
from bitfleet.protocol import networks, plugins
from bitfleet.protocol.classifier.class_names import class_list_error
from bitfleet.protocol.classifier.feature_sums import MAX_INPUTS
from bitfleet.protocol.codec.base import FALLBACK_RECIPE
from bitfleet.protocol.codec.recipe import DEFAULT_RECIPE, Recipe
from bitfleet.protocol.costs.traffic import CELL, USUAL_KM, Link, link_of
from bitfleet.protocol.model.architecture import Architecture, Norm
from bitfleet.protocol.model.method import DEFAULT_METHOD, Method
from bitfleet.protocol.model.precision import FP32, MAX_PROFILES, Precision
from bitfleet.protocol.model.rungs import Resized, network_of, network_title
from bitfleet.protocol.plugins import Kind
from bitfleet.protocol.privacy import votes
from bitfleet.protocol.wire.messages import MAX_HELPERS, MAX_RUNGS

DEFAULT_PRECISIONS: Final = (Precision(8, 8), Precision(4, 8), Precision(2, 8), Precision(1, 8))
NORM_LIMIT: Final = 1e4
"""Far above the norm of any honest update, and far below what would overflow the sums of a merge."""
HOLD_OUT: Final = "holdout"
DEVICES: Final = "devices"
"""Values of `gate`: how a new version is evaluated."""
DECAY: Final = "decay"
SETTLE: Final = "settle"
"""Values of `learning_rate_schedule`: multiply by `learning_rate_decay` each round, or follow `merge.optimizers`."""
TRAINED: Final = "trained"
SOLVED: Final = "solved"
"""Values of `classifier`."""
AUTO: Final = "auto"
"""The value of `turns` with which the fleet decides."""
SAME_FOR_ALL: Final = frozenset({"fp32", "half"})
"""Downlinks that deliver the same weights at every precision."""
LEAST_MASKED: Final = 2
"""The minimum number of devices in a masked sum, for feature sums as for votes."""
EXPORTABLE: Final = frozenset({"fp32", "qat", "oqfl", "mqat"})
"""Methods that train the same arithmetic as the exported files use. `fbq` and `apqn` are for simulations only."""


Seconds = Annotated[float, Field(gt=0, le=1e9, description="above 0 seconds, at most 1e9")]
Limit = Annotated[float, Field(ge=0, le=1e15, description="0 (none) to 1e15")]


@checked("job ", ValueError)
class Job:
    """A training job. docs/reference/settings.md explains each setting.

    Raises:
        ValueError: a value is out of bounds, or conflicts with another; the message names it.
        RemoteProtocolError: the architecture or a recipe does not exist.
    """

    architecture: str
    rounds: Annotated[int, Field(ge=0, lt=1 << 31, description="0 (forever) or more")] = 0
    recipe: str = DEFAULT_RECIPE
    method: str = DEFAULT_METHOD
    downlink: str = "fp32"
    precisions: Precisions = DEFAULT_PRECISIONS
    epochs: Annotated[int, Field(ge=1, le=1000)] = 1
    batch: Annotated[int, Field(ge=1, le=4096)] = 32
    learning_rate: Annotated[float, Field(gt=0, le=10)] = 0.1
    learning_rate_decay: Annotated[float, Field(gt=0, le=1)] = 1.0
    min_devices: Annotated[int, Field(ge=1)] = 1
    quorum: Annotated[float, Field(gt=0, le=1)] = 0.5
    deadline_s: Seconds = 3600.0
    extension_s: Seconds = 600.0
    calibrate_first: bool = True
    calibrate_last: bool = False
    seed: Annotated[int, Field(ge=0, lt=1 << 63, description="0 to 2^63 - 1")] = 0
    norm_limit: Annotated[float, Field(gt=0, le=1e30, description="above 0, at most 1e30")] = NORM_LIMIT
    vote: bool = False
    allocate: str = "program"
    recipes: Texts = ()
    epoch_choices: Numbers = ()
    rounds_per_day: Limit = 0.0
    fleet_j_per_day: Limit = 0.0
    fleet_uplink_bytes: Annotated[int, Field(ge=0, le=10**15, description="0 (none) to 1e15")] = 0
    min_per_precision: Annotated[int, Field(ge=0)] = 0
    rates: str = FIXED
    distance_km: Annotated[float, Field(gt=0, le=1e3, description="above 0, at most 1000 km")] = USUAL_KM
    medium: Annotated[Literal["cell", "wifi", "lte", "ethernet"], Field(description="cell, wifi, lte or ethernet")] = (
        CELL
    )
    per_round: Annotated[int, Field(ge=0, le=MAX_UPDATES, description=f"0 (all) to {MAX_UPDATES}")] = 0
    deadline_factor: Annotated[float, Field(ge=0, le=1e3, description="0 (none) to 1000")] = 0.0
    optimizer: str = optimizers.FEDAVG
    gate: Annotated[Literal["holdout", "devices"], Field(description="holdout or devices")] = HOLD_OUT
    gate_points: Annotated[float, Field(ge=0, le=100, description="0 (none) to 100")] = 0.0
    max_staleness: Annotated[int, Field(ge=0, le=1000, description="0 (no late updates) to 1000")] = 0
    buffer: Annotated[int, Field(ge=0, le=MAX_UPDATES, description=f"0 (none) to {MAX_UPDATES}")] = 0
    groups: Texts = ()
    export_every: Annotated[int, Field(ge=1, le=1000, description="1 (each version) to 1000")] = 1
    """Devices that train only the classifier can take part only in rounds that start from an exported version."""
    merge: str = MEAN
    quarantine: str = NO_STRIKES
    quarantine_rest_s: Annotated[float, Field(ge=0, le=1e9, description="0 to 1e9 seconds")] = 0.0
    learning_rate_schedule: Annotated[Literal["decay", "settle"], Field(description="decay or settle")] = DECAY
    calibrate_every: Annotated[int, Field(ge=0, le=1000, description="0 (never) to 1000")] = 0
    """An update's moments describe one device's model, not the merged one.

    At two bits, that mismatch costs up to 25 points of accuracy in some rounds and little in others.
    """
    gather_s: Annotated[float, Field(ge=0, le=1e6, description="0 to 1e6 seconds")] = 0.0
    classes: Texts = ()
    private: PrivateTable = None
    helpers: Texts = ()
    classifier: Annotated[Literal["trained", "solved"], Field(description="trained or solved")] = TRAINED
    training_share: Annotated[float, Field(ge=0, le=1, description="0 (never) to 1 (always)")] = 0.1
    """The fraction of time that devices spend training the backbone of a solved classifier."""
    hours: str = ""
    training_passes: Annotated[int, Field(ge=1, le=10**9, description="1 to 1e9")] = 2880
    """How many pictures the whole fleet trains on to improve one rung, counting repeats."""
    passes_per_picture: Annotated[float, Field(ge=0, le=1000, description="0 (a fixed length) to 1000")] = 0.0
    """If this asks for more than `training_passes`, a training takes that long. With 0, there is no second run."""
    unlabelled_pictures: Annotated[int, Field(ge=0, le=10_000, description="0 (none) to 10000")] = 0
    """How many unlabelled pictures of a device the top rung labels for the lower rungs."""
    turns: Annotated[
        Literal["auto", "none", "horizontal", "vertical", "both", "all"],
        Field(description="auto, none, horizontal, vertical, both or all"),
    ] = AUTO
    required_gain: Annotated[float, Field(ge=-1, le=5, description="-1 (only no clear loss) to 5")] = -1.0
    """The standard errors that fine-tuning must gain on a small fleet's validation pictures, with 8-bit weights."""
    thresholds: ClassThresholds = ()

    def __post_init__(self) -> None:
        self._check_private()
        named = len(set(self.helpers)) == len(self.helpers) <= MAX_HELPERS
        _require("helpers", list(self.helpers), named, f"at most {MAX_HELPERS} devices, each once")
        if self.network.is_frozen:
            self._check_frozen()
        self._check_training()
        (self._check_solved if self.solves else self._check_trained)()
        self._check_rounds()
        self._check_recipes()
        self._check_merging()

    def _check_frozen(self) -> None:
        why = f"{network_title(self.network)} cannot be trained or fine-tuned"
        _require("classifier", self.classifier, self.solves, f"{SOLVED}, with pretrained weights: {why}")
        _require("training_share", self.training_share, not self.training_share, f"0: {why}")

    def _check_training(self) -> None:
        method = Method.parse(self.method)
        precisions = ", ".join(map(str, self.precisions))
        _require("method", self.method, method.base in EXPORTABLE, "fp32, qat, oqfl or mqat, or +kure")
        if method.centres:
            self._check_centres()
        measured = method.learns_steps or self.calibrate_last
        _require("calibrate_last", self.calibrate_last, measured, f"true with method {self.method}")
        distinct = 0 < len(set(self.precisions)) == len(self.precisions)
        _require("precisions", precisions, distinct, "at least one, each once")
        most = MAX_RUNGS if self.solves and not self.sharing_rungs else MAX_PROFILES  # a payload has them all otherwise
        _require("precisions", precisions, len(self.precisions) <= most, f"at most {most}")
        for precision in self.precisions:
            try:
                require_supported(precision, nested=self.network.nested, frozen=self.network.is_frozen)
            except ExportError as error:
                raise ValueError(f"job precisions: {error}") from error
        _require("allocate", self.allocate, self.allocate in POLICIES, f"one of {', '.join(POLICIES)}")
        in_bounds = all(1 <= count <= 1000 for count in self.epoch_choices)
        _require("epoch_choices", self.epoch_choices, in_bounds, "each 1 to 1000")
        schedule = self.learning_rate_schedule
        alone = schedule == DECAY or self.learning_rate_decay == 1
        _require("learning_rate_schedule", schedule, alone, f"{DECAY} with a learning_rate_decay")

    def _check_centres(self) -> None:
        has_filters = any(layer.kernel > 1 and layer.groups == 1 and layer.norm for layer in self.network.layers[1:])
        for is_possible, why in (
            (self.solves, "is only for a pretrained fleet"),
            (has_filters, f"would freeze no weights of {network_title(self.network)}"),
            (self.network.norm is Norm.BATCH, "does not work with norm=group"),
            (self.rates == FIXED, f"does not work with rates = {self.rates!r}"),
        ):
            _require("method", self.method, is_possible, f"no +centres, which {why}")

    def _check_trained(self) -> None:
        self._check_classes(spare=False)
        for rung in (each for each in self.precisions if isinstance(each, Resized)):
            _require("precisions", str(rung), False, "no input size: only a pretrained fleet has rungs")
        if helpers := list(self.helpers):
            words = "none without private, whose votes they add up, or classifier = 'solved'"
            _require("helpers", helpers, self.private is not None, words)
            downlink = Downlink.parse(self.downlink)
            alike = len(self.precisions) == 1 or (
                str(downlink.recipe) in SAME_FOR_ALL and not (downlink.by_steps or self.trains_classifier_alone)
            )
            words = "none with several precisions and a separate base model for each: all must start from the same one"
            _require("helpers", helpers, alike, words)

    def _check_solved(self) -> None:
        """Also reject networks whose features cannot be summed (`protocol.classifier.feature_sums`)."""
        self._check_classes(spare=True)
        network = self.network
        last = self.network.layers[-1]
        for rung in (each for each in self.precisions if isinstance(each, Resized)):
            name = str(rung)
            width = network.input_shape[-1]
            _require("precisions", name, rung.activation_bits <= 8, "no input size, or activations of at most 8 bits")
            _require("precisions", name, rung.pixels < width, f"fewer pixels than the network's {width}")
            fits = network_of(rung, network).layers[-1].weight_shape == last.weight_shape
            _require("precisions", name, fits, f"no input size: the layers of {self.architecture} need its own")
        inputs = last.weight_shape[1] if last.weight_shape else 0
        fits = 0 < inputs <= MAX_INPUTS and not network.by_name[last.inputs[0]].signed
        words = f"{TRAINED}: {self.architecture} has features below 0, or more than {MAX_INPUTS} of them"
        _require("classifier", self.classifier, fits, words)
        several = not self.helpers or self.min_devices >= LEAST_MASKED
        _require("min_devices", self.min_devices, several, f"{LEAST_MASKED} or more with helpers, to hide each device")
        _require("turns", self.turns, not (self.helpers and self.requires_turns), "auto or none with helpers")

    def _check_classes(self, *, spare: bool) -> None:
        if self.classes and (wrong := class_list_error(self.classes, self.network.classes, spare=spare)):
            raise ValueError(f"job classes = {list(self.classes)}: {wrong}")

    def _check_rounds(self) -> None:
        if self.hours:
            _require_parses("hours", self.hours, Hours.parse)
        is_alone = not self.gather_s or self.min_devices == 1
        _require("gather_s", self.gather_s, is_alone, "0 with min_devices, which says how many to wait for")
        buffered = not self.buffer or bool(self.max_staleness and not self.per_round)
        _require("buffer", self.buffer, buffered, "0 without max_staleness, and with per_round")
        whole = not self.buffer or self.rates == FIXED
        _require("buffer", self.buffer, whole, "0 with rates, which look at whole rounds")
        # These settings compare consecutive versions, and a calibration round barely changes the model.
        compares = self.rates != FIXED or self.buffer or self._takes_steps
        uncompared = not (self.calibrate_every and compares)
        _require("calibrate_every", self.calibrate_every, uncompared, "0 with rates, buffer or stosign")

    def _check_private(self) -> None:
        """Reject settings that reveal more about a device than its votes, or that need individual updates."""
        private = self.private
        if private is None:
            return
        grouped = self.network.norm is Norm.GROUP or self.trains_classifier_alone
        by_devices = bool(self.gate_points) and self.gate == DEVICES
        by_loss = self.learning_rate_schedule == SETTLE and not self.rounds
        for name, ok, expected in (
            ("recipe", self.recipe == votes.RECIPE, f"{votes.RECIPE}: only its bits hide an update"),
            ("architecture", grouped, "norm=group: means and variances of pictures cannot be voted on"),
            ("classes", bool(self.classes), "the names of all classes: otherwise devices' folders would name them"),
            (
                "classifier",
                self.classifier == TRAINED,
                f"{TRAINED}: 'solved' uses sums over pictures, which have no noise",
            ),
            ("merge", self.merge == MEAN, f"{MEAN}: other rules compare single updates, which are noise"),
            ("vote", not self.vote, "false: the sign of a majority is not what the noise was computed for"),
            ("recipes", not self.recipes, "none: all devices must use the same recipe"),
            ("rates", self.rates == FIXED, f"{FIXED}: rates follow from the ranges of updates"),
            ("max_staleness", not self.max_staleness, "0: a late vote would count in a round with other noise"),
            ("calibrate_every", not self.calibrate_every, "0: a calibration measures devices' pictures"),
            ("calibrate_last", not self.calibrate_last, "false: a calibration measures devices' pictures"),
            ("gate", not by_devices, f"{HOLD_OUT}: devices would reveal their accuracy on their pictures"),
            ("learning_rate_schedule", not by_loss, f"{DECAY}, or rounds: without an end it follows devices' losses"),
            ("per_round", not 0 < self.per_round < private.least, f"0, or at least {private.least} (private.least)"),
        ):
            _require(name, getattr(self, name), ok, f"{expected} (private)")

    def _check_recipes(self) -> None:
        recipe = Recipe.parse(self.recipe)
        downlink = Downlink.parse(self.downlink)
        _require("recipe", self.recipe, self.recipe == str(recipe), f"{recipe}, the canonical form")
        _require("downlink", self.downlink, self.downlink == str(downlink), f"{downlink}, the canonical form")
        _require(
            "vote", self.vote, recipe.is_one_bit or not self.vote, f"false with recipe {recipe}, or sign or stosign"
        )
        usual = tuple(map(str, self._recipes)) == self.all_recipes
        _require("recipes", self.recipes, usual, "the canonical form")
        alone = not (self.recipes and (self._takes_steps or self.vote))
        _require("recipes", self.recipes, alone, "none with a vote or stosign, whose steps all devices share")
        own_steps = not (self.max_staleness and (self._takes_steps or self.vote))
        words = "0 with a vote or stosign, whose steps change every round"
        _require("max_staleness", self.max_staleness, own_steps, words)
        policy(self.rates, self.recipe, self.downlink)
        lone = self.rates == FIXED or not (self.vote or self.recipes)
        _require("rates", self.rates, lone, "fixed with a vote or several recipes")

    def _check_merging(self) -> None:
        _require_parses("merge", self.merge, Merging.parse)
        _require_parses("quarantine", self.quarantine, Strikes.parse)
        _require_parses("optimizer", self.optimizer, optimizers.parse, "expected ")
        merging = Merging.parse(self.merge)
        for recipe in self._recipes:
            objection = merging.objection(recipe)
            _require("merge", self.merge, not objection, f"mean, a clip or Krum: {objection}")
        dense = merging.coordinates is None or self.rates.partition(":")[0] not in BY_STEPS
        words = f"mean, a clip or Krum with rates {self.rates}, which round most values to 0"
        _require("merge", self.merge, dense, words)
        _require("merge", self.merge, merging.is_plain or not self.vote, "mean with a vote")
        plain = not self.max_staleness or merging.is_plain
        _require("max_staleness", self.max_staleness, plain, f"0 with {self.merge}, where a device has one vote")
        enough = self.min_devices >= merging.least
        _require("min_devices", self.min_devices, enough, f"{merging.least} or more with merge {merging}")

    @property
    def trains_classifier_alone(self) -> bool:
        """Whether all devices train only the classifier."""
        return self.private is not None and self.private.layers == CLASSIFIER

    @property
    def requires_turns(self) -> bool:
        return self.turns not in {AUTO, "none"}

    @property
    def solves(self) -> bool:
        """Whether the classifier is solved from feature sums. Code that runs the job follows `strategy` instead."""
        return self.classifier == SOLVED

    @property
    def strategy(self) -> Strategy:
        chosen: type[Strategy] = Private if self.private else FromScratch
        if self.solves:
            chosen = Masked if self.helpers else Pretrained
        return chosen(self.architecture, self.precisions, self.method)

    def rung_name(self, rung: str) -> str:
        return self.strategy.rung_name(rung)

    @property
    def lower_rungs(self) -> tuple[Precision, ...]:
        return self.rungs[1:]

    @property
    def rungs(self) -> tuple[Precision, ...]:
        return self.strategy.rungs

    @property
    def sharing_rungs(self) -> tuple[Precision, ...]:
        return self.strategy.sharing_rungs

    @property
    def needs_layout(self) -> bool:
        """Whether the classifier is solved from features with a layout, which needs the capability `rungs`."""
        return self.solves and has_layout(self.network)

    @property
    def top_precisions(self) -> list[str]:
        """The precisions at which the top rung is exported."""
        return [str(TOP), *[str(FP32)] * (FP32 in self.precisions)]

    @property
    def least(self) -> int:
        """The minimum number of devices needed to open and to merge a round."""
        return max(self.min_devices, self.private.least if self.private else 1)

    @property
    def _takes_steps(self) -> bool:
        return any(recipe.takes_steps for recipe in self._recipes)

    @property
    def _recipes(self) -> list[Recipe]:
        return [Recipe.parse(each) for each in self.all_recipes]

    @property
    def all_recipes(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys([self.recipe, *self.recipes]))

    @property
    def all_epochs(self) -> tuple[int, ...]:
        return tuple(dict.fromkeys([self.epochs, *self.epoch_choices]))

    @property
    def chooses_together(self) -> bool:
        """Whether fleet-wide limits make each device's precision depend on the others."""
        limits_updates = self.fleet_uplink_bytes and not self.solves
        return bool(self.fleet_j_per_day or limits_updates or self.min_per_precision)

    @property
    def fine_tunes(self) -> bool:
        """Whether training has rounds of its own, among others that bring labels and scores."""
        return "tune" in self.strategy.kinds

    @property
    def averages_updates(self) -> bool:
        """Whether updates are merged without a rule that compares them with each other."""
        return Merging.parse(self.merge).is_plain

    @property
    def has_default_coding(self) -> bool:
        """Whether the owner has left the coding to bitfleet. Other recipes were chosen for updates of all weights."""
        is_usual = (self.recipe, self.downlink) == (NEW_FLEET["recipe"], NEW_FLEET["downlink"])
        return is_usual and not self.recipes and self.rates == FIXED

    @property
    def link(self) -> Link:
        """The energy model for sending and receiving."""
        return link_of(self.medium, self.distance_km)

    @property
    def network(self) -> Architecture:
        return networks.parse(self.architecture)

    @property
    def _calibration(self) -> tuple[int, bool]:
        """`calibrate_every` and `calibrate_last`. The moments under a solved classifier never change."""
        return (0, False) if self.solves else (self.calibrate_every, self.calibrate_last)

    def trained_by(self, number: int) -> int:
        """Count the training rounds among the first `number` rounds."""
        every, _ = self._calibration
        return number - number // (every + 1) if every else number

    @property
    def last_round(self) -> int | None:
        """The number of the last round, counting calibration rounds. None if the job never ends."""
        every, at_last = self._calibration
        return self.rounds + (ceil(self.rounds / every) if every else at_last) if self.rounds else None

    def calibrates(self, number: int) -> bool:
        """Whether round `number` is a calibration round, in which devices measure and do not train."""
        every, _ = self._calibration
        return (bool(every) and number % (every + 1) == 0) or (
            bool(self.rounds) and self.trained_by(number) > self.rounds
        )

    @property
    def common_method(self) -> str:
        """The method without its choice of weights, which agents without that capability would reject."""
        return self.method.removesuffix("+all").removesuffix("+centres")

    def _measures_all(self, number: int) -> bool:
        """Whether every device measures every precision on the full model in round `number`.

        In other calibration rounds, a device measures only its own precision on the state it has, which needs almost no
        traffic.
        """
        learns = Method.parse(self.method).learns_steps
        return self.calibrates(number) and (not learns or number == self.last_round)

    def epochs_for(self, number: int, own: int = 0) -> int:
        """Return 0 for a calibration round; otherwise the device's `own` epochs if allowed, or else the job's."""
        return 0 if self.calibrates(number) else own if own in self.all_epochs else self.epochs

    def precisions_for(self, number: int, own: Precision, trained: Collection[str]) -> tuple[Precision, ...]:
        """Return the precisions for which a device sends profiles. It runs `own`, and the model has `trained`."""
        method = Method.parse(self.method)
        if not self._measures_all(number):
            return method.precisions(own, self.precisions)
        if not method.learns_steps:
            return self.precisions
        return tuple(precision for precision in self.precisions if str(precision) in trained) or (own,)

    def calibrates_steps(self, number: int, trained: Collection[str], precisions: Iterable[Precision]) -> bool:
        """Whether round `number` sets activation steps from pictures, because none have been learned yet."""
        fresh = any(str(precision) not in trained for precision in precisions)
        return fresh and (self.calibrates(number) or self.calibrate_first)

    def recipe_for(self, number: int, own: str = "") -> str:
        """Return the device's `own` recipe if allowed, or else the job's. Calibration rounds use no error feedback."""
        recipe = Recipe.parse(own if own in self.all_recipes else self.recipe)
        return str(recipe.without_feedback if self.calibrates(number) else recipe.in_round(number))

    def downlink_for(self, number: int) -> Downlink:
        """Return the downlink for round `number`. Rounds that measure all precisions get the full model."""
        downlink = Downlink.parse(self.downlink)
        return downlink.whole if self._measures_all(number) else downlink

    def learning_rate_for(self, number: int, last: float = 0.0, losses: Sequence[float] = ()) -> float:
        """Return the learning rate for round `number`, counting from 1.

        Only endless jobs use `last` (the rate of the previous training round) and `losses` (the mean training losses so
        far, oldest first).
        """
        training = self.trained_by(number)
        if self.learning_rate_schedule == DECAY:
            return self.learning_rate * float(self.learning_rate_decay ** (training - 1))
        if self.rounds:
            return self.learning_rate * optimizers.rate_of_known_length(training, self.rounds)
        share = min(1.0, last / self.learning_rate) if last else 1.0
        return self.learning_rate * optimizers.rate_by_progress(share, losses, self.network.classes)

    def quorum_of(self, offered: int) -> int:
        """Return how many accepted updates a round needs at its deadline. `per_round` caps `offered`."""
        wanted = min(offered, self.per_round or offered)
        return max(1, ceil(self.quorum * wanted - 1e-9))  # 0.1 · 30 is a little above 3 in floating point


def _require_parses(name: str, value: str, parse: Callable[[str], object], prefix: str = "") -> None:
    try:
        parse(value)
    except ValueError as error:
        raise ValueError(f"job {name} = {value!r}: {prefix}{error}") from error


def _require(name: str, value: object, ok: bool, expected: str) -> None:
    if not ok:
        raise ValueError(f"job {name} = {value!r}: expected {expected}")


# --- the plug-ins that a job's settings name, and the recipe that replaces a codec where it is missing ---


def missing_plugins(job: Job) -> list[tuple[Kind, str]]:
    """List the job's plug-ins that this aggregator cannot use."""
    settings = {Kind.CODEC: " ".join(job.all_recipes), Kind.MERGE_RULE: job.merge, Kind.BIT_POLICY: job.rates}
    named = {(kind, name) for kind, text in settings.items() for name in plugins.SETTING.findall(text)}
    return [(kind, name) for kind, name in sorted(named) if plugins.why_missing(kind, name)]


def usable_recipe(recipe: str, codecs: Collection[str]) -> str:
    """Return a recipe, or the default if it is a plug-in that this aggregator or a device with these `codecs` lacks."""
    parsed = Recipe.parse(recipe)
    if parsed.is_plugin and (not parsed.stages <= set(codecs) or plugins.why_missing(Kind.CODEC, parsed.quantizer)):
        return FALLBACK_RECIPE
    return recipe

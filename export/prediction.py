"""Estimate a model's latency and energy per picture on a device, from measurements if there are any.

A prediction is that of a fleet's cost model (`protocol.costs.cost_model`), and names the measurements that it scales.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import dist
from typing import Any, Final

from bitfleet.common.spelling import spell
from bitfleet.export.errors import ExportError
from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import OTHER
from bitfleet.protocol.costs.cost_model import CostModel, Source, at_any_size, predicted_ms
from bitfleet.protocol.costs.energy import inference_energy
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import Resized
from bitfleet.protocol.operators.provenance import FOREIGN

SCHEMA: Final = "bitfleet/measure/1"
MEASURED: Final = "measured"
"""How a document marks energy that was measured, not modelled."""
MAX_FIGURE: Final = 1e15
"""A sanity limit: 30 000 years in ms, or minutes of a power station's output in mJ."""
_MISSING: Final = object()
_WANTED: Final = "wanted"


@dataclass(frozen=True, slots=True)
class Measurement:
    """One model file on one device.

    Attributes:
        label: its name in the document.
        architecture: its network.
        precision: its precision.
        batch: pictures per call.
        latency_ms: the median per picture; None if no measurement window was valid.
        energy_mj: the energy per picture above idle; None if no meter could resolve it.
        kernels: the device's native kernels; empty if it has none, or if an earlier release has measured.
        reading_ms: the time from a picture file to the network's input; None if no file was timed.
    """

    label: str
    architecture: Architecture
    precision: Precision
    batch: int
    latency_ms: float | None
    energy_mj: float | None
    kernels: str = ""
    reading_ms: float | None = None


def read_measured(text: str | bytes) -> tuple[Measurement, ...]:
    """Return the inferences in the output of `bitfleet measure --json` (`edge/measure/schema.json`).

    Raises:
        ExportError: the document is invalid.
    """
    try:
        document = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ExportError(f"not JSON ({error}): expected the output of {spell('measure --json')}") from error
    found = document.get("schema") if isinstance(document, dict) else None
    if found != SCHEMA:
        raise ExportError(f"schema is {str(found)[:80]!r}: expected {SCHEMA!r}, as {spell('measure --json')} writes")
    subjects = _take(document, "subjects", list, "")
    read = [_subject(subject, f"subjects[{number}]") for number, subject in enumerate(subjects)]
    conditions = document.get("conditions")
    kernels = str(conditions.get("native_kernels", "")) if isinstance(conditions, dict) else ""
    return tuple(replace(each, kernels=kernels) for each in read if each is not None)


def _subject(subject: Any, place: str) -> Measurement | None:
    facts = _take(subject, "facts", dict, place)
    if _take(facts, "kind", str, f"{place}.facts") != "inference":
        return None
    batch = _take(facts, "batch", int, f"{place}.facts")
    if not 1 <= batch <= 1 << 20:
        raise ExportError(f"{place}.facts.batch is {str(batch)[:80]}: expected a number of pictures")
    names = [_take(facts, name, str, f"{place}.facts") for name in ("architecture", "precision")]
    if names[0].startswith(FOREIGN):
        return None
    try:
        architecture = networks.parse(names[0])
        precision = Precision.parse(names[1])
    except RemoteProtocolError as error:
        raise ExportError(f"{place}.facts: {error}") from error
    latency, energy = (_take(subject, name, dict | None, place) for name in ("latency", "energy"))
    latency_ms = None if latency is None else _number(latency, "p50_ms", f"{place}.latency")
    counts = energy is not None and energy.get("source") == MEASURED
    net_mj = _take(energy, "net_mj", int | float | None, f"{place}.energy") if counts else None
    is_known = net_mj is not None and not net_mj < 0  # earlier releases wrote noise below zero
    key = "board_mj" if is_known and energy.get("board_mj") else "net_mj"
    energy_mj = _number(energy, key, f"{place}.energy") if is_known else None
    label = _take(subject, "label", str, place)
    return Measurement(
        label,
        architecture,
        precision,
        batch,
        None if latency_ms is None else latency_ms / batch,
        None if energy_mj is None else energy_mj / batch,
        reading_ms=_number(subject, "reading_ms", place) if "reading_ms" in subject else None,
    )


def _take(holder: Any, name: str, kind: Any, place: str) -> Any:
    value = holder.get(name, _MISSING) if isinstance(holder, dict) else _MISSING
    if value is _MISSING or isinstance(value, bool) or not isinstance(value, kind):
        found = "missing" if value is _MISSING else repr(value)[:80]
        raise ExportError(f"{place}.{name}".lstrip(".") + f" is {found}: expected {getattr(kind, '__name__', kind)}")
    return value


def _number(holder: Any, name: str, place: str) -> float | None:
    value = _take(holder, name, int | float | None, place)
    if value is None:
        return None
    if not 0 <= value <= MAX_FIGURE:
        raise ExportError(f"{place}.{name} is {str(value)[:80]}: expected a number from 0 to {MAX_FIGURE:g}")
    return float(value)


@dataclass(frozen=True, slots=True)
class Figure:
    """A figure for one picture, in ms or mJ; `basis` says how it was obtained."""

    value: float
    source: Source
    basis: str


@dataclass(frozen=True, slots=True)
class Prediction:
    """The network's latency and energy per picture, and the time to read one. A time is None without a measurement."""

    latency_ms: Figure | None
    energy_mj: Figure
    reading_ms: Figure | None = None


def predict(architecture: Architecture, precision: Precision, measured: Sequence[Measurement] = ()) -> Prediction:
    """Estimate what one picture takes, each figure from the best available source."""
    ordered = sorted(measured, key=lambda each: each.batch)
    latency = _figure(architecture, precision, {each: each.latency_ms for each in ordered})
    energy = _figure(architecture, precision, {each: each.energy_mj for each in ordered})
    if energy is None:
        modelled_mj = inference_energy(architecture, precision).total_mj
        energy = Figure(modelled_mj, Source.MODELLED, "on a custom chip at 45 nm; real boards use far more")
    return Prediction(latency, energy, _reading(architecture, ordered))


def _figure(
    architecture: Architecture, precision: Precision, figures: Mapping[Measurement, float | None]
) -> Figure | None:
    """Energy is scaled like time, so this serves for both."""
    known = {each: value for each, value in figures.items() if value is not None}
    for each, value in known.items():
        if each.architecture.spec == architecture.spec and each.precision == precision:
            return Figure(value, Source.MEASURED, each.label)
    rungs = [each for each in known if _is_rung_of(each, architecture)]
    comparable = dict[str, Measurement]()
    for each in rungs or (each for each in known if each.precision == precision):
        comparable.setdefault(f"{each.architecture.spec} {each.precision}", each)
    timed = {name: known[each] for name, each in comparable.items() if known[each]}
    if not timed:
        return None
    expected_ms = {name: _expected_ms(each, architecture) for name, each in comparable.items()}
    expected_ms[_WANTED] = predicted_ms(OTHER, architecture, precision, next(iter(known)).kernels)
    model = CostModel(OTHER, expected_ms, timed)
    basis = model.basis_of(_WANTED, timed)
    labels = " and ".join(comparable[name].label for name in basis)
    kind = "as between a fleet's rungs" if rungs else "by multiply-adds"
    scaling = f"{labels}, times {max(basis.values()):.3g} {kind}"
    return Figure(model.inference_at(_WANTED).time_ms, Source.PREDICTED, scaling)


def _is_rung_of(each: Measurement, architecture: Architecture) -> bool:
    return at_any_size(each.architecture.spec) == at_any_size(architecture.spec)


def _expected_ms(each: Measurement, ladder: Architecture) -> float:
    if not _is_rung_of(each, ladder):
        return predicted_ms(OTHER, each.architecture, each.precision, each.kernels)
    rung = Resized(each.precision.weight_bits, each.precision.activation_bits, each.architecture.input_shape[-1])
    return predicted_ms(OTHER, ladder, rung, each.kernels)


def _reading(architecture: Architecture, measured: Sequence[Measurement]) -> Figure | None:
    """Reading depends mostly on the file, so the nearest input size stands for one that was not timed."""
    shape = architecture.input_shape
    timed = (each for each in measured if each.reading_ms)
    nearest = min(timed, key=lambda each: dist(each.architecture.input_shape, shape), default=None)
    if nearest is None or nearest.reading_ms is None:
        return None
    source = Source.MEASURED if nearest.architecture.input_shape == shape else Source.PREDICTED
    return Figure(nearest.reading_ms, source, f"at {nearest.architecture.input_shape[-1]} pixels")

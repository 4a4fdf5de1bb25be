"""Checks that devices stay within the energy budgets that their precisions were chosen for.

Three devices like this machine have measured a ResNet18 at W8A8 and may spend 0.8, 0.5 and 0.3 of its energy. The
allocator chooses a precision for each from that measurement alone. The models then take turns running. A device's usage
is the CPU time at its precision divided by that at W8A8. Without a meter, energy is CPU time multiplied by the power of
a busy core.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from statistics import median
from typing import Final

from evidence import Figure, at_most, measured, typical

from bench.harness import inference_ms, progress
from bitfleet.aggregator.planner.rungs.choice import Decision, Program
from bitfleet.aggregator.planner.rungs.options import Common, Member, options_of
from bitfleet.aggregator.planner.rungs.profiles import expected
from bitfleet.edge.system.binaries import onnxruntime_version
from bitfleet.edge.system.board import processor
from bitfleet.export import ort
from bitfleet.export.passes import to_onnx
from bitfleet.export.pictures import synthetic
from bitfleet.export.writer import LOGITS
from bitfleet.protocol.costs.cost_model import relative_time
from bitfleet.protocol.costs.limits import Limits
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import parse
from bitfleet.protocol.operators import kernels

NETWORK: Final = parse("resnet18:width=1,stem=3x3,input=3x32x32,classes=10")
PRECISIONS: Final = tuple(map(Precision.parse, ("W8A8", "W4A4", "W2A4", "W1A4", "W1A1")))
BUDGETS: Final = (0.8, 0.5, 0.3)
"""Fractions of the energy that W8A8 uses."""
INFERENCES: Final = 100_000
TURNS: Final = 60
MAX_ERROR: Final = 0.12
"""The largest relative error that a prediction may have."""
MAX_ERROR_BY_PRECISION: Final = {"W4A4": 0.25, "W1A1": 0.35}


def figures(*, quick: bool) -> Iterator[Figure]:
    turns = 5 if quick else TURNS
    models = {str(precision): _model(precision) for precision in PRECISIONS}
    first_ms = median(inference_ms(models["W8A8"]) for _ in range(3))
    common = Common(NETWORK, expected(PRECISIONS, {}))
    members = [_member(common, budget, first_ms) for budget in BUDGETS]
    decisions = dict(zip(BUDGETS, Program().choose(common, members), strict=True))
    taken = [{name: inference_ms(model) for name, model in models.items()} for _ in progress(range(turns), "timing")]
    times = {name: [turn[name] / turn["W8A8"] for turn in taken] for name in models}
    return _figures(decisions, times)


def _model(precision: Precision) -> Callable[[], object]:
    session = ort.session(to_onnx(NETWORK, precision, initial_tensors(NETWORK, precision, 0)))
    picture = synthetic(NETWORK).pictures_NCHW[:1]
    return lambda: ort.run(session, picture, [LOGITS])


def _member(common: Common, budget: float, latency_ms: float) -> Member:
    """Return a device that has measured W8A8 and may spend the fraction `budget` of that energy."""
    member = Member(
        str(budget),
        PRECISIONS,
        INFERENCES,
        latency_ms={"W8A8": latency_ms},
        processor=processor(),
        kernels=kernels(onnxruntime_version()),
    )
    return replace(member, limits=Limits(budget * options_of(common, member)[0].j_per_day))


def _figures(decisions: Mapping[float, Decision], times: Mapping[str, list[float]]) -> Iterator[Figure]:
    """`times` holds the CPU time of each precision in each turn, relative to W8A8."""
    for budget, decision in decisions.items():
        name = str(decision.option.precision)
        used = [part / budget for part in times[name]]
        note = name if decision.feasible else f"{name} comes nearest: no precision fits"
        yield typical(f"{budget}.used", used, "of the budget", at_most(1), note)
    for precision in PRECISIONS[1:]:
        predicted = relative_time(NETWORK, precision, kernels(onnxruntime_version()))
        taken = times[str(precision)]
        note = f"predicted {predicted:.2f} of the time of W8A8, measured {median(taken):.2f}"
        off = abs(predicted / median(taken) - 1)
        bound = at_most(MAX_ERROR_BY_PRECISION.get(str(precision), MAX_ERROR))
        yield measured(f"{precision}.off", off, "of the measured", bound, note, of=len(taken))

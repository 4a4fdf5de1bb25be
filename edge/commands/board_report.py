"""The report of `doctor --report`, in Markdown.

It is meant to be published, so it has only numbers, versions, the board's model and fixed words. What an error, a
library or a camera has said goes into a finding's advice, which only the terminal shows.
"""

import platform
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

import psutil

from bitfleet.common.installation import installed_version
from bitfleet.common.number_formats import plural
from bitfleet.common.spelling import spell
from bitfleet.common.text import markdown, markdown_table
from bitfleet.edge.commands.doctor import METER_ADVICE
from bitfleet.edge.commands.findings import Finding, Verdict, failure, passed, warning
from bitfleet.edge.measure.board_check.parts import (
    STEPS,
    TRAINING,
    Capture,
    Exactness,
    Failure,
    Metering,
    Timing,
    Training,
)
from bitfleet.edge.measure.board_check.run import Results, Skipped
from bitfleet.edge.measure.board_check.synthetic import NETWORK, RUNGS
from bitfleet.edge.measure.conditions import Conditions, Moment, throttled_between
from bitfleet.edge.measure.quick import PictureCost, is_disturbed
from bitfleet.edge.system.binaries import CPUINFO
from bitfleet.edge.system.board import processor
from bitfleet.edge.system.memory import MEGABYTE, MEMORY_LIMIT_ADVICE, limits_memory
from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.cost_model import Span, predicted_range_ms
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.messages import EnergySource

NOTHING: Final = "–"
SEND: Final = "please send us the report"
_MODELS: Final = (
    "The default rungs were built on this board with random weights. They have the pretrained network's layers"
    " and about its share of zeros. An *installed* model is the fleet's own. All pictures were synthetic."
)
_SOURCES: Final = (
    "Times are measured medians, except for *predicted*, which a fleet assumes for one thread until the board has run a"
    " model. The speed-up is that of our kernels over ONNX Runtime's, in processor time; well below 1, the agent would"
    " use the latter. Energy is for one thread and above idle: *measured* by a meter, or *modelled* from processor"
    " time."
)


def findings_of(results: Results) -> list[Finding]:
    found = {
        "exactness": _exactness(results.exactness, results.kernels),
        "inference": _inference(results.timings),
        **{f"provider {name}": _accelerator(cost) for name, cost in results.accelerators.items()},
        "training": _training(results.training),
        "memory": _memory(),
        "meter": _meter(results.meter),
        **{_camera_name(number): _camera(each) for number, each in enumerate(results.cameras, 1)},
        "throttling": _throttling(results.conditions),
    }
    return [replace(finding, check=check) for check, finding in found.items()]


def report_of(results: Results, findings: Sequence[Finding]) -> str:
    checks = [(finding.check, finding.verdict, finding.detail) for finding in findings]
    rungs = ("rung", "1 thread", "predicted", "all threads", "speed-up", "energy", "peak memory")
    blocks = [
        "# Board report",
        markdown_table(("board", "training", "inference", "status"), [_summary(results, findings)]),
        "## Checks",
        markdown_table(("check", "result", "found"), checks),
        "## Time and energy of one picture",
        _MODELS,
        markdown_table(rungs, _rungs(results)),
        _SOURCES,
        "## System",
        markdown_table(("item", "value"), _system(results.conditions)),
    ]
    return "\n\n".join(blocks) + "\n"


def _summary(results: Results, findings: Sequence[Finding]) -> tuple[str, ...]:
    """Return the board's row for the manual's table of boards."""
    failed = [finding.check for finding in findings if finding.verdict is Verdict.FAIL]
    training = "no" if "training" in failed else "yes"
    if isinstance(results.training, Skipped):
        training = "not checked"
    inference = "no" if {"exactness", "inference"}.intersection(failed) else "yes"
    where = " in a virtual machine" if _is_virtual() else ""
    status = f"run{where}: bitfleet {installed_version()}, {datetime.now(UTC):%F}"
    if failed:
        status += f"; failed: {', '.join(failed)}"
    return markdown(results.conditions.board), training, inference, status


def _is_virtual() -> bool:
    with suppress(OSError):
        return b" hypervisor" in CPUINFO.read_bytes() or "dummy-virt" in processor()
    return False


def _failed(results: Mapping[str, object]) -> Finding | None:
    failures = {name: each for name, each in results.items() if isinstance(each, Failure)}
    if not failures:
        return None
    detail = "; ".join(f"{name}: {each.reason}" for name, each in failures.items())
    return failure(detail, "; ".join(dict.fromkeys(each.message or SEND for each in failures.values())))


def _exactness(results: Mapping[str, Exactness | Failure], kernels: str) -> Finding:
    if found := _failed({rung: _inexact(each) for rung, each in results.items()}):
        return found
    if kernels:
        return passed(f"our {kernels} kernels and ONNX Runtime's give NumPy's bits at all {len(results)} rungs")
    detail = f"ONNX Runtime gives NumPy's bits at all {len(results)} rungs; our kernels are not available"
    return warning(detail, f"{spell('doctor')} without --report says why")


def _inexact(result: Exactness | Failure) -> Failure | None:
    if isinstance(result, Failure):
        return result
    wrong = {"our kernels": result.wrong_in_ours, "ONNX Runtime": result.wrong_in_runtime}
    reasons = [f"{plural(count, 'wrong activation')} in {where}" for where, count in wrong.items() if count]
    return Failure(" and ".join(reasons)) if reasons else None


def _inference(timings: Mapping[str, Timing | Failure]) -> Finding:
    if found := _failed(timings):
        return found
    timed = {name: each for name, each in timings.items() if isinstance(each, Timing)}
    detail = "on one thread: " + ", ".join(f"{name} {_figure(each.cost.latency_ms)} ms" for name, each in timed.items())
    if is_disturbed(waiting := max(each.waiting for each in timed.values())):
        return warning(f"{detail}; other programs took up to {waiting:.0%} of the time", "stop them, and try again")
    return passed(detail)


def _accelerator(cost: PictureCost | Failure) -> Finding:
    if isinstance(cost, Failure):  # builds have providers for devices that few machines have
        return warning(cost.reason, cost.message)
    return passed(f"{RUNGS[0]} agrees with the CPU, and takes {_figure(cost.latency_ms)} ms and {_energy(cost)}")


def _training(result: Training | Failure | Skipped) -> Finding:
    if isinstance(result, Skipped):
        return warning(f"not run: {result.reason}", "the device can still learn the classifier")
    if isinstance(result, Failure):
        return failure(result.reason, result.message or SEND)
    detail = (
        f"a fine-tuning step on {TRAINING.batch} pictures at {TRAINING.precision} takes"
        f" {_figure(result.cost.latency_ms)} ms on all threads with {result.instructions} kernels,"
        f" {_energy(result.cost)} and {result.peak_bytes // MEGABYTE} MB;"
        f" the loss goes from {result.first_loss:.2f} to {result.last_loss:.2f} in {STEPS} steps"
    )
    return passed(detail) if result.last_loss < result.first_loss else failure(detail, SEND)


def _memory() -> Finding:
    found = psutil.virtual_memory()
    detail = f"{found.total // MEGABYTE} MB, of which {found.available // MEGABYTE} MB are available"
    if not limits_memory():
        return warning(f"{detail}; the kernel does not limit memory", MEMORY_LIMIT_ADVICE)
    return passed(detail)


def _meter(result: Metering | Failure) -> Finding:
    if isinstance(result, Failure):
        return failure(f"{result.reason}; energy is modelled", result.message or METER_ADVICE)
    if result.watts is not None:
        return passed(f"{markdown(result.name)} ({result.accuracy}): {result.watts:.2f} W at rest")
    if result.problems:
        return warning("a meter did not open; energy is modelled", result.problems)
    return passed("none; energy is modelled")


def _camera_name(number: int) -> str:
    return "camera" if number == 1 else f"camera {number}"


def _camera(result: Capture | Failure | Skipped) -> Finding:
    if isinstance(result, Skipped):
        return warning(f"not checked: {result.reason}", "")
    if isinstance(result, Failure):
        return failure(result.reason, result.message)
    return passed(f"{result.width}×{result.height} pixels, {result.frames_per_s:.1f} frames a second")


def _throttling(conditions: Conditions) -> Finding:
    before = conditions.before.throttling
    after = conditions.after.throttling
    if reason := throttled_between(before, after):
        return warning(reason, "times are too long: check the power supply and the cooling")
    return passed("none" if after else "this board does not report it")


def _rungs(results: Results) -> Iterator[tuple[str, ...]]:
    for name, timing in results.timings.items():
        predicted = f"{_predicted_ms(name, results.kernels)} ms" if name in RUNGS else NOTHING
        exactness = results.exactness.get(name)
        speed_up = f"{exactness.speed_up:.2f}" if isinstance(exactness, Exactness) and exactness.speed_up else NOTHING
        if isinstance(timing, Failure):
            yield name, "failed", predicted, NOTHING, speed_up, NOTHING, NOTHING
            continue
        one, every = (f"{_figure(ms)} ms" for ms in (timing.cost.latency_ms, timing.all_threads_ms))
        yield name, one, predicted, every, speed_up, _energy(timing.cost), f"{timing.peak_bytes // MEGABYTE} MB"


def _predicted_ms(rung: str, kernels: str) -> Span:
    return predicted_range_ms(board_of(processor()), networks.parse(NETWORK), parse_rung(rung), kernels)


def _system(conditions: Conditions) -> Iterator[tuple[str, str]]:
    kernel = re.split(r"[-+_]", conditions.kernel)[0]  # a custom build may be named after its owner
    yield "system", f"{_distribution()}{kernel}, {conditions.machine}"
    yield "cores", f"{conditions.threads} of {conditions.cores} used, governor {conditions.governor or 'unknown'}"
    yield "versions", ", ".join(f"{name} {version}" for name, version in conditions.versions.items())
    yield "before", _moment(conditions.before)
    yield "after", _moment(conditions.after)


def _distribution() -> str:
    with suppress(OSError, KeyError):
        return f"{markdown(platform.freedesktop_os_release()['PRETTY_NAME'])}, "
    return ""


def _moment(moment: Moment) -> str:
    values = {"{:.0f} °C": moment.temperature_c, "{:.0f} MHz": moment.frequency_mhz, "load {:.1f}": moment.load_1min}
    return ", ".join(form.format(value) for form, value in values.items() if value is not None) or NOTHING


def _energy(cost: PictureCost) -> str:
    is_rough = cost.source is EnergySource.MEASURED and cost.note
    return f"{_figure(cost.energy_mj)} mJ ({cost.source}{', rough' if is_rough else ''})"


def _figure(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}"

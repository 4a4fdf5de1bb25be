"""Opens the meter selected by the `meter` setting, importing only the modules it needs.

    auto                                  the first that belongs to this board: jetson, raspberry, rapl
    none                                  energy is modelled
    jetson | raspberry | rapl             that one
    nvml                                  rapl and the NVIDIA GPU of a PC, added up
    ina219:bus=1,address=0x40,shunt=0.1   a chip on I2C; also ina226, ina260 (which has its shunt inside)
    hwmon:ina226                          the same chip behind a driver of the kernel
    shelly:mqtt://host/ID                 a plug; also tasmota:mqtt://user:password@host:1883/TOPIC
    replay:FILE                           a trace that scripts/record_meter wrote

`auto` never chooses a plug or a chip, since only the owner knows what they are wired to. Nor does it choose `nvml`,
since other programs may use the GPU.

With the Debian package, the agent has no hardware access, so meters wired to the board are read through the sampler.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from bitfleet.common.urls import without_login
from bitfleet.edge.measure.meters.base import Absent, Accuracy, Description, Meter, MeterError, ModelledMeter
from bitfleet.edge.measure.meters.power import dated
from bitfleet.edge.system.board import DEVICE_TREE

AUTO: Final = "auto"
NONE: Final = "none"
NVML: Final = "nvml"
CHIPS: Final = ("ina219", "ina226", "ina260", "hwmon")
"""Meters that the user has wired to the board."""
_BOARDS: Final = ("jetson", "raspberry", "rapl")
_WITH_ARGUMENT: Final = (*CHIPS, "shelly", "tasmota", "replay")

Find = Callable[[], Meter]
"""Creates a meter without entering its context. Raises MeterError if the meter does not exist."""
LOOK_S: Final = 1.0
"""Long enough for several samples from a built-in meter and two from a plug."""


@dataclass(frozen=True, slots=True)
class Host:
    """The kernel's device folders, and the sampler's socket if there is one."""

    sysfs: Path = Path("/sys")
    device_tree: Path = DEVICE_TREE
    sampler: Path | None = None

    def reach(self, spec: str, find: Find) -> Find:
        """Return a factory that reads this meter through the sampler if there is one, or else `find`."""
        if self.sampler is None or not self.sampler.is_socket():
            return find
        from bitfleet.edge.measure.meters.served import ServedMeter

        return partial(ServedMeter, spec, self.sampler)


DIRECT: Final = Host()
HERE: Final = Host(sampler=Path("/run/bitfleet-edge/sensors"))


@dataclass(frozen=True, slots=True)
class Opened:
    """A running meter, with notes about any meters that failed to open."""

    meter: Meter
    notes: tuple[str, ...] = ()


def boards(host: Host = HERE) -> dict[str, Find]:
    """Return the built-in meters, in the order in which `auto` tries them."""
    return {name: host.reach(name, partial(_own_meter, name, host)) for name in _BOARDS}


def parse_meter(spec: str, host: Host = HERE) -> list[Find]:
    """The meters to try for a setting, in order.

    Raises ValueError for an invalid setting.
    """
    kind, colon, argument = spec.partition(":")
    if not colon:
        if kind == AUTO:
            return [*boards(host).values()]
        if kind == NONE:
            return [ModelledMeter]
        if kind == "raspberry":
            return [host.reach(kind, _raspberry)]
        if kind == NVML:
            return [partial(_processor_and_gpu, host)]
        if kind in _BOARDS:
            return [boards(host)[kind]]
    if kind not in _WITH_ARGUMENT:
        raise ValueError(_expected(kind))
    find = partial(_with_argument, kind, argument, host)
    if kind != "replay":
        find()  # raises ValueError for a wrong argument
    elif not argument:
        raise ValueError("expected a file, for example replay:jetson.jsonl")
    return [host.reach(spec, find) if kind in CHIPS else find]


def open_meter(spec: str, host: Host = HERE) -> AbstractContextManager[Opened]:
    """Open the configured meter. If that fails, fall back to the modelled meter and add a note.

    Raises ValueError for an invalid setting.
    """
    return _open_first(spec, parse_meter(spec, host))


def open_gpu_meter(spec: str, usual: Meter, host: Host = HERE) -> AbstractContextManager[Opened]:
    """Open the meter for timing work on the GPU, given the one that `spec` has opened.

    A PC's GPU is added to the processor's meter. If that is missing, the result sees only the GPU.
    """
    if usual.description.covers_gpu or spec not in {AUTO, "rapl", NVML}:
        return nullcontext(Opened(usual))
    if usual.description.accuracy is Accuracy.MODEL:
        return _open_first(NVML, [_gpu_alone])
    return open_meter(NVML, host)


@contextmanager
def _open_first(spec: str, finds: list[Find]) -> Iterator[Opened]:
    notes: list[str] = []
    with ExitStack() as stack:
        for find in finds:
            try:
                meter = stack.enter_context(find())
            except Absent as error:
                if spec != AUTO:
                    notes.append(str(error))
            except MeterError as error:
                notes.append(str(error))
            except Exception as error:  # noqa: BLE001 (from a bus or chip library)
                notes.append(f"meter {without_login(spec)}: {error}")
            else:
                yield Opened(meter, tuple(notes))
                return
        yield Opened(stack.enter_context(ModelledMeter()), tuple(notes))


def _own_meter(name: str, host: Host) -> Meter:
    match name:
        case "jetson":
            from bitfleet.edge.measure.meters.jetson import find

            return find(host.sysfs)
        case "raspberry":
            from bitfleet.edge.measure.meters.raspberry import find as find_raspberry

            return find_raspberry(host.device_tree)
    from bitfleet.edge.measure.meters.rapl import find as find_rapl

    return find_rapl(host.sysfs)


def _gpu_alone() -> Meter:
    try:
        from bitfleet.edge.measure.meters.nvml import find
    except ImportError as error:
        raise Absent(f"meter {NVML}: needs nvidia-ml-py, which comes with the extra 'edge-train'") from error
    return find()


def _processor_and_gpu(host: Host) -> Meter:
    """The GPU alone is no setting, because work on the processor would look free."""
    gpu = _gpu_alone()
    from bitfleet.edge.measure.meters.nvml import ProcessorAndGpu

    try:
        return ProcessorAndGpu(boards(host)["rapl"](), gpu)
    except Absent as error:
        raise Absent(f"meter {NVML}: sees only the GPU, so it also needs {error}") from error


def _raspberry() -> Meter:
    """Create the meter without checking the board's model, which containers hide."""
    from bitfleet.edge.measure.meters.raspberry import meter

    return meter()


def _with_argument(kind: str, argument: str, host: Host) -> Meter:
    match kind:
        case "hwmon":
            from bitfleet.edge.measure.meters.hwmon import hwmon

            return hwmon(argument, host.sysfs)
        case "shelly" | "tasmota":
            from bitfleet.edge.measure.meters.plug import plug

            return plug(kind, argument)
        case "replay":
            from bitfleet.edge.measure.meters.replay import replay

            return replay(argument)
    from bitfleet.edge.measure.meters.ina import ina

    return ina(kind, argument)


def _expected(kind: str) -> str:
    from difflib import get_close_matches

    plain = (AUTO, NONE, *_BOARDS, NVML)
    near = get_close_matches(kind, [*plain, *_WITH_ARGUMENT], n=1)
    if near and near[0] != kind:
        return f"did you mean {near[0]}?"
    return (
        f"expected {', '.join(plain)} or ina219:…, ina226:…, ina260:…, hwmon:NAME, shelly:mqtt://…, tasmota:mqtt://…,"
        " replay:FILE"
    )


@dataclass(frozen=True, slots=True)
class Look:
    """One meter with its setting, and the mean power over `LOOK_S`.

    `watts` is None for a modelled meter or after an error. `description` is None if the meter could not be opened.
    """

    spec: str
    description: Description | None
    watts: float | None
    problem: str = ""
    absent: bool = False

    def as_json(self) -> dict[str, Any]:
        """Return the result as JSON values, including the fields of `Description`."""
        what = self.description
        described = {} if what is None else {**asdict(what), "source": what.source}
        return {"meter": self.spec, **described, "watts": self.watts, "problem": self.problem}


def probe_meter(spec: str, find: Find) -> Look:
    description: Description | None = None
    try:
        with find() as meter:
            description = meter.description
            return Look(spec, description, watts_now(meter))
    except MeterError as error:
        return Look(spec, description, None, str(error), absent=isinstance(error, Absent))


def watts_now(meter: Meter) -> float | None:
    """The mean power over a second, None for a modelled meter. Raises MeterError if it was interrupted."""
    if meter.description.accuracy is Accuracy.MODEL:
        return None
    before = dated(meter)
    time.sleep(LOOK_S)
    after = dated(meter)
    if after.holes != before.holes:
        raise MeterError(f"meter {meter.description.name}: was interrupted within {LOOK_S:g} s")
    return (after.total_mj - before.total_mj) / (after.at_s - before.at_s) / 1000.0


def probe_meters(spec: str, host: Host = HERE) -> list[Look]:
    """Read the configured meter and the board's built-in meters. Raises ValueError for an invalid setting."""
    own = [probe_meter(name, find) for name, find in boards(host).items() if name != spec]
    named = [] if spec in {AUTO, NONE} else [probe_meter(without_login(spec), find) for find in parse_meter(spec, host)]
    return named + [look for look in own if not look.absent]

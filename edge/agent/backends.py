"""The agent's only timer. It measures the installed model on each thread count and provider, and applies the choice.

BF-180 has the rules of that choice, and `protocol.costs.picture_price` those by which other rungs follow a timing.
"""

import logging
import re
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile
from math import inf
from pathlib import Path
from threading import Event
from typing import Final

from bitfleet.common.memory import release_memory
from bitfleet.edge.inference import providers
from bitfleet.edge.inference.backend import InUse
from bitfleet.edge.inference.kernel_choice import chosen_session, describe_machine
from bitfleet.edge.inference.providers import VERDICT_FILE, Engine, ProviderFailed, verdict_in
from bitfleet.edge.inference.runtime import ModelSlot, Runtime, model_path
from bitfleet.edge.inference.session import INPUT_NAME, ModelRefused, metadata
from bitfleet.edge.measure.history import costs_for_birth
from bitfleet.edge.measure.meters.base import Meter
from bitfleet.edge.measure.pictures import pictures_for
from bitfleet.edge.measure.quick import (
    cost_of_calls,
    disturbance,
    is_disturbed,
    log_remarks,
    read_idle_power,
    time_after_pause,
)
from bitfleet.edge.measure.trial import Trial
from bitfleet.edge.settings.config import AUTO, Config
from bitfleet.edge.storage.files import MODELS_FOLDER, write_public
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.storage.permissions import ENGINES_FOLDER, make_readable
from bitfleet.edge.system.cores import usable_cores, when_warm
from bitfleet.edge.system.stopwatch import Calls, repeat
from bitfleet.protocol.costs.backends import CPU, Choice, choose
from bitfleet.protocol.costs.picture_price import BookedPrice, scale_timing
from bitfleet.protocol.wire.messages import MAX_BACKENDS, PROBLEM, Backend, Cost

log = logging.getLogger(__name__)

FIRST_RETIMING_S: Final = 300.0
LONGEST_RETIMING_S: Final = 86_400.0
"""The pause doubles up to this, so that a board that is always busy does not keep timing."""
AGAIN_S: Final = 3600.0
"""How long measurements are reused for new models, and how long a provider that has failed waits for another trial."""
OLD_S: Final = 86_400.0
"""A model is timed again after this long, since a power mode or a heat sink may have changed."""
WINDOW_S: Final = 0.3
CALLS: Final = 5
ENGINES_KEPT: Final = 6
FAULT: Final = "provider"


@dataclass
class Retiming:
    """When the agent repeats a timing that other programs have disturbed."""

    due_s: float = inf
    pause_s: float = FIRST_RETIMING_S

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self.due_s

    def postpone(self) -> None:
        """Call this before each timing, so that one that fails is not repeated at once."""
        self.due_s = time.monotonic() + self.pause_s
        self.pause_s = min(2 * self.pause_s, LONGEST_RETIMING_S)

    def cancel(self) -> None:
        """Call this after a timing that was not disturbed."""
        self.due_s = inf
        self.pause_s = FIRST_RETIMING_S


class Backends:
    """`measure` runs on the worker thread, and `apply` in the agent's thread while `measure` does not."""

    def __init__(
        self, config: Config, journal: Journal, runtime: Runtime, meter: Meter, faults: dict[str, str]
    ) -> None:
        self._config = config
        self._journal = journal
        self._runtime = runtime
        self._meter = meter
        self._faults = faults
        most = config.threads or usable_cores()
        self._counts = [most] if config.threads else sorted({1, (most + 1) // 2, most})
        self._saves_energy = not config.own_budget.is_mains or bool(config.training_budget_j_per_day)
        self._folder = config.state_dir / ENGINES_FOLDER
        self._engines = dict[str, str]()
        self._measured_at_s = dict[str, float]()
        self._due_s = -inf
        self._pause_s = AGAIN_S
        self._retiming = Retiming()
        self._waited = 0.0
        self._in_use = InUse.read(config.state_dir)
        if self._in_use.engine:
            self._engines[self._in_use.provider] = self._in_use.engine
        self._keep([each for each in journal.record.backends if self._is_possible(each)])
        self.choice = Choice(CPU, most)
        with suppress(OSError):
            self.apply()

    def _is_possible(self, backend: Backend) -> bool:
        """Whether a stored measurement still applies. Settings and libraries may have changed."""
        if backend.provider == CPU:
            return backend.threads in self._counts
        return backend.provider in self._providers() and backend.pinned == (self._config.provider != AUTO)

    def _providers(self) -> list[str]:
        return providers.selected(self._config.provider)

    def task_threads(self) -> int:
        return when_warm(self.choice.threads, self._config.max_temperature_c)

    @property
    def has_options(self) -> bool:
        return len(self._counts) > 1 or bool(self._providers())

    @property
    def are_of_this_machine(self) -> bool:
        """Whether the stored timings were taken with this processor and these libraries."""
        return self._journal.record.timed_on == describe_machine()

    def cost_at(self, precision: str) -> Cost | None:
        """Return the timing with the backend in use, or else with its number of threads on the CPU."""
        timed = [each for each in self._journal.record.backends if each.precision == precision]
        on_cpu = Choice(CPU, self.choice.threads)
        return next((each.cost for choice in (self.choice, on_cpu) for each in timed if choice.runs(each)), None)

    def costs(self) -> tuple[Cost, ...]:
        """Return the network's cost at each rung that the agent or `bitfleet measure` has timed."""
        record = self._journal.record
        slot = self._runtime.current
        threads = self.choice.threads if self.choice.provider == CPU else 0
        architecture = record.architecture if slot is None else slot.network.spec
        rung = slot.precision if slot else ""
        return costs_for_birth(self._config.state_dir, record.costs, architecture, rung, threads, record.timed_at)

    @property
    def is_due(self) -> bool:
        """Whether to `measure` without a new model: after a start, a day, a failure or a disturbance."""
        return (time.monotonic() >= self._due_s or self._retiming.is_due) and self._runtime.current is not None

    def forget(self) -> None:
        """Drop all measurements and costs, because the device changes to another network."""
        self._measured_at_s.clear()
        self._journal.change(costs=(), backends=(), booked_price=BookedPrice())

    def measure(self, stop: Event) -> None:
        """Measure the installed model, unless the last results still apply to it."""
        slot = self._runtime.current
        if slot is None:
            return
        try:
            self._measure(slot, model_path(self._config.state_dir / MODELS_FOLDER, slot.digest), stop)
        except Exception as error:  # noqa: BLE001 (library errors too; the model runs without this)
            self._due_s = time.monotonic() + AGAIN_S
            self._retiming.cancel()
            self._measured_at_s.clear()
            log.warning("device %s: cannot time its model: %s", self._config.device, error)
            self._fail_untried(slot, f"its test run could not start: {error}")
        release_memory()

    def time_before_leaving_for(self, new: ModelSlot, stop: Event) -> None:
        """Time the installed rung once more, so that its ratio to the new one is of one moment."""
        slot = self._runtime.current
        if slot is None or slot.precision == new.precision or self.cost_at(slot.precision) is None:
            return
        self._measured_at_s.clear()
        try:
            found = self._on_all_counts(slot, model_path(self._config.state_dir / MODELS_FOLDER, slot.digest), stop)
        except Exception as error:  # noqa: BLE001 (as above)
            log.warning("device %s: cannot time its model: %s", self._config.device, error)
            return
        if stop.is_set():
            return
        known = self._journal.record.backends
        on_providers = [each for each in known if each.precision == slot.precision and each.provider != CPU]
        self._keep([each for each in known if each.precision != new.precision or each.problem])  # none may follow these
        self._keep_new([*found, *on_providers])

    def _keep_new(self, found: list[Backend]) -> None:
        known = self._journal.record.backends if self.are_of_this_machine else ()
        if not self.are_of_this_machine:
            self._journal.note(readings=(), booked_price=BookedPrice())
        self._journal.note(timed_on=describe_machine(), timed_at=time.time())
        self._keep(merged(known, found))

    def _measure(self, slot: ModelSlot, path: Path, stop: Event) -> None:
        before = self._engines
        self._engines = {}
        for name in self._providers():
            with suppress(ProviderFailed):  # its trial reports the cause
                self._engines[name] = Engine(path.read_bytes(), name).name
        network = re.sub(r"classes=\d+", "", slot.architecture) + slot.precision
        again_s = self._measured_at_s.get(network, -inf) + AGAIN_S
        if time.monotonic() < min(again_s, self._due_s, self._retiming.due_s):
            if self._engines == before:
                return
            if "backbone" not in metadata(self._runtime.serving.session.native):
                self._due_s = again_s  # in a fleet that trains from scratch, every round would build an engine
                self._keep([each for each in self._journal.record.backends if each.provider == CPU or each.problem])
                return
        self._measured_at_s[network] = time.monotonic()
        self._due_s = time.monotonic() + OLD_S
        found = self._on_all_counts(slot, path, stop)
        found += [self._on_provider(slot, path, name, stop) for name in self._providers()]
        if stop.is_set():
            return
        self._keep_new(found)
        if fault_of(found):
            self._retry_later()
        for old in sorted(self._folder.glob("*"), key=lambda each: each.stat().st_mtime_ns)[:-ENGINES_KEPT]:
            shutil.rmtree(old)

    def _fail_untried(self, slot: ModelSlot, problem: str) -> None:
        """Give every provider a result, because the aggregator keeps a device on the top rung until there is one."""
        known = list(self._journal.record.backends)
        tried = {each.provider for each in known if each.precision == slot.precision}
        untried = [self._backend(slot, name) for name in self._providers() if name not in tried]
        self._keep([*known, *(replace(each, problem=problem[: PROBLEM.limit]) for each in untried)])

    def _backend(self, slot: ModelSlot, provider: str) -> Backend:
        return Backend(slot.precision, provider, self._counts[-1], pinned=self._config.provider == provider)

    def _retry_later(self) -> None:
        self._due_s, self._pause_s = time.monotonic() + self._pause_s, min(2 * self._pause_s, 24 * AGAIN_S)

    def _keep(self, backends: list[Backend]) -> None:
        if (kept := tuple(backends[-MAX_BACKENDS:])) != self._journal.record.backends:
            self._journal.note(backends=kept)
            with suppress(OSError):
                self._journal.change()

    def _on_all_counts(self, slot: ModelSlot, path: Path, stop: Event) -> list[Backend]:
        """Time the CPU. In a disturbed timing, the latency rises no more than the energy, since the rest is waiting."""
        self._retiming.postpone()
        self._waited = 0.0
        read_idle_power(self._meter)
        found = []
        for threads in takewhile(lambda _: not stop.is_set(), self._counts):
            with suppress(MemoryError, ModelRefused):  # further threads need a second copy of the model
                found.append(self._on_cpu(slot, path, threads))
        if not is_disturbed(self._waited):
            self._retiming.cancel()
            return found
        known = self._journal.record.backends
        earlier = {each.threads: each for each in known if (each.precision, each.provider) == (slot.precision, CPU)}
        return [_without_waiting(each, earlier.get(each.threads, each)) for each in found]

    def _on_cpu(self, slot: ModelSlot, path: Path, threads: int) -> Backend:
        picture_1CHW = pictures_for(slot.network.input_shape)
        call: Callable[[], object] = partial(self._runtime.infer, picture_1CHW)
        if threads != self._counts[0]:  # that of the runtime
            session = chosen_session(self._config.state_dir, path.read_bytes(), threads)
            call = partial(session.run, None, {INPUT_NAME: picture_1CHW})
        return self._timed(Backend(slot.precision, CPU, threads, agreement=1.0), partial(repeat, call, threads=threads))

    def _on_provider(self, slot: ModelSlot, path: Path, name: str, stop: Event) -> Backend:
        backend = self._backend(slot, name)
        folder = self._folder / self._engines.get(name, name)
        if verdict_in(folder) != "":
            shutil.rmtree(folder, ignore_errors=True)  # it may be damaged or unfinished
        folder.mkdir(parents=True, exist_ok=True)
        try:
            with closing(Trial(name, backend.threads, stop)) as trial:
                backend = self._timed(
                    replace(backend, agreement=trial.begin(path, self._config.data, folder)), trial.run
                )
        except ProviderFailed as error:
            if not stop.is_set():
                shutil.rmtree(folder, ignore_errors=True)
            return replace(backend, problem=str(error)[: PROBLEM.limit])
        make_readable(self._folder)
        write_public(folder / VERDICT_FILE, b"")
        return backend

    def _timed(self, backend: Backend, run: Callable[[float, int], Calls]) -> Backend:
        run(0, 2)
        calls = run(WINDOW_S, CALLS)
        why_disturbed = ""
        if backend.provider == CPU:  # waiting for an accelerator is its work
            self._waited = max(self._waited, calls.waited)
            why_disturbed = disturbance(self._waited)
        cost = cost_of_calls(run, calls, self._meter, why_disturbed)
        log_remarks(f"{backend.precision} on {Choice(backend.provider, backend.threads)}", cost)
        latency_ms = cost.latency_ms
        if self._config.max_latency_ms:  # otherwise nothing depends on it, and a sleeping board would stay on for it
            latency_ms = max(latency_ms, time_after_pause(run, is_on_cpu=backend.provider == CPU))
        return replace(backend, latency_ms=latency_ms, energy_mj=cost.energy_mj, source=cost.source)

    def apply(self) -> bool:
        """Settle on a backend, and pass it on to `infer` and the camera. Returns whether it changed. Raises OSError."""
        self._notice_failure()
        record = self._journal.record
        slot = self._runtime.current
        before = self.choice
        own = [each for each in record.backends if slot is not None and each.precision == slot.precision]
        self.choice = self._chosen([each for each in own if not each.problem and self._verdict(each.provider) == ""])
        if (fault := fault_of(own)) != self._faults.get(FAULT, ""):
            self._faults[FAULT] = fault
            log.warning("device %s: %s", self._config.device, fault or "its provider works again")
        if record.backends:  # otherwise those of an earlier release stay until the first timing
            precisions = dict.fromkeys(each.precision for each in record.backends)
            self._journal.note(costs=tuple(filter(None, map(self.cost_at, precisions))))
        engine = self._engines.get(self.choice.provider, "")
        in_use = InUse(*self.choice, engine, self._counts[-1]) if engine else InUse(*self.choice)
        if in_use != self._in_use:
            in_use.write(self._config.state_dir)
            self._in_use = in_use
        return self.choice != before

    def _chosen(self, usable: list[Backend]) -> Choice:
        """Follow the aggregator if its choice is possible, or else apply its rule to the device's own limits."""
        names = [each.provider for each in usable if each.pinned] or [CPU, *(each.provider for each in usable)]
        offered = self._journal.record.backend.partition(":")
        own = choose(usable, saves_energy=self._saves_energy, max_latency_ms=self._config.max_latency_ms)
        own = own or Choice(CPU, self._counts[0 if self._saves_energy else -1])
        threads = next((count for count in self._counts if str(count) == offered[2]), own.threads)
        return Choice(offered[0] if offered[0] in names else own.provider, threads)

    def _verdict(self, provider: str) -> str | None:
        return "" if provider == CPU else verdict_in(self._folder / self._engines.get(provider, provider))

    def _notice_failure(self) -> None:
        """Withdraw the provider in use if `infer` or the camera has seen it fail."""
        slot = self._runtime.current
        known = self._journal.record.backends
        if slot is not None and (problem := self._verdict(self.choice.provider)):
            failed = [each for each in known if each.precision == slot.precision and self.choice.runs(each)]
            self._keep([replace(each, problem=problem[: PROBLEM.limit]) if each in failed else each for each in known])
            self._retry_later()


def merged(known: Sequence[Backend], found: Sequence[Backend]) -> list[Backend]:
    """Replace the results of one precision, and let those of the others follow them.

    If a provider works again, its failures at other precisions are dropped, so that the top rung gets another trial.
    """
    precisions = {each.precision for each in found}
    failed = {each.provider for each in known if each.problem and each.precision in precisions}
    repaired = {each.provider for each in found if each.provider in failed and not each.problem}
    before = {
        (each.provider, each.threads): each for each in known if each.precision in precisions and not each.problem
    }
    now = {(each.provider, each.threads): each for each in found if not each.problem}

    def updated(other: Backend) -> Backend | None:
        way = other.provider, other.threads
        if other.problem:
            return None if other.provider in repaired else other
        return scale_timing(other, before[way], now[way]) if way in before and way in now else other

    return [*filter(None, (updated(each) for each in known if each.precision not in precisions)), *found]


def _without_waiting(disturbed: Backend, earlier: Backend) -> Backend:
    if not earlier.energy_mj or earlier.source is not disturbed.source:
        return disturbed
    scaled_ms = earlier.latency_ms * disturbed.energy_mj / earlier.energy_mj
    return replace(disturbed, latency_ms=min(disturbed.latency_ms, scaled_ms))


def fault_of(backends: list[Backend]) -> str:
    """Report providers only if none of them works: builds include those for devices that few machines have."""
    tried = [each for each in backends if each.provider != CPU]
    if not tried or not all(each.problem for each in tried):
        return ""
    return f"provider {tried[-1].provider}: {tried[-1].problem}; the CPU runs the model"

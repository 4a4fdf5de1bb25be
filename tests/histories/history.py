"""Play, draw and shrink histories. A history is a line of steps: `start trained; forget fir; settle together`."""

import gc
import logging
import random
import shutil
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from fleets import postgres
from histories import currency, shortcuts, steps
from histories.aggregators import SharedExchange
from histories.model_files import watching_the_solver
from histories.violation import Code, Violation
from histories.world import Workshop, World

_ONE_TRAINING = "; ".join(["wait 700"] * 4)
STARTS = {
    "empty": ("", ""),
    "solved": ("empty", "join oak ant bee; join fir bee cat; wait 70"),
    "trained": ("solved", _ONE_TRAINING),
    "two-rungs": ("trained", f"budget fir 60; {_ONE_TRAINING}"),
    "mirrored": ("empty", f"join oak gnu left; join fir gnu left; wait 70; {_ONE_TRAINING}"),
}
"""The fleets that histories begin with, each with the fleet and the steps that it is made of. Each is made once."""
START_WEIGHTS = (1, 2, 4, 3, 2)
WITH_LEAVES = "-with-leaves"
ENDS = ("settle together", "settle together", "settle in-turns")
MEMORY = Path("/dev/shm")


@contextmanager
def workshop(initdb: Callable[[], str] = postgres.initdb) -> Iterator[Workshop]:
    """Prepare this process for histories. PostgreSQL starts when the first one has leaves."""
    with ExitStack() as stack:
        folder = tempfile.TemporaryDirectory(prefix="bitfleet-histories-", dir=MEMORY if MEMORY.is_dir() else None)

        @cache
        def exchange() -> SharedExchange:
            server = stack.enter_context(postgres.running(initdb()))
            return stack.enter_context(closing(SharedExchange(server.new_database())))

        stack.enter_context(shortcuts.installed())
        stack.enter_context(watching_the_solver())
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(100_000)
        logging.disable(logging.ERROR)
        stack.callback(logging.disable, logging.NOTSET)
        yield Workshop(Path(stack.enter_context(folder)), exchange)


class History:
    """A history that is being played. A violation has the steps so far as a note."""

    def __init__(self, shop: Workshop, start: str) -> None:
        self.lines = [f"start {start}"]
        self.world = _started(shop, start)
        self.world.counts.clear()

    def __str__(self) -> str:
        return "; ".join(self.lines)

    def close(self) -> None:
        self.world.close()

    def take(self, line: str) -> None:
        self.lines.append(line)
        try:
            if not _take(self.world, line):
                self.lines.pop()
        except Violation as violation:
            violation.add_note(f"scripts/bench/histories --shrink '{self}'")
            raise


def _take(world: World, line: str) -> bool:
    try:
        is_taken = steps.take(world, line)
        currency.check_current(world)
    except Violation:
        raise
    except Exception as error:
        where = traceback.extract_tb(error.__traceback__)[-1]
        raise Violation(Code.CRASH, f"{error!r} in {where.filename}:{where.lineno}") from error
    return is_taken


def _split(text: str) -> list[str]:
    return [line.strip() for line in text.split(";") if line.strip()]


def _started(shop: Workshop, start: str) -> World:
    if start not in shop.starts:
        shop.starts[start] = _made(shop, start)
    shortcuts.ids.seed(start)
    world = shop.starts[start].loaded(shop.folder / start)
    world.open()
    return world


def _made(shop: Workshop, start: str) -> World:
    name = start.removesuffix(WITH_LEAVES)
    before, lines = STARTS[name]
    if before:
        world = _started(shop, start.replace(name, before))
    else:
        world = World(shop, has_leaves=name != start)
        shutil.rmtree(world.folder, ignore_errors=True)
        world.open()
    with closing(world):
        world.run()
        for line in _split(lines):
            steps.take(world, line)
    world.folder.rename(shop.folder / start)
    return world


def play(shop: Workshop, text: str) -> World:
    """Play a history, and return its closed world. Steps that are impossible are skipped. Raises Violation."""
    first, *lines = _split(text)
    with closing(History(shop, first.removeprefix("start "))) as history:
        for line in lines:
            history.take(line)
    return history.world


@dataclass(frozen=True)
class Outcome:
    """A history up to its end or its violation. `code` is empty if it has none."""

    text: str
    code: str
    detail: str
    counts: Counter[str]
    cpu_s: float

    @property
    def has_leaves(self) -> bool:
        return _split(self.text)[0].endswith(WITH_LEAVES)


def _outcome(shop: Workshop, start: str, lines: Callable[[World], Iterator[str]]) -> Outcome:
    with closing(History(shop, start)) as history:
        began_s = time.process_time()
        code = detail = ""
        try:
            for line in lines(history.world):
                history.take(line)
        except Violation as violation:
            code = violation.code.value
            detail = violation.detail
    counts = history.world.counts + Counter({"current versions checked": len(history.world.judge.checked_versions)})
    return Outcome(str(history), code, detail, counts, time.process_time() - began_s)


def replay(shop: Workshop, text: str) -> Outcome:
    first, *lines = _split(text)
    return _outcome(shop, first.removeprefix("start "), lambda _: iter(lines))


def draw(shop: Workshop, seed: str, count: int, leaves_share: float) -> Outcome:
    """Play `count` random steps, and let the fleet settle."""
    rng = random.Random(seed)
    start = rng.choices(list(STARTS), START_WEIGHTS)[0]
    if rng.random() < leaves_share:
        start += WITH_LEAVES

    def lines(world: World) -> Iterator[str]:
        for _ in range(count):
            yield _random_step(rng, world)
        yield rng.choice(ENDS)

    return _outcome(shop, start, lines)


def _random_step(rng: random.Random, world: World) -> str:
    while True:
        (name,) = rng.choices(list(steps.STEPS), [step.weight for step in steps.STEPS.values()])
        if choices := steps.STEPS[name].choices(world):
            return " ".join([name, *rng.choice(choices)])


def shrink(shop: Workshop, text: str) -> Outcome:
    """Leave out steps, in ever smaller runs, as long as the history breaks its guarantee in the same way."""
    best = replay(shop, text)
    size = len(_split(best.text)) // 2 if best.code else 0
    while size:
        before = best
        at = len(_split(best.text)) - size
        while at >= 1:
            lines = _split(best.text)
            shorter = replay(shop, "; ".join(lines[:at] + lines[at + size :]))
            if shorter.code == best.code and shorter.text != best.text:
                best = shorter
            at = min(at, len(_split(best.text))) - size
        if size > 1 or best is before:
            size //= 2
    return best

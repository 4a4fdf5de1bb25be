"""Lets the tests of a process share the work of bringing a scripted fleet to the point where they begin."""

import shutil
from collections.abc import Callable
from copy import deepcopy
from functools import wraps
from pathlib import Path
from tempfile import mkdtemp

from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder


def built_once(build: Callable[..., Ladder]) -> Callable[..., Ladder]:
    """Call `build(open_fleet, …)` once for each set of arguments, and give every caller a copy of its fleet.

    The copy is a restarted aggregator whose devices have reconnected. The first caller gets one too, so that a test
    behaves the same alone as in the suite.
    """
    originals: dict[str, tuple[Ladder, Path]] = {}

    @wraps(build)
    def copy_of_fleet(open_fleet: Opener, *arguments, **keywords) -> Ladder:
        key = repr((arguments, keywords))
        if key not in originals:
            ladder = build(open_fleet, *arguments, **keywords)
            ladder.fleet.context.store.close()
            state = Path(mkdtemp(dir=Path.home()))  # the run's own home, which outlasts a test's folder
            shutil.copytree(ladder.fleet.folder, state, dirs_exist_ok=True)
            originals[key] = ladder, state
        return _reopened(open_fleet, *originals[key])

    return copy_of_fleet


def _reopened(open_fleet: Opener, original: Ladder, state: Path) -> Ladder:
    fleet = open_fleet(original.fleet.job, state=state, clock=deepcopy(original.fleet.clock))
    ladder, fleet.devices = deepcopy((original, original.fleet.devices), {id(original.fleet): fleet})
    for name, device in fleet.devices.items():
        if name not in ladder.silent:
            device.connect()
    fleet.run()
    return ladder

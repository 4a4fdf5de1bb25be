"""`scripts/test --quick`: a run of less than a minute, for use between edits.

It skips files that import torch or start processes. From every other file it runs the first tests, each with its first
parameters, until they have used `SHARE_S`. It abandons any test that exceeds `LONGEST_S`. So it needs no list, covers
every package, and stays fast as the suite grows.
"""

import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from importlib.abc import MetaPathFinder
from typing import Any

import pytest
from hypothesis import settings

SHARE_S, LONGEST_S = 0.06, 0.25
"""CPU seconds."""


def add_option(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="less than a minute: a little of all that needs no process")


class Quick(MetaPathFinder):
    """The pytest plugin, which also intercepts `import torch`."""

    def __init__(self) -> None:
        self._spent_s: Counter[str] = Counter()
        sys.meta_path.insert(0, self)
        signal.signal(signal.SIGPROF, self._leave)
        settings.register_profile("quick", settings.default, derandomize=True, max_examples=5)
        settings.load_profile("quick")

    def find_spec(self, name: str, *_: Any) -> None:
        if name == "torch":
            pytest.skip("loads torch", allow_module_level=True)

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        files = {item.getparent(pytest.Module) for item in items}
        left_out = {file for file in files if _starts_processes(vars(file.obj).values())}
        first = {item.nodeid.partition("[")[0]: item for item in reversed(items)}
        chosen = {item for item in first.values() if item.getparent(pytest.Module) not in left_out}
        config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
        items[:] = [item for item in items if item in chosen]

    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if self._spent_s[item.location[0]] > SHARE_S:
            pytest.skip("its file has had its share of time")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Iterator[None]:
        self._left = False
        signal.setitimer(signal.ITIMER_PROF, LONGEST_S)
        try:
            return (yield)
        except BaseException:
            if self._left:  # regardless of how the test handled the interruption
                pytest.skip("takes long")
            raise
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)

    def _leave(self, *_: object) -> None:
        self._left = True
        pytest.skip("takes long")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        start_s = time.process_time()
        result = yield
        self._spent_s[item.location[0]] += time.process_time() - start_s
        return result


def _starts_processes(names: Iterable[object]) -> bool:
    """Whether a file imports `subprocess`, or uses a function or class from a file that does."""
    homes = [sys.modules.get(str(getattr(each, "__module__", ""))) for each in names]
    return any(each is subprocess or getattr(each, "subprocess", None) is subprocess for each in [*names, *homes])

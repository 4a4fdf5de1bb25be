"""Runs the rules in `[[camera.when]]`. Each rule has its own thread, so a slow one delays nothing else."""

import json
import os
import signal
import subprocess
import threading
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final

from edge.camera.http_client import post
from edge.camera.model import Names
from edge.camera.outputs.states import State
from edge.camera.sources.frames import CameraError
from edge.camera_config import Rule, program_name
from protocol.classifier.class_names import quoted, simplified

POST_S: Final = 5.0
RUN_S: Final = 30.0
RETRY_S: Final = (1.0, 2.0, 5.0, 10.0)
"""The pauses before a web hook is tried again. The last one repeats."""


def why_never(rule: Rule, answers: Collection[str], regions: Collection[str], names: Names) -> str:
    """Say why a rule cannot apply, for example because of a typo. Returns an empty string if it can."""
    for kind, name, known in (
        ("class", rule.seen and names.title(rule.seen), answers),
        ("region", rule.region, regions),
    ):
        if name and simplified(name) not in map(simplified, known):
            return f"a rule in camera.when waits for the {kind} {quoted(name)}, which does not exist yet"
    return ""


class Action:
    """One rule. A command runs once per answer. A web hook is tried until it succeeds, or until the answer changes.

    Attributes:
        problem: why the last attempt failed, or an empty string.
    """

    def __init__(self, rule: Rule, device: str) -> None:
        self._rule, self._device, self.problem = rule, device, ""
        self._triggered: dict[str, float] = {}
        self._pending: dict[str, State] = {}
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="action", daemon=True).start()

    def update(self, states: Mapping[str, State], names: Names, now_s: float) -> None:
        with self._changed:
            for region, state in states.items():
                if self._triggered.get(region) == state.since_s:
                    continue
                if self._rule.post:
                    self._pending.pop(region, None)
                if self._matches(state, names) and now_s - state.since_s >= self._rule.for_s:
                    self._triggered[region], self._pending[region] = state.since_s, state
                    self._changed.notify()

    def _matches(self, state: State, names: Names) -> bool:
        rule = self._rule
        if rule.region and simplified(rule.region) != simplified(state.region):
            return False
        if state.seen is None:  # only a rule for every change hears that the camera has failed
            return not rule.seen and state.region in self._triggered
        return not rule.seen or simplified(names.title(rule.seen)) == simplified(state.seen)

    def _run(self) -> None:
        failures = 0
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pending)
                state = next(iter(self._pending.values()))
            problem = self._post(state) if self._rule.post else self._execute(state)
            failures = failures + 1 if problem and self._rule.post else 0
            with self._changed:
                self.problem = problem
                if failures:
                    self._changed.wait(RETRY_S[min(failures, len(RETRY_S)) - 1])
                elif self._pending.get(state.region) is state:
                    del self._pending[state.region]

    def _post(self, state: State) -> str:
        """Messages name only the host, because the path of a web hook is usually its secret."""
        body = json.dumps({"device": self._device} | state.as_json()).encode()
        try:
            post(self._rule.post, body, "application/json", POST_S)
        except CameraError as error:
            return f"the web hook at {error}"
        return ""

    def _execute(self, state: State) -> str:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("BITFLEET_")}
        facts = {"device": self._device} | state.as_json()
        environment |= {f"BITFLEET_{name.upper()}": "" if each is None else str(each) for name, each in facts.items()}
        program = program_name(self._rule.run)
        try:
            child = subprocess.Popen(self._rule.run, stdin=subprocess.DEVNULL, env=environment, process_group=0)
        except (OSError, ValueError) as error:
            return f"cannot run {program}: {getattr(error, 'strerror', type(error).__name__)}"
        try:
            return f"{program} exited with status {child.returncode}" if child.wait(RUN_S) else ""
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            child.wait()
            return f"{program} was stopped after {RUN_S:g} s"

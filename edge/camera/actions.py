"""Runs the rules in `[[camera.when]]`. Each rule has its own thread, so a slow one delays nothing else."""

import json
import os
import signal
import subprocess
import threading
import time
from base64 import b64encode
from collections.abc import Collection, Mapping
from contextlib import suppress
from tempfile import NamedTemporaryFile
from typing import Final

from bitfleet.common.number_formats import span
from bitfleet.edge.camera.connections import CameraError, LoginRejected
from bitfleet.edge.camera.http_client import post
from bitfleet.edge.camera.visits import State, Subject
from bitfleet.edge.settings.camera import Rule, program_name
from bitfleet.protocol.classifier.class_names import quoted, simplified
from bitfleet.protocol.classifier.confidence import UNKNOWN

POST_S: Final = 5.0
RUN_S: Final = 30.0
RETRY_S: Final = (1.0, 2.0, 5.0, 10.0)
"""The pauses before a web hook is tried again. The last one repeats."""
REJECTED_S: Final = 300.0
"""The pause after a rejected login. Servers lock an address out after a few."""


def why_never(rule: Rule, states: Collection[State]) -> str:
    """Say why a rule cannot apply, for example because of a typo. Returns an empty string if it can."""
    subjects = [state.subject for state in _watched(rule, states)]
    if not subjects:
        return f"a rule in camera.when waits for the region {quoted(rule.region)}, which does not exist yet"
    known = [_is_called(rule.seen, name, each) for each in subjects for name in (*each.classes, UNKNOWN)]
    if rule.seen and not any(known) and any(each.classes for each in subjects):
        return f"a rule in camera.when waits for the class {quoted(rule.seen)}, which does not exist yet"
    return ""


def _watched(rule: Rule, states: Collection[State]) -> Collection[State]:
    """Select the regions of a rule. It follows a region that was renamed, unless another now has the name."""
    wanted = simplified(rule.region)
    named = [each for each in states if simplified(each.region) == wanted]
    return (named or [each for each in states if simplified(each.subject.region_id) == wanted]) if wanted else states


def _is_called(wanted: str, seen: str, subject: Subject) -> bool:
    return simplified(subject.names.title(wanted)) == simplified(seen)


class Action:
    """One rule. A command runs once per visit. A web hook is tried until it succeeds, or until the answer changes.

    Attributes:
        problem: why the last attempt failed, or an empty string.
    """

    def __init__(self, rule: Rule, device: str) -> None:
        self._rule = rule
        self._device = device
        self.problem = ""
        self._triggered: dict[str, float] = {}
        self._pending: dict[str, State] = {}
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="action", daemon=True).start()

    def update(self, states: Collection[State], now_s: float) -> None:
        with self._changed:
            for state in _watched(self._rule, states):
                region = state.subject.region_id
                if self._triggered.get(region) == state.since_s:
                    continue
                if self._rule.post:
                    self._pending.pop(region, None)
                if self._matches(state) and now_s - state.since_s >= self._rule.for_s:
                    self._triggered[region], self._pending[region] = state.since_s, state
                    self._changed.notify()

    @property
    def is_done(self) -> bool:
        """Whether nothing is running or waits to be tried for the first time."""
        with self._changed:
            return not self._pending or bool(self.problem)

    def _matches(self, state: State) -> bool:
        wanted = self._rule.seen
        if state.seen is None:  # only a rule for every change hears that the camera has failed
            return not wanted and state.subject.region_id in self._triggered
        return not state.is_old and (not wanted or _is_called(wanted, state.seen, state.subject))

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
                elif self._pending.get(state.subject.region_id) is state:
                    del self._pending[state.subject.region_id]

    def _post(self, state: State) -> str:
        """Messages name only the host, because the path of a web hook is usually its secret."""
        picture = {"picture": b64encode(state.picture).decode() or None} if self._rule.picture else {}
        body = json.dumps({"device": self._device} | state.as_json() | picture).encode()
        try:
            post(self._rule.post, body, "application/json", POST_S)
        except LoginRejected as error:
            self.problem = f"the web hook at {error}; the next try is after {span(REJECTED_S)}"
            time.sleep(REJECTED_S)
            return self.problem
        except CameraError as error:
            return f"the web hook at {error}"
        return ""

    def _execute(self, state: State) -> str:
        if not (self._rule.picture and state.picture):
            return self._execute_with({"device": self._device} | state.as_json())
        try:
            with NamedTemporaryFile(prefix="bitfleet-", suffix=".jpg", buffering=0) as file:
                file.write(state.picture)
                return self._execute_with({"device": self._device, "picture": file.name} | state.as_json())
        except OSError as error:
            return f"cannot store the picture for {program_name(self._rule.run)}: {error.strerror}"

    def _execute_with(self, facts: Mapping[str, object]) -> str:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("BITFLEET_")}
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
            return f"{program} was stopped after {span(RUN_S)}"

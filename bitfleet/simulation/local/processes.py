"""A fleet of real processes: starts an aggregator and agents, each with settings and a log, and stops them together.

`in_process` is the other way to run a local fleet.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from math import inf
from pathlib import Path
from types import MappingProxyType
from typing import Any, ClassVar, Final, Self

import psutil
import urllib3

from bitfleet.aggregator.api.client import following
from bitfleet.aggregator.transport.mqtt import exit_with_parent
from bitfleet.errors import Error

EXIT_WITH_PARENT: Final = Path(exit_with_parent.__file__)
"""Ends a child when this process dies, even by SIGKILL."""
GRACE_S: Final = 8.0
NOTHING: Final[Mapping[str, str]] = MappingProxyType({})
MACHINE_VARIABLES: Final = frozenset(
    {"BITFLEET_CACHE", "BITFLEET_EXPORT_CACHE", "BITFLEET_KERNEL", "BITFLEET_NORMAL_PRIORITY"}
)
"""Our only variables that do not describe a fleet or a device."""


class ProcessFailed(SystemExit):
    """A process exited or does not respond. If this is not caught, the program exits with the message."""


def cpu_s(process: psutil.Process) -> float:
    """Return the CPU time that a process has used so far, excluding its children."""
    times = process.cpu_times()
    return float(times.user + times.system)


def bitfleet_command(*arguments: str) -> list[str]:
    """Return the command line of `bitfleet`. Outside a virtual environment, the script may not be next to Python."""
    script = Path(sys.executable).with_name("bitfleet")
    program = [str(script)] if script.exists() else [sys.executable, "-P", "-m", "bitfleet"]
    return [*program, *arguments]


def private_environment() -> dict[str, str]:
    """Return the environment without the owner's settings, which would override those of a private fleet."""
    inherited = os.environ.items()
    return {name: value for name, value in inherited if name in MACHINE_VARIABLES or not name.startswith("BITFLEET_")}


class Child:
    """A child process that writes its output to `log`. `environment` adds to `private_environment`.

    If it `has_pipes`, only its errors go to the log, and a subclass talks to it through standard input and output.
    """

    has_pipes: ClassVar[bool] = False

    def __init__(self, name: str, command: Sequence[str], log: Path, environment: Mapping[str, str] = NOTHING) -> None:
        self.name = name
        self.command = tuple(command)
        self.log = log
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start or restart the process."""
        with self.log.open("ab") as output:
            self._process = subprocess.Popen(
                (sys.executable, "-I", str(EXIT_WITH_PARENT), str(os.getpid()), *self.command),
                stdin=subprocess.PIPE if self.has_pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if self.has_pipes else output,
                stderr=output,
                env=private_environment() | dict(self._environment),
                start_new_session=True,  # a Ctrl-C reaches this process alone, which then ends all children in order
            )

    @property
    def pid(self) -> int:
        """The process id, or 0 before the first start."""
        return self._process.pid if self._process else 0

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the process is running."""
        return self._process.poll() if self._process else None

    def check(self) -> None:
        """Raise ProcessFailed if the child has ended."""
        if self.exit_code is not None:
            raise ProcessFailed(f"{self.name} ended with exit code {self.exit_code}:\n{self.last_lines()}")

    def kill(self) -> None:
        """Send SIGKILL, which is like a power cut."""
        if self._process:
            self._process.kill()
            self._process.wait()

    def send_signal(self, number: int) -> None:
        if self._process:
            self._process.send_signal(number)

    def wait(self, within_s: float) -> int | None:
        """Return the exit code, or None before the first start. Raises TimeoutExpired."""
        return self._process.wait(within_s) if self._process else None

    def stop(self) -> None:
        """Send SIGTERM, then SIGKILL if the process does not exit in time."""
        if self._process is None or self._process.poll() is not None:
            return
        self._process.terminate()
        try:
            self._process.wait(GRACE_S)
        except subprocess.TimeoutExpired:
            self.kill()

    def last_lines(self, count: int = 12) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-count:]) if self.log.exists() else ""

    def until(self, condition: Callable[[], object], what: str, within_s: float = inf, every_s: float = 0.1) -> None:
        """Wait for a condition. Raises ProcessFailed on a timeout, or if the process exits first."""
        give_up_at_s = time.monotonic() + within_s
        while not condition():
            self.check()
            if time.monotonic() > give_up_at_s:
                raise ProcessFailed(f"timed out after {within_s:.0f} s waiting until {what}\n{self.last_lines(20)}")
            time.sleep(every_s)


class AggregatorApiError(Error):
    """The aggregator rejected a request. The message contains its response."""


class AggregatorApi:
    """The administrator's client for the HTTP API of a local aggregator, which is found through its state folder."""

    def __init__(self, url: str, state: Path, timeout_s: float = 40.0) -> None:
        self.url = url
        self._state = state
        authority = str(state / "tls" / "ca.crt") if url.startswith("https:") else None
        self._http = urllib3.PoolManager(
            timeout=timeout_s, retries=urllib3.Retry(3, backoff_factor=0.2), ca_certs=authority
        )

    @classmethod
    def awaited(cls, state: Path, aggregator: Child, within_s: float = inf) -> Self:
        """Wait until the API is listening. Raises ProcessFailed on a timeout, or if the aggregator exits."""
        endpoint = state / "endpoint.json"
        aggregator.until(endpoint.exists, "the aggregator responds", within_s)
        return cls(json.loads(endpoint.read_text())["http"], state)

    def answers(self) -> bool:
        try:
            self.get("/api/v1/status?brief=true")
        except urllib3.exceptions.HTTPError:
            return False
        return True

    def is_online(self, device: str) -> bool:
        return any(row["id"] == device and row["status"] == "online" for row in self.get("/api/v1/devices"))

    def get(self, path: str) -> Any:
        return self._request("GET", path).json()

    def every(self, path: str) -> list[Any]:
        """Read all pages of a list."""
        rows: list[Any] = []
        while path:
            response = self._request("GET", path)
            rows += response.json()
            path = following(path, response.headers.get("Link", ""))
        return rows

    def post(self, path: str, body: Mapping[str, Any] = NOTHING, method: str = "POST") -> Any:
        """Send a command. Return None if the response is empty."""
        answer = self._request(method, path, json=dict(body))
        return answer.json() if answer.data else None

    def put(self, path: str, body: Mapping[str, Any]) -> Any:
        return self.post(path, body, "PUT")

    def join_token(self) -> str:
        """A new token for one device."""
        return str(self.post("/api/v1/tokens", {"uses": 1})["token"])

    def sign_in_link(self) -> str:
        """A link that signs a browser in to the web page, once."""
        return f"{self.url}/login?code={self.post('/api/v1/sign-in-codes')['code']}"

    def metrics(self) -> str:
        return self._request("GET", "/metrics").data.decode()

    def blob(self, digest: str) -> bytes:
        return bytes(self._request("GET", f"/api/v1/blobs/{digest}").data)

    def _request(self, method: str, path: str, **arguments: Any) -> urllib3.BaseHTTPResponse:
        token = (self._state / "admin-token").read_text().strip()
        response = self._http.request(
            method, self.url + path, headers={"Authorization": f"Bearer {token}"}, **arguments
        )
        if response.status >= 400:
            raise AggregatorApiError(
                f"aggregator returned {response.status} for {path}: {response.data.decode()[:300]}"
            )
        return response


class Children(AbstractContextManager["Children"]):
    """A group of child processes. Leaving the block stops them in reverse order. All get `environment`."""

    child_type: type[Child] = Child

    def __init__(self, logs: Path) -> None:
        self.environment = dict[str, str]()
        self._logs = logs
        self._children = list[Child]()

    def start(self, name: str, *arguments: str, environment: Mapping[str, str] = NOTHING) -> Child:
        """Start `bitfleet` with these arguments."""
        command = bitfleet_command(*arguments)
        return self.add(self.child_type(name, command, self._logs / f"{name}.log", {**self.environment, **environment}))

    def add(self, child: Child) -> Child:
        """Start a child as part of the group."""
        self._children.append(child)
        child.start()
        return child

    def start_aggregator(
        self,
        folder: Path,
        settings: Mapping[str, Any],
        job: Mapping[str, Any],
        name: str = "aggregator",
        environment: Mapping[str, str] = NOTHING,
    ) -> Child:
        """Start an aggregator on free ports whose state is in `folder / "aggregator"`."""
        path = configure(folder, settings, job)
        return self.start(name, "serve", "--config", str(path), environment=environment)

    def start_agent(
        self, api: AggregatorApi, name: str, folder: Path, environment: Mapping[str, str] = NOTHING, **settings: Any
    ) -> Child:
        """Start an agent that joins with a new token and keeps its state in `folder`."""
        folder.mkdir(exist_ok=True)
        token = folder / "join-token"
        token.write_text(api.join_token())
        token.chmod(0o600)
        place = {"state_dir": str(folder), "device": name, "aggregator": api.url, "token_file": str(token)}
        environment = {"OMP_NUM_THREADS": "1", **environment}  # the agents share this machine
        path = folder / "edge.toml"
        path.write_text(_toml(place | settings), encoding="utf-8")
        return self.start(name, "run", "--config", str(path), environment=environment)

    @property
    def pids(self) -> list[int]:
        return [child.pid for child in self._children]

    def __exit__(self, *_: object) -> None:
        previous = signal.signal(signal.SIGINT, signal.SIG_IGN)  # a second Ctrl-C must leave no process behind
        try:
            for child in reversed(self._children):
                child.stop()
        finally:
            signal.signal(signal.SIGINT, previous)


class ProcessFleet:
    """An aggregator and its agents, which run for the duration of a `with` block. All their files are in `folder`."""

    start_within_s = 60.0

    def __init__(self, folder: Path, job: Mapping[str, Any] = NOTHING, settings: Mapping[str, Any] = NOTHING) -> None:
        self.folder = folder
        self.job = job
        self.settings = settings
        self.state = folder / "aggregator"
        self.children = Children(folder / "logs")
        self.agents = dict[str, Child]()

    def __enter__(self) -> Self:
        (self.folder / "logs").mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            stack.enter_context(self.children)
            self.aggregator = self.start_aggregator()
            self.api = AggregatorApi.awaited(self.state, self.aggregator, self.start_within_s)
            self._stop = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.close()

    def start_aggregator(self) -> Child:
        return self.children.start_aggregator(self.folder, self.settings, self.job)

    def start_agent(self, name: str, environment: Mapping[str, str] = NOTHING, **settings: Any) -> Child:
        """Start an agent whose state is in `folder / name`."""
        self.agents[name] = self.children.start_agent(self.api, name, self.folder / name, environment, **settings)
        return self.agents[name]

    def check(self) -> None:
        """Raise ProcessFailed if a process has ended."""
        for child in (self.aggregator, *self.agents.values()):
            child.check()

    def until(self, condition: Callable[[], object], what: str, within_s: float = inf, every_s: float = 0.2) -> None:
        """Wait for a condition. Raises ProcessFailed on a timeout, or if a process exits first."""

        def is_met() -> object:
            if not (met := condition()):
                self.check()
            return met

        self.aggregator.until(is_met, what, within_s, every_s)


def configure(folder: Path, settings: Mapping[str, Any], job: Mapping[str, Any]) -> Path:
    """Write an aggregator's configuration file into `folder`: free ports, and its state beside the file."""
    usual = {"state_dir": str(folder / "aggregator"), "http_port": 0, "broker_port": 0}
    path = folder / "aggregator.toml"
    path.write_text(f"{_toml({**usual, **settings})}\n[job]\n{_toml(job)}", encoding="utf-8")
    return path


def _toml(table: Mapping[str, Any]) -> str:
    """Format simple values, which look the same in TOML and JSON."""
    return "".join(f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in table.items())

"""Text from devices, operators and files is displayed everywhere, and interpreted nowhere.

The fields come from the messages and requests themselves, so new ones are covered automatically.
"""

import json
import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, replace
from itertools import count
from typing import Any

import pytest
import urllib3
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families
from pydantic import BaseModel
from support.commands.in_process import app
from support.fleets.api_contexts import ADMIN, TOKEN, api_context_of
from support.fleets.fleet import JOB, TOPICS, Fleet, ScriptedDevice
from support.fleets.web_page import Html, PageUser, page_app
from support.inputs.foreign import TEXTS, is_harmless, is_shown, own_colours_removed
from typer.testing import CliRunner

from bitfleet.aggregator.api.app import build_app, serve_http
from bitfleet.aggregator.api.client import Client
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.views import changes, members, models
from bitfleet.aggregator.dashboard.app import PAGES
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.members.rollout_plan import RolloutPlan
from bitfleet.aggregator.server import logs
from bitfleet.aggregator.server.home_assistant import HomeAssistant
from bitfleet.aggregator.server.metrics import Metrics
from bitfleet.aggregator.storage.feed import watch_changes
from bitfleet.cli import command_of
from bitfleet.commands.table import COMMANDS
from bitfleet.protocol.wire.messages import AgentOffer, Birth, Decline, DeclineReason, Offer, Telemetry
from bitfleet.protocol.wire.release import SlotContents
from bitfleet.protocol.wire.schema import Text

EXAMPLES = settings(max_examples=4, derandomize=True, database=None, phases=[Phase.generate])
"""Each example fills every field and reads every output, so a few are enough."""
SENT = {
    f"{message.__name__}.{item.name}": item.metadata["kind"].limit
    for message in (Birth, Telemetry, Decline)
    for item in fields(message)
    if isinstance(item.metadata["kind"], Text) and item.name != "task"
}
"""The free-text fields of devices, and their maximum lengths. `task` refers to an offer."""
ASKED = {"TokenRequest": "/tokens", "QuarantineRequest": "/devices/pi-0/quarantine"}
"""The free-text fields of operators, by their names in the API."""
LABELS = {"GroupRequest.group", "NameRequest.name", "TokenRequest.group"} | {
    f"ClassesRequest.{name}" for name in ("name", "same_as", "new_name")
}
"""Names that are rejected if they contain unprintable characters (`members.labels`, `class_names`)."""
TYPED = {
    f"{name}.{key}": 200
    for name, model in (vars(changes) | vars(models) | vars(members)).items()
    if isinstance(model, type) and issubclass(model, BaseModel) and name.endswith("Request") and name != "JoinRequest"
    for key, item in model.model_fields.items()
    if item.annotation is str and not any(getattr(each, "pattern", None) for each in item.metadata)
    if f"{name}.{key}" not in LABELS
}
"""Free text that an operator enters."""
COMMIT = "bundle's commit"
CLASS = "d\u202eog\x1b[2J"
"""A class of one device, which the operator is asked about."""
TABLES = {
    "status": ("Telemetry.lifecycle", "QuarantineRequest.reason"),
    "explain": ("QuarantineRequest.reason",),
    "tokens": ("TokenRequest.note",),
    "audit": ("TokenRequest.note", "QuarantineRequest.reason"),
    "agents list": (COMMIT, "Birth.failure"),
    "agents devices": ("Birth.version", "Birth.failure"),
}
"""Which text each command shows."""
ANSWERS = ("/status", "/devices/pi-0", "/rounds/1", "/tokens", "/audit?newest_first=true", "/agents", "/agents/devices")
"""API responses that together show everything."""

PROCESS = {"version", "implementation", "major", "minor", "patchlevel"}
"""Labels of the metrics that the Prometheus library adds about Python."""


class Log(logging.Handler):
    """The aggregator's log, as text and as JSON."""

    def __init__(self) -> None:
        super().__init__()
        self.forms = logs.formatter(logs.TEXT, "test"), logs.formatter(logs.JSON, "test")
        self.lines: list[tuple[str, ...]] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(tuple(form.format(record) for form in self.forms))


@dataclass(repr=False)
class Place:
    """A fleet, and every output that shows its text."""

    fleet: Fleet
    api: ApiContext
    url: str
    log: Log
    idle: Iterator[tuple[ScriptedDevice, Offer]]
    number: Iterator[int]

    def fill(self, said: Mapping[str, str]) -> None:
        """Devices and operators fill every field."""
        device = self.fleet.devices["pi-0"]
        device.say_birth(**_of(said, "Birth"))
        telemetry = Telemetry("", "", 0.0, 0, 0, 0, 0.0)
        device.send(TOPICS.device(device.name, "tele"), replace(telemetry, **_of(said, "Telemetry")))
        decliner, offer = next(self.idle)
        decline = Decline(offer.task, DeclineReason.BUSY, retry_after_s=0.0, **_of(said, "Decline"))
        decliner.send(TOPICS.response(decliner.name, offer.task), decline)
        for name in {field.partition(".")[0] for field in TYPED}:
            Client(self.url, TOKEN).post(ASKED[name], _of(said, name))
        self._try_agent(said[COMMIT], said["Birth.failure"])

    def _try_agent(self, commit: str, failure: str) -> None:
        """Roll out a new agent to the only device that accepts it, where it fails."""
        shared, number, tester = self.fleet.shared, next(self.number), self.fleet.devices["tester"]
        digest = shared.blobs.put(str(number).encode())
        plan = RolloutPlan(shares=(1.0,), tolerance=0.0, soak_s=1.0)
        contents = SlotContents(f"0.2.{number}", "arm64", "3.13", commit)
        rollout.add_agent(shared, contents.version, contents, digest, 1, bytes(64), plan)
        rollout.advance(shared)
        self.fleet.deliver()
        offer = tester.take(AgentOffer)[-1]
        tester.say_birth(failed_agent=offer.digest, failed_attempt=offer.attempt, failure=failure)
        rollout.advance(shared)

    def printed(self, command: str, **environment: str) -> str:
        """What a command prints, by default into a pipe."""
        variables = {"COLUMNS": None, "BITFLEET_TOKEN": TOKEN, **environment}
        line = [*command.split(), "--url", self.url]
        ran = CliRunner().invoke(app, line, env=variables, catch_exceptions=False)
        assert ran.exit_code == 0, ran.output
        return ran.output

    def pages(self) -> list[Html]:
        """Every page as an administrator sees it."""
        user = PageUser(page_app(self.api))
        return [user.read(page.path.format(name="pi-0", number=1)) for page in PAGES]


def _of(said: Mapping[str, str], kind: str) -> dict[str, str]:
    return {name.partition(".")[2]: text for name, text in said.items() if name.startswith(f"{kind}.")}


def _commands(command: Any, name: str = "") -> Iterator[str]:
    """Every command that answers with a table or JSON."""
    for part, each in getattr(command, "commands", {}).items():
        yield from _commands(each, f"{name} {part}".strip())
    if {"url", "as_json"} <= {option.name for option in command.params}:
        yield name


QUERIES = {
    name if name.endswith(" list") and name.count(" ") == 1 else name.removeprefix(f"{word} ")
    for word, entry in COMMANDS.items()
    if entry.extra == "aggregator"
    for name in _commands(command_of(entry), word)
}


def _texts(value: Any) -> Iterator[str]:
    """Every text in a JSON value."""
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list):
        for each in value:
            yield from _texts(each)
    elif isinstance(value, str):
        yield value


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    fleet, log = Fleet(tmp_path_factory.mktemp("foreign"), replace(JOB, rounds=2)), Log()
    watch_changes(fleet.context.store, logs.change)
    fleet.connected("tester", birth={"build": "arm64-3.13"})
    fleet.connected("named", birth={"classes": ("cat", CLASS), "class_source": "folders"})
    devices = fleet.connected(*(f"pi-{number}" for number in range(EXAMPLES.max_examples + 2)))
    fleet.run()
    idle = ((device, device.offer()) for device in devices[1:])
    metrics = Metrics(fleet.shared, connected=lambda: True, waiting=lambda: 0, lag_s=lambda: 0.0)
    api, logger = api_context_of(fleet, registry=metrics.registry), logging.getLogger("bitfleet.aggregator")
    level = logger.level
    logger.addHandler(log)
    logger.setLevel(logging.INFO)
    with serve_http(build_app(api), "127.0.0.1", 0) as url:
        yield Place(fleet, api, url, log, idle, count(1))
    logger.removeHandler(log)
    logger.setLevel(level)
    fleet.context.store.close()


@pytest.mark.scenario
@pytest.mark.filterwarnings("ignore:Generating overly large repr")
@EXAMPLES
@given(
    said=st.fixed_dictionaries(
        {
            name: TEXTS.map(lambda text, limit=limit: text[:limit])
            for name, limit in {**SENT, **TYPED, COMMIT: 12}.items()
        }
    )
)
def test_what_devices_and_operators_write_is_text_everywhere(place: Place, said: dict[str, str]) -> None:
    place.log.lines.clear()
    place.fill(said)

    others = {"logs", "forget", "export"}  # these contact the device itself, remove it, or write files
    others.add("cancel-change")  # it needs a change that is incomplete
    for name in QUERIES - others:
        command = "explain pi-0" if name == "explain" else name
        out = place.printed(command)
        assert is_harmless(out)
        assert [field for field in TABLES.get(name, ()) if not is_shown(said[field], out)] == []
        assert is_harmless(own_colours_removed(place.printed(command, FORCE_COLOR="1", COLUMNS="60")))

    assert any(is_shown(said["Birth.failure"], people) for people, _ in place.log.lines)
    for people, programs in place.log.lines:
        assert is_harmless(people)
        assert "\n" not in people + programs
        assert json.loads(programs)["fleet"] == "test"

    http = Client(place.url, TOKEN)
    answered = [text for path in ANSWERS for text in _texts(http.get(path))]
    assert [name for name, text in said.items() if not any(text in one for one in answered)] == []

    drawn = [page.text for page in place.pages()]
    assert all(is_harmless(text) for text in drawn)
    assert any(is_shown(said["QuarantineRequest.reason"], text) for text in drawn)
    assert any(is_shown(CLASS, text) for text in drawn)

    series = urllib3.request("GET", f"{place.url}/metrics", headers=ADMIN).data.decode()
    labels = {
        label for family in text_string_to_metric_families(series) for one in family.samples for label in one.labels
    }
    assert labels
    assert (
        labels
        <= {"job", "state", "code", "kind", "form", "precision", "direction", "purpose", "source", "step", "le"}
        | {"answer", "severity", "use"}
        | PROCESS
    )

    told: dict[str, Any] = {}
    home = HomeAssistant(
        "homeassistant", place.fleet.shared, lambda topic, data: told.update({topic: json.loads(data)})
    )
    home._publish_all({"pi-0"})
    config, state = home.topics("pi-0")
    assert told[config]["device"]["model"] == said["Birth.processor"]
    assert told[state]["doing"] == said["Telemetry.lifecycle"].lower()

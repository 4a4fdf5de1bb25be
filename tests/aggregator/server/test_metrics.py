"""Prometheus metrics agree with the store, have few label values, and appear on the Grafana dashboard."""

from typing import Any

import grafana
import httpx
import promql_parser
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families as parse
from prometheus_client.samples import Sample
from support.fleets.api_contexts import ADMIN, api_context_of, is_problem, served
from support.fleets.fleet import Fleet, trained

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.energy import energy_view
from bitfleet.aggregator.api.queries.rounds import update_views
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.server.metrics import Metrics
from bitfleet.aggregator.storage.tables import Export
from bitfleet.protocol.wire.messages import Status

LABELS = {"job", "state", "precision", "purpose", "source", "code", "kind", "form", "direction", "step", "le", "answer"}
LABELS |= {"severity", "use"}
ALERTS = grafana.BOARD.with_name("alerts.yml")
PLATFORM = {"version", "implementation", "major", "minor", "patchlevel"}


def metrics_of(fleet: Fleet) -> Metrics:
    return Metrics(fleet.shared, connected=lambda: True, waiting=lambda: 5, lag_s=lambda: 0.25)


@pytest.fixture
def samples(fleet: Fleet) -> list[Sample]:
    """Scrape a fleet that has trained a round, and has an unknown and a revoked device."""
    metrics = metrics_of(fleet)
    fleet.shared.timed = metrics.timed
    trained(fleet)
    handlers.on_message(fleet.shared, "bitfleet/v1/test/d/nobody/state", b"nonsense")
    fleet.join("b")
    fleet_commands.revoke(fleet.shared, "b")
    with fleet.context.store.transaction() as session:
        session.get_one(Export, (1, "W8A8")).accuracy = 0.9
    with served(api_context_of(fleet, registry=metrics.registry)) as url:
        text = httpx.get(f"{url}/metrics", headers=ADMIN, trust_env=False).text
    return [sample for family in parse(text) for sample in family.samples]


def value(samples: list[Sample], name: str, **labels: str) -> float:
    (found,) = [sample.value for sample in samples if sample.name == f"bitfleet_{name}" and sample.labels == labels]
    return found


def test_the_metrics_match_the_store(samples: list[Sample], fleet: Fleet) -> None:
    assert value(samples, "rounds", job="main", state="announced") == 1
    assert value(samples, "updates_total", code="accepted") == 1
    assert value(samples, "devices", state="online", precision="W8A8") == 1
    assert value(samples, "devices", state="revoked", precision="undecided") == 1
    assert (value(samples, "model_version", job="main"), value(samples, "round_number", job="main")) == (1, 1)
    ((_, code),) = fleet.refusals()
    assert value(samples, "model_accuracy", job="main", precision="W8A8") == 0.9
    assert value(samples, "refused_messages_total", code=code) == 1
    with fleet.context.store.reading() as session:
        ledger, _ = energy_view(session, None, None)
        (update,) = update_views(session).rows
    assert value(samples, "update_bytes_total", form="sent") == update.payload_bytes
    assert value(samples, "update_bytes_total", form="fp32") == update.fp32_bytes
    for total in ledger.totals:
        joules = value(samples, "energy_joules_total", purpose=total.purpose, source=total.source)
        assert joules == pytest.approx(total.energy_mj / 1000)


def test_the_metrics_match_the_process(samples: list[Sample]) -> None:
    assert (value(samples, "coordinator_queue_length"), value(samples, "coordinator_lag_seconds")) == (5, 0.25)
    assert (value(samples, "broker_connected"), value(samples, "paused", job="main")) == (1, 0)
    assert value(samples, "disk_free_bytes") > 1e6
    assert value(samples, "database_bytes") > 1e4
    for step in ("merge", "export"):
        assert value(samples, "step_seconds_count", step=step) == 1
        assert 0 < value(samples, "step_seconds_sum", step=step) < 60
    assert any(sample.name == "process_resident_memory_bytes" and sample.value > 1e7 for sample in samples)


def test_no_label_grows_with_the_fleet(samples: list[Sample]) -> None:
    for sample in samples:
        assert set(sample.labels) <= (PLATFORM if sample.name.startswith("python_info") else LABELS), sample
        assert not {"a", "b", "nobody"} & set(sample.labels.values()), sample


def test_metrics_need_a_token_if_reading_does(fleet: Fleet) -> None:
    with served(api_context_of(fleet)) as url:
        is_problem(httpx.get(f"{url}/metrics", trust_env=False), 401, "admin-token")
        accept = {"Accept": "application/openmetrics-text; version=1.0.0"}
        answer = httpx.get(f"{url}/metrics", headers=ADMIN | accept, trust_env=False)
        assert answer.headers["content-type"].startswith("application/openmetrics-text")
        assert answer.text.endswith("# EOF\n")


# --- the board ---


@pytest.mark.scenario
def test_the_dashboard_matches_its_script_and_uses_existing_metrics(samples: list[Sample]) -> None:
    assert grafana.BOARD.read_text() == grafana.text(), "run scripts/grafana"
    names = {sample.name for sample in samples}
    labels = {sample.name: set(sample.labels) for sample in samples}
    panels = [panel for panel in grafana.board()["panels"] if panel["type"] != "row"]
    asked = set()
    for query in (target["expr"] for panel in panels for target in panel["targets"]):
        for selector in selectors(promql_parser.parse(query.replace("$__rate_interval", "5m"))):
            assert selector.name in names, f"{query}: no such figure"
            matched = {matcher.name for matcher in selector.matchers.matchers}
            assert matched <= labels[selector.name], f"{query}: no such label"
            asked.add(selector.name)
    ours = {
        name for name in names if name.startswith("bitfleet_") and not name.endswith(("_created", "_sum", "_count"))
    }
    assert asked - {"process_resident_memory_bytes"} == ours, "every figure of ours is on the board"


def selectors(query: Any) -> list[Any]:
    """Every selection of series in a query."""
    if isinstance(query, promql_parser.VectorSelector):
        return [query]
    if isinstance(query, promql_parser.MatrixSelector):
        return [query.vector_selector]
    parts = [getattr(query, name, None) for name in ("expr", "lhs", "rhs")] + list(getattr(query, "args", []) or [])
    return [found for part in parts if part is not None for found in selectors(part)]


def test_the_panels_do_not_overlap() -> None:
    cells = set()
    for panel in grafana.board()["panels"]:
        place = panel["gridPos"]
        for x in range(place["x"], place["x"] + place["w"]):
            for y in range(place["y"], place["y"] + place["h"]):
                assert x < grafana.WIDTH
                assert (x, y) not in cells, panel["title"]
                cells.add((x, y))


def test_alerts_use_existing_metrics_and_kinds(samples: list[Sample]) -> None:
    rules = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
    found = [selector for rule in rules for selector in selectors(promql_parser.parse(rule["expr"]))]
    assert {selector.name for selector in found} <= {sample.name for sample in samples} | {"up"}
    matchers = [matcher for selector in found for matcher in selector.matchers.matchers if matcher.name == "kind"]
    *own_alerts, others = (set(matcher.value.split("|")) for matcher in matchers)
    assert set().union(*own_alerts) < others < set(Kind)


def test_a_device_that_sleeps_on_a_schedule_is_offline_only_when_overdue(fleet: Fleet) -> None:
    def states() -> set[str]:
        families = [each for each in metrics_of(fleet).registry.collect() if each.name == "bitfleet_devices"]
        return {sample.labels["state"] for sample in families[0].samples}

    (device,) = fleet.connected("a")
    device.say_birth(sync_s=600.0)
    device.say_state(Status.OFFLINE)
    assert states() == {"sleeping"}
    fleet.clock.pass_(3600)
    assert states() == {"offline"}

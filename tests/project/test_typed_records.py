"""The aggregator reads its JSON columns through typed records and named SQL expressions."""

import ast
import json
import re
from collections.abc import Iterator
from dataclasses import MISSING, fields
from pathlib import Path

import pytest

from bitfleet.aggregator.planner.records import (
    Alternative,
    DeviceChoice,
    DeviceInfo,
    DeviceReport,
    NeverReportedError,
    Record,
)
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.wire.messages import Birth, Telemetry

pytestmark = pytest.mark.quick

AGGREGATOR = Path(__file__).parents[2] / "aggregator"
SOURCES = [path for path in sorted(AGGREGATOR.rglob("*.py")) if path.relative_to(AGGREGATOR).parts[0] != "storage"]
BY_KEY = re.compile(r"""\b(birth|terms|decision|telemetry)("\])?(\[["']|\.get\(["'])""")
COLUMNS = {"birth", "terms", "decision", "telemetry"}


def aliases(source: str) -> Iterator[int]:
    """Yield the lines that give a JSON column another name, under which `BY_KEY` would miss it."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr):
            values = node.value.elts if isinstance(node.value, ast.Tuple) else [node.value]
            for value in values:
                if isinstance(value, ast.Attribute) and value.attr in COLUMNS - {"terms"}:
                    yield node.lineno


@pytest.mark.scenario
def test_only_storage_reads_a_json_column_by_key() -> None:
    found = []
    for path in SOURCES:
        source = path.read_text()
        lines = [number for number, line in enumerate(source.splitlines(), 1) if BY_KEY.search(line)]
        found += [f"{path}:{number}" for number in (*lines, *aliases(source))]
    assert found == [], "use Device.info, report or choice, RoundTerms, or bitfleet.aggregator.storage.columns"


@pytest.mark.parametrize(("record", "message"), [(DeviceInfo, Birth), (DeviceReport, Telemetry)])
def test_a_record_has_every_field_of_its_message(record: type[Record], message: type[Birth | Telemetry]) -> None:
    blank = record.view({})
    for each in fields(message):
        value = getattr(blank, each.name)
        if each.default is not MISSING:
            assert value == each.default or not (value or each.default), each.name


def test_a_device_that_never_reported_has_no_info() -> None:
    device = Device(id="new")
    assert not device.has_info
    assert device.info_or_blank.samples == 0
    with pytest.raises(NeverReportedError, match="new"):
        _ = device.info


def test_a_record_stores_only_the_given_fields_as_json() -> None:
    choice = DeviceChoice(needs=[Alternative(precision="w4a8")]) | DeviceChoice(wants="w2a8")
    assert json.dumps(choice.stored) == '{"needs": [{"precision": "w4a8"}], "wants": "w2a8"}'
    assert [each.precision for each in choice.alternatives] == ["w4a8"]
    assert choice.feasible


def test_a_view_neither_copies_nor_changes_its_column() -> None:
    device = Device(id="a", birth={"samples": 3})
    assert device.info.stored is device.birth
    with pytest.raises(AttributeError, match="read-only"):
        device.info.samples = 4  # type: ignore[misc]

"""The audit log as an auditor reads it: complete, in words, filtered, and as a spreadsheet."""

import csv
import io
import json
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import httpx
import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError
from support.fleets.api_contexts import ADMIN, api_context_of, client_of, run_command
from support.fleets.fleet import Fleet
from support.inputs.bundles import small_bundle

from bitfleet.aggregator.api.users import DAY_S, ENTRIES_PER_DAY
from bitfleet.aggregator.api.views.audit import describe_details
from bitfleet.aggregator.roles import ANONYMOUS, LOCAL, Actor, Role
from bitfleet.aggregator.storage import audit, waiting_audit
from bitfleet.aggregator.storage.audit import AuditedCommand
from bitfleet.aggregator.storage.tables import Audit, Model

GRACE = Actor("grace", Role.OPERATOR)


@pytest.fixture
def http(fleet: Fleet) -> Iterator[httpx.Client]:
    with client_of(api_context_of(fleet)) as client:
        client.headers.update(ADMIN)
        yield client


def record(fleet: Fleet, *commands: AuditedCommand, day: int = 1, outcome: str = audit.DONE) -> None:
    at = datetime(2026, 11, day, 23, 59).astimezone().timestamp()
    with fleet.shared.store.transaction() as session:
        for command in commands:
            audit.record(session, command, at, outcome)


def test_filters(http: httpx.Client, fleet: Fleet) -> None:
    record(fleet, AuditedCommand(Actor("pi-1", Role.DEVICE), "join", "pi-1"))
    record(fleet, AuditedCommand(GRACE, "release", "", {"devices": ["pi-1", "pi-2"]}), day=2)
    record(fleet, AuditedCommand(LOCAL, "revoke", "", {"devices": ["pi-10", "pi-2"]}), day=3, outcome="unknown")
    for options, wanted in {
        "--who grace": ["release"],
        "--device pi-1": ["release", "join"],
        "--action join": ["join"],
        "--only people": ["revoke", "release"],
        "--only devices": ["join"],
        "--only rejected": ["revoke"],
        "--since 2026-11-02 --until 2026-11-02": ["release"],
    }.items():
        assert [row["action"] for row in json.loads(run_command(http, "audit", "--json", *options.split()))] == wanted


@pytest.mark.scenario
def test_more_than_a_page_of_entries_can_be_read(http: httpx.Client, fleet: Fleet) -> None:
    record(fleet, *[AuditedCommand(GRACE, "pause")] * 1003)
    assert len(json.loads(run_command(http, "audit", "--last", "1002", "--json"))) == 1002
    lines = http.get("/api/v1/audit.csv").text.splitlines()
    assert len(lines) == 1004
    assert run_command(http, "audit", "--csv").splitlines() == lines


def test_no_cell_of_the_csv_file_is_a_formula(http: httpx.Client, fleet: Fleet) -> None:
    texts = ["=1+1", "+1", "-1", "@SUM(A1)", " =1", "\t=1", "a\r\n=1", "a;=1+1;", 'a";"=1', "Küche, oben"]
    record(fleet, *(AuditedCommand(GRACE, "shut_out", each, {"reason": each}) for each in texts))
    content = http.get("/api/v1/audit.csv").content.decode("utf-8-sig")
    for delimiter in ",;":
        cells = [cell.strip() for row in csv.reader(io.StringIO(content), delimiter=delimiter) for cell in row]
        assert [cell for cell in cells if cell.startswith(tuple("=+-@"))] == []
    objects = [row["object"] for row in csv.DictReader(io.StringIO(content))]
    assert (len(objects), objects[0], objects[-1]) == (len(texts), "Küche, oben", "'=1+1")


def test_rollouts_are_described_in_words_also_in_old_entries(http: httpx.Client, fleet: Fleet) -> None:
    http.post("/api/v1/agents", params={"signature": "0" * 128, "shares": [0.2, 1]}, content=small_bundle())
    record(fleet, AuditedCommand(LOCAL, "add_agent", "0.1", {"plan": "Plan(shares=(0.2, 1.0), soak_s=600.0)"}))
    record(fleet, AuditedCommand(Actor("rollout", Role.OPERATOR), "stop_agent", "0.1"), outcome="1 of 6 devices failed")
    fleet.upgrade()
    with client_of(api_context_of(fleet)) as upgraded:
        new, old, stopped = upgraded.get("/api/v1/audit").json()
        assert upgraded.get("/api/v1/audit?only=rejected").json() == []
    assert "stages 20%, 100%" in describe_details(new["detail"])
    assert describe_details(old["detail"]) == "stages 20%, 100%; each stage lasts 10 min"
    assert describe_details({"joules": "88 Wh for 30 days"}) == "88 Wh for 30 days"
    assert (stopped["outcome"], stopped["detail"]) == ("done", {"reason": "1 of 6 devices failed"})


def test_wrong_tokens_are_recorded_but_cannot_flood_the_log(fleet: Fleet) -> None:
    api = api_context_of(fleet)
    for number in range(ENTRIES_PER_DAY + 5):
        assert (
            api.identify("a-secret", f"127.0.1.{number}") is api.identify("a-secret", f"127.0.1.{number}") is ANONYMOUS
        )
    assert len({row.who for row in fleet.rows(Audit)}) == len(fleet.rows(Audit)) == ENTRIES_PER_DAY
    fleet.clock.pass_(DAY_S)
    api.identify("a-secret", "127.0.2.1")
    last = fleet.rows(Audit)[-1]
    assert (last.who, last.action, last.object, last.detail) == ("127.0.2.1", "wrong_token", "", {})


def test_downloads_of_users_are_recorded_and_those_of_devices_are_not(fleet: Fleet) -> None:
    path = f"/api/v1/blobs/{fleet.rows(Model)[0].digest}"
    with client_of(api_context_of(fleet)) as http:
        assert http.get(path).content == http.get(path, headers=ADMIN).content
    assert [(row.who, row.action, row.detail["version"]) for row in fleet.rows(Audit)] == [(LOCAL.name, "download", 0)]


def test_a_backup_is_recorded_once_even_if_the_first_try_fails(
    http: httpx.Client, fleet: Fleet, tmp_path: Path
) -> None:
    def rename(old: str, new: str) -> None:
        with fleet.shared.store.transaction() as session:
            session.execute(text(f"ALTER TABLE {old} RENAME TO {new}"))

    target = str(tmp_path / "fleet.tar")
    run_command(http, "backup", target, "--state", str(fleet.folder))
    (fleet.folder / f"{waiting_audit.PREFIX}0.json").write_text("{")
    rename("audit", "away")
    with pytest.raises(OperationalError):
        audit.collect(fleet.folder, fleet.shared.store)
    rename("away", "audit")
    for _ in range(2):
        audit.collect(fleet.folder, fleet.shared.store)
    assert [(row.action, row.detail) for row in fleet.rows(Audit)] == [("backup", {"file": target})]

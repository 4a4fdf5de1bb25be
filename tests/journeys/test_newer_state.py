"""State that a later release has written is either used correctly, or refused unchanged."""

import json
import sqlite3
from contextlib import closing
from hashlib import sha256

import pytest
from support.fleets.stored_archives import serve, unpack

import bitfleet
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.tables import SCHEMA
from bitfleet.edge.inference.runtime import SLOTS_FILE
from bitfleet.edge.storage import journal
from bitfleet.edge.storage.files import JOURNAL_FILE, MODELS_FOLDER

pytestmark = [pytest.mark.processes, pytest.mark.slow]
LATER = {"of_a_later_release": 1}
ROUTES = ("status", "rounds", "ladder", "devices", "devices/kitchen", "models", "problems", "energy")
LAST_THAT_FAILS_ON_NEW_KEYS = 15


@pytest.fixture
def folder(tmp_path):
    unpack("2db4d125/patches.tar.xz", tmp_path)
    return tmp_path


def change_column(folder, table: str, column: str, change) -> None:
    with closing(sqlite3.connect(folder / "fleet" / DATABASE)) as database, database:
        for row, text in database.execute(f"SELECT rowid, {column} FROM {table}").fetchall():
            changed = json.dumps(change(json.loads(text)))
            database.execute(f"UPDATE {table} SET {column} = ? WHERE rowid = ?", (changed, row))


def with_later_keys(record: dict) -> dict:
    """Add a key to a record, and to the records in its lists and its account."""

    def extended(name, value):
        if isinstance(value, list):
            return [each | LATER if isinstance(each, dict) else each for each in value]
        return value | LATER if value and name in {"account", "budget_use"} else value

    return {name: extended(name, value) for name, value in record.items()} | LATER


def test_releases_that_fail_on_new_keys_refuse_an_upgraded_database(folder):
    with serve(folder), closing(sqlite3.connect(folder / "fleet" / DATABASE)) as database:
        assert database.execute("SELECT version_num FROM alembic_version").fetchall() == [(SCHEMA,)]
    assert int(SCHEMA) > LAST_THAT_FAILS_ON_NEW_KEYS


def test_the_aggregator_skips_keys_that_it_does_not_know(folder):
    change_column(folder, "rounds", "terms", with_later_keys)
    for column in ("birth", "telemetry", "decision"):
        change_column(folder, "devices", column, with_later_keys)
    with serve(folder) as (_, http):
        assert {route: http.get(f"/api/v1/{route}").status_code for route in ROUTES} == dict.fromkeys(ROUTES, 200)
        assert http.get("/readyz").json()["ready"]


def test_a_device_skips_keys_that_it_does_not_know(folder):
    slots = folder / "kitchen" / MODELS_FOLDER / SLOTS_FILE
    slots.write_text(json.dumps([each | LATER for each in json.loads(slots.read_text())]))
    with bitfleet.device(folder / "kitchen") as model:
        assert "fox" in model.classes

    stored = (folder / "kitchen" / JOURNAL_FILE).read_bytes()
    plain = json.loads(stored.partition(b"\n")[2])
    body = json.dumps(plain | LATER | {"judgement": plain["judgement"] | LATER}).encode()
    assert journal.load(sha256(body).hexdigest().encode() + b"\n" + body) == journal.load(stored)

"""A leaf of the last release keeps working under today's root. Its code comes from git."""

import sqlite3
from contextlib import closing, suppress

import pytest
from compatibility import release
from fleets import postgres
from support.fleets.last_release import last_release
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs
from support.servers.programs import needs

from bitfleet.aggregator.transport.leaves.exchange import Exchange, ExchangeError
from bitfleet.simulation.local.photo_fleet import link
from bitfleet.simulation.local.processes import AggregatorApi, Children

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]
WITHIN_S = 300.0
JOB = {"flips": "none", "gather_s": 0.0, "epochs": 1, "precisions": ["W8A8"]}


def test_its_device_gets_a_model_and_fine_tunes_it(tmp_path):
    for name in ("released", "root", "north"):
        (tmp_path / name).mkdir()
    released = {"PYTHONPATH": release.check_out(last_release(), tmp_path / "released")["PYTHONPATH"]}
    link(tmp_path / "pictures", {name: photographs(name)[:20] for name in ("flower", "pagoda", "person")})
    write_network(tmp_path / "small")

    def serve(name, settings, job, **options):
        settings = {"broker": "embedded", "page": False, **settings}
        child = children.start_aggregator(tmp_path / name, settings, job, name, **options)
        return child, AggregatorApi.awaited(tmp_path / name / "aggregator", child, WITHIN_S)

    def has_fine_tuned():
        return any(each["kind"] == "tune" and each["state"] == "announced" for each in root.get("/api/v1/rounds"))

    with postgres.running(needs("initdb")) as server, Children(tmp_path) as children:
        url = server.new_database()
        root_process, root = serve("root", {"leaves": url, "start": str(tmp_path / "small")}, JOB)
        exchange = Exchange(url)
        root_process.until(lambda: has_jobs(exchange), "the root has published its jobs", WITHIN_S)
        exchange.close()
        leaf_process, leaf = serve("north", {"root": url, "leaf": "north"}, {}, environment=released)
        children.start_agent(leaf, "gate", tmp_path / "gate", data=str(tmp_path / "pictures"), meter="none")

        leaf_process.until(
            lambda: any(each["model_version"] for each in leaf.get("/api/v1/devices")), "a model", WITHIN_S
        )
        root_process.until(has_fine_tuned, "a round of fine-tuning", WITHIN_S)
        assert [each["id"] for each in root.get("/api/v1/devices")] == ["gate"]
    assert "Traceback" not in root_process.log.read_text() + leaf_process.log.read_text()
    assert stored_schema(tmp_path / "north") == ("18",), "the leaf has run the release's code"


def has_jobs(exchange):
    with suppress(ExchangeError):  # until the root has made its tables
        return exchange.changes()


def stored_schema(folder):
    with closing(sqlite3.connect(folder / "aggregator" / "bitfleet.db")) as database:
        return database.execute("SELECT version_num FROM alembic_version").fetchone()

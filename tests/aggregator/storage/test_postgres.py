"""A fleet on PostgreSQL: the store's contract, a round with all its views, and moving there and back by backup."""

from dataclasses import replace
from pathlib import Path

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from fleets import postgres
from sqlalchemy import create_engine
from support.contracts.store_contract import StoreContract
from support.fleets.fleet import JOB, Fleet, Opener
from support.inputs.schema_4 import downgrade
from support.inputs.strategies import SHALLOW

from bitfleet.aggregator.api.queries import ALL
from bitfleet.aggregator.api.queries.devices import air_bytes, device_detail
from bitfleet.aggregator.api.queries.energy import energy_view, history_view
from bitfleet.aggregator.api.queries.fleet import problems_view, status_view, summary_view
from bitfleet.aggregator.api.queries.installations import installed_everywhere
from bitfleet.aggregator.api.queries.rounds import learning_points, round_views, update_views
from bitfleet.aggregator.config import load
from bitfleet.aggregator.jobs.defaults import NEW_FLEET
from bitfleet.aggregator.jobs.stored_jobs import stored_jobs
from bitfleet.aggregator.server.metrics import Metrics
from bitfleet.aggregator.server.service import open_service
from bitfleet.aggregator.storage import history, migrations, state_dir
from bitfleet.aggregator.storage.backup import back_up
from bitfleet.aggregator.storage.database import StoreError
from bitfleet.aggregator.storage.postgres import Postgres
from bitfleet.aggregator.storage.restoring import restore
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import MAIN, Base, Device, Export
from bitfleet.protocol.wire.installations import Installed


@pytest.fixture
def where(server: postgres.Server) -> str:
    return server.new_database()


@pytest.mark.processes
class TestPostgres(StoreContract):
    """A database on a server."""


@pytest.mark.processes
def test_a_fleet_learns_and_is_shown_and_moves_by_a_backup(
    open_fleet: Opener, server: postgres.Server, tmp_path: Path
) -> None:
    fleet = open_fleet(replace(JOB, rounds=5, per_round=2), database=server.new_database())
    fleet.connected("a", "b")
    fleet.complete()
    fleet.restart()
    assert fleet.version() == 1
    fleet.devices["a"].say_birth(model_digest=bytes.fromhex(fleet.rows(Export)[0].digest))
    fleet.devices["b"].say_birth(installations=(Installed(1, 0.0, "first", 1, "W8A8", bytes(32), bytes(32)),))
    shown(fleet)
    with fleet.context.store.transaction() as session:
        history.thin(session, fleet.clock.wall())
    shown(fleet)

    archive, file_of = tmp_path / "fleet.tar", tmp_path / "on-file"
    back_up(fleet.folder, archive, lambda *_: None)
    restore(archive, file_of, lambda *_: None)
    assert state_dir.database_of(file_of) == file_of / state_dir.DATABASE
    again, url = tmp_path / "again", server.new_database()
    restore(archive, again, lambda *_: None, url)
    assert state_dir.database_of(again) == url
    begun = stored_jobs(again)[MAIN]
    assert (begun.version, begun.architecture, begun.defaults) == (1, SHALLOW.spec, dict(NEW_FLEET))
    model = fleet.model().to_bytes()
    fleet.folder, fleet.database = again, url
    fleet.restart()
    assert fleet.model().to_bytes() == model
    for device in fleet.devices.values():
        device.connect()
    fleet.complete()
    assert fleet.version() == 2
    fleet.context.store.close()
    with pytest.raises(StoreError, match="already contains a fleet"):
        restore(archive, tmp_path / "third", lambda *_: None, url)


def shown(fleet: Fleet) -> None:
    """Run every query that the API, the page and Prometheus use."""
    for device in fleet.devices.values():
        with fleet.context.store.transaction() as session:
            session.get_one(Device, device.name).telemetry = {"sent_bytes": 1 << 40, "received_bytes": 1}
    with fleet.context.store.reading() as session:
        assert air_bytes(session) == (1 << 41, 2)
        assert [row.number for row in round_views(session, ALL, newest_first=True).rows][-1] == 1
        assert len(update_views(session).rows) == 2
        assert device_detail(session, fleet.shared, "a").update_bytes > 0
        assert type(summary_view(session).update_bytes) is int
        assert energy_view(session, None, None)[0].total_mj > 0
        assert problems_view(session, fleet.shared).summary
        learning_points(session)
        assert [row.version for row in installed_everywhere(session, fleet.shared, ALL, 1e10).rows] == [1, 1]
        assert history_view(session, fleet.clock.wall(), since=0.0, until=1e10, each=True).points[0].updates == 2
        status_view(session, fleet.context, "mqtt://localhost")
    metrics = Metrics(fleet.shared, connected=lambda: True, waiting=lambda: 0, lag_s=lambda: 0.0)
    assert metrics.registry.get_sample_value("bitfleet_database_bytes") > 1e6


@pytest.mark.processes
def test_migrations_make_the_tables_that_the_store_describes(where: str) -> None:
    Store(where).close()
    engine = create_engine(where)
    with engine.connect() as connection:
        downgrade(connection)
        migrations.upgrade(connection, "4")
        context = MigrationContext.configure(connection, opts={"compare_type": True})
        assert compare_metadata(context, Base.metadata) == []
    engine.dispose()


@pytest.mark.processes
def test_a_service_finds_its_database_again(where: str, tmp_path: Path) -> None:
    job = {"architecture": SHALLOW.spec}
    common = {"state_dir": tmp_path, "http_port": 0, "broker_port": 0, "broker": "embedded", "page": False, "job": job}
    for database in (where, None):
        with open_service(load(environment={}, overrides={**common, "database": database})) as service:
            assert isinstance(service.api.context.store.database, Postgres)
    assert (tmp_path / state_dir.DATABASE_URL).stat().st_mode & 0o777 == 0o600
    (tmp_path / state_dir.DATABASE).touch()
    with pytest.raises(state_dir.StateDirError, match="to move it, write a backup"):
        state_dir.database_of(tmp_path, where)


@pytest.mark.processes
def test_one_aggregator_at_a_time_writes(where: str) -> None:
    store = Store(where)
    with pytest.raises(StoreError, match="in use by another aggregator"):
        Store(where)
    store.close()
    Store(where).close()


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("mysql://host/x", r"mysql://host/x: expected postgresql\+psycopg://"),
        ("nonsense", "invalid URL; expected"),
        ("postgresql://me:secret@host:notaport/x", "invalid URL; expected"),
        ("postgresql://me:secret@/x?host=/nowhere", "No such file"),
    ],
)
def test_an_unusable_database_is_reported_without_its_password(url: str, said: str) -> None:
    with pytest.raises(StoreError, match=said) as raised:
        Store(url)
    assert "secret" not in str(raised.value)

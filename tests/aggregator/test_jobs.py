"""Several jobs side by side: each has its devices, rounds and models, and none sees another's."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from sqlalchemy import delete, func, select
from support.fleets.api_contexts import ADMIN, api_context_of, client_of, run_command
from support.fleets.fleet import JOB, Fleet, Opener

from bitfleet.aggregator import rounds
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import MAIN, InJob, Model, Outgoing, Pause, Round, RoundState, Task
from bitfleet.protocol.wire.messages import ModelOffer, Offer

NIGHT = replace(JOB, groups=("cellar",), rounds=2, seed=5)


@pytest.fixture
def both(open_fleet: Opener) -> Fleet:
    """A fleet with two jobs, and a device for each."""
    fleet = open_fleet(jobs={"night": NIGHT})
    fleet.join("day-1", "night-1")
    fleet_commands.set_group(fleet.shared, "night-1", "cellar")
    for device in fleet.devices.values():
        device.connect()
    return fleet


@pytest.mark.scenario
def test_each_job_trains_its_own_model_with_its_own_devices(both: Fleet) -> None:
    for _ in range(2):
        both.complete()
    (day,), night = (both.shared.jobs[name] for name in (MAIN,)), both.shared.jobs["night"]
    with day.store.reading() as session, night.store.reading() as other:
        assert session.scalars(select(Model.version)).all() == [0, 1]
        assert other.scalars(select(Model.version)).all() == [0, 1, 2]
        assert {task.device for task in session.scalars(select(Task))} == {"day-1"}
        assert {task.device for task in other.scalars(select(Task))} == {"night-1"}
        assert session.get_one(Model, 1).digest != other.get_one(Model, 1).digest
    offers = [message for message in both.devices["night-1"].inbox if isinstance(message, ModelOffer)]
    assert {offer.version for offer in offers} == {1, 2}


def test_offers_and_rounds_name_their_job_except_for_the_main_one(both: Fleet) -> None:
    both.run()
    assert [device.take(Offer)[-1].job for device in both.devices.values()] == ["", "night"]


def test_a_paused_job_does_not_delay_another(both: Fleet) -> None:
    fleet_commands.pause(both.shared.jobs["night"])
    both.run()
    with both.context.store.of(None).reading() as session:
        assert [row.job for row in session.scalars(select(Round))] == [MAIN]
        assert session.get_one(Pause, "night").because == ""
    fleet_commands.resume(both.shared.jobs["night"])
    both.run()
    assert len(both.devices["night-1"].take(Offer)) == 1


def test_a_device_that_changes_its_group_leaves_its_task_and_gets_the_other_jobs_model(both: Fleet) -> None:
    both.run()
    offer = both.devices["night-1"].take(Offer)[-1]
    fleet_commands.set_group(both.shared, "night-1", "")
    assert both.device("night-1").job == MAIN
    with both.context.store.of(None).reading() as session:
        assert session.get_one(Task, offer.task).state.value == "missed"
    both.devices["night-1"].upload(offer, both.devices["night-1"].train(offer))
    assert both.accepted() == []
    assert both.refusals() == {("night-1", "unknown-task"): 1}
    both.devices["day-1"].deliver_update()
    both.run()
    (model,) = both.devices["night-1"].take(ModelOffer)
    assert model.version == 1


def test_devices_of_a_job_that_is_gone_work_for_the_main_one_after_the_next_start(both: Fleet) -> None:
    both.run()
    del both.jobs["night"]
    both.restart()
    assert both.device("night-1").job == MAIN
    for device in both.devices.values():
        device.connect()
    both.run()
    assert both.state() == "collecting"


@pytest.mark.scenario
def test_a_job_continues_after_a_restart_where_it_was(both: Fleet) -> None:
    both.run()
    both.restart()
    for _ in range(3):
        both.complete()
    with both.shared.jobs["night"].store.reading() as session:
        assert session.scalar(select(func.max(Model.version))) == 2


# --- what a session sees ---


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """A database with a round and a message of each of two jobs."""
    opened = Store(tmp_path / "fleet.db")
    for name in (MAIN, "night"):
        with opened.of(name).transaction() as session:
            session.add(Round(number=1, state=RoundState.PLANNED, base_version=0, opened_at=0.0))
            session.add(Outgoing(topic=name, message_type=1, body=b""))
    yield opened
    opened.close()


def test_a_session_sees_only_its_own_job(store: Store) -> None:
    with store.of("night").reading() as session:
        assert session.get_one(Round, 1).job == "night"
        assert session.scalar(select(func.count()).select_from(Round)) == 1
        assert session.scalars(select(Outgoing.topic)).all() == ["night"]
    with store.reading() as session:
        assert session.get_one(Round, (MAIN, 1)).job == MAIN
        assert session.scalar(select(func.count()).select_from(Round)) == 2


def test_a_session_deletes_only_in_its_own_job(store: Store) -> None:
    with store.of("night").transaction() as session:
        session.execute(delete(Outgoing).where(Outgoing.id > 0))
    with store.reading() as session:
        assert session.scalars(select(Outgoing.topic)).all() == [MAIN]


def test_everything_that_belongs_to_rounds_belongs_to_a_job() -> None:
    tables = {cls.__tablename__ for cls in InJob.__subclasses__() if hasattr(cls, "__tablename__")}
    assert {"tasks", "updates", "steps", "outbox"} <= tables
    assert all("job" in table.columns for table in Round.metadata.tables.values() if "round" in table.columns)


def test_rounds_of_one_job_move_while_another_waits(both: Fleet) -> None:
    both.run()
    both.devices["day-1"].deliver_update()
    both.run()
    with both.context.store.of(None).reading() as session:
        states = {row.job: row.state.value for row in session.scalars(select(Round))}
    assert states == {MAIN: "announced", "night": "collecting"}
    assert not rounds.advance(both.shared.jobs["night"])


@pytest.mark.scenario
def test_commands_and_remedies_act_on_the_named_job(both: Fleet) -> None:
    both.run()
    with client_of(api_context_of(both)) as http:
        run_command(http, "abort", "--job", "night")
        assert "aborted" in run_command(http, "rounds", "--job", "night")
        assert "aborted" not in run_command(http, "rounds")
        run_command(http, "pause", "--job", "night")
        assert [job["paused"] for job in http.get("/api/v1/jobs", headers=ADMIN).json()] == [False, True]
        assert "bitfleet job resume --job night" in run_command(http, "status")
        run_command(http, "resume", "--job", "night")
        assert "paused" not in run_command(http, "status", "--job", "night")

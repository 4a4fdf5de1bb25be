"""Jobs that are added and removed while the aggregator runs. tests/scripts/test_learn.py lets one learn."""

import pytest
from support.inputs.foreign_networks import write_network

from aggregator import added_jobs, config
from aggregator.api import fleet_commands
from aggregator.errors import CommandRefused
from aggregator.members import joining
from aggregator.service import open_service
from aggregator.storage.tables import Device

pytestmark = pytest.mark.processes


@pytest.fixture
def settings(tmp_path):
    given = {"state_dir": tmp_path / "state", "http_port": 0, "broker_port": 0, "page": False}
    given["start"] = write_network(tmp_path / "small")

    def load(text=""):
        (tmp_path / "fleet.toml").write_text(text)
        return config.load(tmp_path / "fleet.toml", environment={}, overrides=given)

    return load


def add(fleet, name, *groups):
    added_jobs.add_job(fleet, name, added_jobs.prepare(fleet, name, groups))


def job_of(fleet, device):
    with fleet.store.reading() as session:
        return session.get_one(Device, device).job


def test_a_job_takes_its_devices_survives_a_restart_and_can_be_removed(settings):
    with open_service(settings()) as service:
        fleet = service.api.fleet
        joining.join(fleet, device="pi", public_key=bytes(32), token=joining.create_token(fleet, 1, 60))
        fleet_commands.set_group(fleet, "pi", "Tür")
        add(fleet, "door", "Tür", "gate")
        added = fleet.jobs["door"].job
        assert job_of(fleet, "pi") == "door"
        for name, groups, message in [
            ("door", ["hall"], "exists already"),
            ("main", [], "exists already"),
            ("yard", ["gate"], "'gate' works for job door"),
            ("Yard!", ["yard"], "job"),
            ("yard", [" "], "no name"),
        ]:
            with pytest.raises(CommandRefused, match=message):
                add(fleet, name, *groups)
        with pytest.raises(CommandRefused, match="comes from the settings"):
            added_jobs.remove_job(fleet, "main")
    assert settings().jobs["door"].job == added
    in_file = '[jobs.yard]\narchitecture = "resnet18-small"\ngroups = ["gate"]\n'
    assert settings(in_file).jobs["door"].job.groups == ("Tür",)

    with open_service(settings()) as service:
        fleet = service.api.fleet
        added_jobs.remove_job(fleet, "door")
        assert (list(fleet.jobs), job_of(fleet, "pi"), settings().jobs) == (["main"], "main", {})
        add(fleet, "door", "Tür", "gate")
        assert (fleet.jobs["door"].job, job_of(fleet, "pi")) == (added, "door")


@pytest.mark.usefixtures("small_usual")
def test_a_fleet_that_trains_from_scratch_gets_a_pretrained_job(fleet):
    add(fleet.shared, "door")
    assert (fleet.context.job.solves, fleet.shared.jobs["door"].job.solves) == (False, True)

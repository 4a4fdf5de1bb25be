"""Jobs that are added and removed while the aggregator runs. tests/scripts/learning/test_learn.py lets one learn."""

from dataclasses import fields

import pytest
from support.inputs.foreign_networks import write_network

from bitfleet.aggregator import config
from bitfleet.aggregator.api.control import added_jobs, fleet_commands
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.shared_job import NEVER_INHERITED, OF_THE_SITE, inherit
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.server.service import open_service
from bitfleet.aggregator.storage.tables import Device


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


@pytest.mark.processes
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


@pytest.mark.processes
def test_an_added_job_follows_the_main_jobs_settings_also_after_a_restart(settings):
    text = '[job]\ntraining_share = 0.5\nhours = "22:00-06:00"\nprecisions = ["W8A8"]\nmin_devices = 3\nrounds = 9\n'
    with open_service(settings(text)) as service:
        add(service.api.fleet, "door")
        added = service.api.fleet.jobs["door"].job
    assert (added.training_share, added.hours, added.lower_rungs) == (0.5, "22:00-06:00", ())
    assert (added.min_devices, added.rounds) == (1, 0)
    assert settings(text).jobs["door"].job == added
    assert settings('[job]\nhours = "01:00-02:00"\n').jobs["door"].job.hours == "01:00-02:00"


def test_a_job_inherits_neither_another_networks_settings_nor_conflicting_ones():
    main = Job(config.EXAMPLE_NETWORK, hours="22:00-06:00", learning_rate=0.5, merge="krum:1", min_devices=5)
    other = inherit(Job(config.SHORT_NAMES["resnet18-small"]), main)
    alike = inherit(Job(config.EXAMPLE_NETWORK), main)
    assert (other.hours, other.learning_rate) == ("22:00-06:00", 0.1)
    assert (alike.learning_rate, alike.merge) == (0.5, "mean")
    assert {each.name for each in fields(Job)} > NEVER_INHERITED | OF_THE_SITE

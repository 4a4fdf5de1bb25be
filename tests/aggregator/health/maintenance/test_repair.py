"""Stored files that are cut short, emptied or deleted are replaced. What cannot be is a critical problem."""

from dataclasses import replace

import pytest
from support.commands.in_process import app
from support.fleets.api_contexts import api_context_of, client_of, run_command
from support.fleets.fleet import JOB, Fleet
from support.fleets.ladder_fleet import LADDER, Ladder
from support.fleets.solved_fleet import SOLVED, has, joined, layer, problems, ready, right, round_of
from typer.testing import CliRunner

from bitfleet.aggregator.config import load
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.health import Kind, Severity
from bitfleet.aggregator.health.maintenance import repair
from bitfleet.aggregator.scheduler.ladder import wanted_sums
from bitfleet.aggregator.server.service import open_service
from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.backup import back_up
from bitfleet.aggregator.storage.tables import DeviceSums, Export, Model, QuantizedBackbone
from bitfleet.protocol.wire.messages import ModelOffer, Status

DAMAGES = {
    "cut short": lambda path: path.write_bytes(path.read_bytes()[: path.stat().st_size // 2]),
    "emptied": lambda path: path.write_bytes(b""),
    "deleted": lambda path: path.unlink(),
}
FILES = {
    "sums": lambda fleet: fleet.rows(DeviceSums)[0].digest,
    "model": lambda fleet: fleet.rows(Model)[-1].digest,
    "held-out classifiers": lambda fleet: fleet.rows(Model)[-1].held_out,
    "confidence": lambda fleet: fleet.rows(Model)[-1].confidence,
    "export": lambda fleet: fleet.rows(Export)[-1].digest,
    "first export": lambda fleet: fleet.rows(Export)[0].digest,
    "quantized network": lambda fleet: fleet.rows(QuantizedBackbone)[0].digest,
    "pretrained network": lambda fleet: fleet.rows(Model)[0].digest,
}


@pytest.fixture
def fleet(open_fleet) -> Fleet:
    fleet = ready(open_fleet(replace(SOLVED, training_share=0.0)))
    joined(fleet, "a", ant=range(20), bee=range(20))
    joined(fleet, "b", cat=range(20))
    round_of(fleet)
    return fleet


def damage(fleet: Fleet, digest: str, how: str = "cut short") -> None:
    DAMAGES[how](fleet.shared.blobs.file(digest))


def recover(fleet: Fleet) -> None:
    for _ in range(3):
        repair.Scrubber(fleet.shared).run()
        round_of(fleet)
        fleet.run_and_quantize()


@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("file", FILES)
@pytest.mark.slow
def test_a_fleet_replaces_a_damaged_file_and_goes_on_learning(fleet, file, how):
    before = layer(fleet)
    damage(fleet, FILES[file](fleet), how)
    fleet.restart()
    recover(fleet)
    assert layer(fleet) == before
    assert not fleet.shared.blobs.damaged
    has(fleet.devices["b"], cat=range(20), fox=range(20))
    round_of(fleet)
    assert right(fleet, ant=range(99, 120), fox=range(99, 120)) > 0.9
    assert fleet.shared.blobs.get(fleet.devices["a"].take(ModelOffer)[-1].digest.hex())
    assert not problems(fleet).keys() & {Kind.DAMAGED, Kind.FAILING}


@pytest.mark.smoke
def test_sums_that_a_round_finds_damaged_are_requested_again_twice(fleet):
    for count in (5, 10):
        damage(fleet, FILES["sums"](fleet))
        fleet.restart()
        with client_of(api_context_of(fleet)) as client:
            assert "cat" in run_command(client, "classes")
        has(fleet.devices["b"], cat=range(20), fox=range(count))
        round_of(fleet)
        round_of(fleet)
        assert fleet.rows(Model)[-1].pictures == 60 + count


@pytest.mark.scenario
def test_damaged_sums_are_critical_while_their_device_is_away(fleet):
    device = fleet.devices.pop("a")
    device.say_state(Status.OFFLINE)
    damage(fleet, FILES["sums"](fleet))
    recover(fleet)
    found = problems(fleet)[Kind.DAMAGED]
    assert (found.severity, found.devices) == (Severity.CRITICAL, ("a",))
    fleet.devices["a"] = device
    device.connect()
    recover(fleet)
    assert Kind.DAMAGED not in problems(fleet)
    assert list(layer(fleet)) == ["ant", "bee", "cat"]


@pytest.mark.scenario
def test_a_file_that_cannot_be_rebuilt_is_critical_until_it_is_copied_back(open_fleet):
    fleet = open_fleet(replace(JOB, rounds=1))
    fleet.connected("a")
    fleet.complete()
    path = fleet.shared.blobs.file(FILES["model"](fleet))
    data = path.read_bytes()
    path.write_bytes(data[:-1])
    recover(fleet)
    found = problems(fleet)[Kind.DAMAGED]
    assert (found.severity, str(path) in found.summary) == (Severity.CRITICAL, True)
    path.write_bytes(data)
    recover(fleet)
    assert Kind.DAMAGED not in problems(fleet)


@pytest.mark.scenario
def test_damaged_weights_are_replaced_by_those_of_an_earlier_round(open_fleet):
    fleet = open_fleet(replace(JOB, rounds=2))
    fleet.connected("a")
    fleet.complete()
    before = fleet.model().to_bytes()
    fleet.complete()
    damage(fleet, FILES["model"](fleet))
    fleet.restart()
    recover(fleet)
    assert (fleet.version(), fleet.model().to_bytes()) == (3, before)


@pytest.mark.slow
def test_a_fleet_with_a_trained_ladder_recovers_from_the_loss_of_any_file(open_fleet):
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90), "W4A4": (70, 85)}, precisions=LADDER.precisions[:2])
    ladder.join("small")
    ladder.budget("small", 50)
    ladder.rest()
    fleet = ladder.fleet
    for kind in (Model, Export, QuantizedBackbone):
        for row in fleet.rows(kind)[-3:]:
            if row.digest in fleet.shared.blobs:
                damage(fleet, row.digest, "deleted")
            fleet.restart()
            repair.Scrubber(fleet.shared).run()
            ladder.rest()
            assert not problems(fleet).keys() & {Kind.DAMAGED, Kind.FAILING}, row
            assert all(fleet.shared.blobs.get(offers[-1].digest.hex()) for offers in ladder.models.values())


@pytest.mark.scenario
def test_rounds_that_keep_failing_are_critical(fleet):
    device = fleet.devices["b"]
    has(device, cat=range(21))
    add_up, device.add_up = device.add_up, lambda _: b"no sums"
    for _ in range(3):
        assert Kind.FAILING not in problems(fleet)
        fleet.clock.pass_(wanted_sums.PACE_S)
        fleet.run()
        device.deliver_update()
        fleet.run()
    assert problems(fleet)[Kind.FAILING].severity is Severity.CRITICAL
    device.add_up = add_up
    round_of(fleet)
    assert Kind.FAILING not in problems(fleet)


@pytest.mark.scenario
@pytest.mark.parametrize("how", DAMAGES)
def test_backup_and_restore_name_a_damaged_file(fleet, tmp_path, how):
    def typed(*arguments):
        return CliRunner().invoke(app, list(map(str, arguments)), env={"COLUMNS": "200"})

    archive, digest = tmp_path / "fleet.tar.gz", FILES["sums"](fleet)
    assert typed("backup", archive, "--state", fleet.folder).exit_code == 0
    intact = archive.read_bytes()
    damage(fleet, digest, how)
    for _ in range(2):
        result = typed("backup", archive, "--state", fleet.folder)
        assert (result.exit_code, digest in result.output) == (1, True)
    assert (tmp_path / "fleet.tar.gz.before-damage").read_bytes() == intact
    assert digest in typed("restore-backup", archive, "--state", tmp_path / "restored").output


@pytest.mark.scenario
@pytest.mark.parametrize("how", DAMAGES)
def test_a_lost_key_is_not_replaced_but_named(fleet, tmp_path, how):
    state_dir.server_key(fleet.folder)
    state_dir.note_version(fleet.folder, "0.2.0")
    fleet.context.store.close()
    DAMAGES[how](fleet.folder / state_dir.SERVER_KEY)
    config = load(environment={}, overrides={"state_dir": fleet.folder})
    with pytest.raises(AggregatorError, match=r"server-key .* restore it from a backup"), open_service(config):
        pass
    named = []
    back_up(fleet.folder, tmp_path / "fleet.tar", lambda *_: None, named.append)
    assert named == [state_dir.SERVER_KEY]

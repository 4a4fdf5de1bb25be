"""A fleet that starts from existing weights instead of from scratch."""

from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from sqlalchemy import delete
from support.fleets.fleet import JOB, STRAIGHT, Fleet, Opener
from support.inputs.strategies import SHALLOW, random_tensors

from bitfleet.aggregator.config import ConfigError, load
from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models.initial_model import JobMismatch, starting_model
from bitfleet.aggregator.storage.tables import KeyValue, Model
from bitfleet.protocol.codec.payload import Content, Header, decode, encode
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.precision import FP32, Precision, join

W8A8, W4A8 = Precision(8, 8), Precision(4, 8)


def weights_file(folder: Path, *precisions: Precision, content: Content = Content.WEIGHTS) -> Path:
    path = folder / "weights.bf"
    header = Header(SHALLOW.spec, "fp32", join(precisions), content, pictures=100)
    path.write_bytes(encode(header, random_tensors(SHALLOW, *precisions), np.random.default_rng(0)))
    return path


def test_version_0_is_the_files_tensors_in_every_bit(open_fleet: Opener, tmp_path: Path) -> None:
    path = weights_file(tmp_path, FP32)
    fleet = open_fleet(start=path)
    (row,) = fleet.rows(Model)
    model = fleet.context.models.read(row.digest)
    held = decode(path.read_bytes()).tensors
    assert row.precisions == ["fp32"]
    assert {name: values.tobytes() for name, values in model.tensors(FP32).items()} == {
        name: values.tobytes() for name, values in held.items()
    }


def test_training_continues_with_the_moments_of_the_file(tmp_path: Path) -> None:
    job = load(environment={}, overrides={"start": weights_file(tmp_path, FP32)}).job
    assert (job.method, job.calibrate_every) == ("oqfl+stored", 0)
    assert load(environment={}, overrides={"job": {"architecture": SHALLOW.spec}}).job.method == "oqfl"


def test_every_profile_of_a_file_is_kept_apart(tmp_path: Path) -> None:
    path = weights_file(tmp_path, W8A8, W4A8)
    model, held = starting_model(path), decode(path.read_bytes()).tensors
    assert sorted(model.profiles) == ["W4A8", "W8A8"]
    for name, values in model.tensors(W8A8, W4A8).items():
        np.testing.assert_array_equal(values, held[name])


def test_devices_start_from_it_measure_their_steps_and_move_it(open_fleet: Opener, tmp_path: Path) -> None:
    path = weights_file(tmp_path, FP32)
    fleet = open_fleet(start=path)
    (device,) = fleet.connected("pi-1")
    fleet.run()
    offer = device.offer()
    base, held = decode(fleet.shared.blobs.get(offer.base.hex())).tensors, decode(path.read_bytes()).tensors
    shared = [spec for spec in SHALLOW.tensors(FP32) if spec.role is Role.WEIGHT or spec.role is Role.MEAN]
    assert all(np.array_equal(base[spec.name], held[spec.name]) for spec in shared)
    assert offer.calibrate_steps
    device.upload(offer, device.train(offer))
    assert fleet.accepted() == ["pi-1"]
    fleet.run()
    assert fleet.states(1) == STRAIGHT
    first, second = (fleet.context.models.read(row.digest) for row in fleet.rows(Model))
    moved = second.shared["conv1.weight"] - first.shared["conv1.weight"]
    assert 0 < np.abs(moved).max() < 0.1
    assert set(second.profiles) == {"fp32", offer.precision}


@pytest.mark.parametrize("noted", [True, False], ids=["noted", "of an earlier version"])
def test_only_the_file_that_a_fleet_began_with_may_be_given_again(
    noted: bool, open_fleet: Opener, tmp_path: Path
) -> None:
    """A service passes `--start` on every restart."""
    fleet = open_fleet(start=weights_file(tmp_path, FP32))
    if not noted:
        with fleet.context.store.transaction() as session:
            session.execute(delete(KeyValue).where(KeyValue.name == "start:main"))
    fleet.restart()
    assert len(fleet.rows(Model)) == 1
    (tmp_path / "other").mkdir()
    fleet.surroundings["start"] = weights_file(tmp_path / "other", W8A8)
    with pytest.raises(JobMismatch, match=r"other/weights\.bf'.*began without it.*another --state"):
        fleet.restart()


def test_a_fleet_that_started_from_scratch_rejects_a_file(open_fleet: Opener, tmp_path: Path) -> None:
    fleet = open_fleet(replace(JOB, architecture=SHALLOW.spec))
    fleet.surroundings["start"] = weights_file(tmp_path, FP32)
    with pytest.raises(JobMismatch, match="began without it"):
        fleet.restart()


def test_a_fleet_that_has_begun_does_not_need_its_file(open_fleet: Opener, tmp_path: Path) -> None:
    path = weights_file(tmp_path, FP32)
    fleet = open_fleet(start=path)
    digest = fleet.rows(Model)[0].digest
    path.unlink()
    fleet.restart()
    assert [row.digest for row in fleet.rows(Model)] == [digest]
    assert sha256(fleet.shared.blobs.get(digest)).hexdigest() == digest


def test_weights_of_another_network_are_rejected_with_both_names(tmp_path: Path) -> None:
    path = weights_file(tmp_path, FP32)
    job = replace(JOB, architecture=JOB.architecture.replace("classes=3", "classes=4"))
    with pytest.raises(JobMismatch, match=r"classes=4.*weights\.bf holds .*classes=3.*leave the architecture out"):
        Fleet(tmp_path, job, start=path)


def test_more_profiles_than_one_payload_carries_are_rejected(tmp_path: Path) -> None:
    path = weights_file(tmp_path, FP32, *(Precision(bits, 8) for bits in (1, 2, 3, 4)))
    job = replace(JOB, precisions=tuple(Precision(bits, 4) for bits in (1, 2, 3, 4)))
    with pytest.raises(JobMismatch, match=r"9 together.*at most 8"):
        Fleet(tmp_path, job, start=path)


def test_an_invalid_weights_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "notes.bf").write_text("hello")
    with pytest.raises(StartError, match=r"notes\.bf is not a weights file"):
        starting_model(tmp_path / "notes.bf")
    with pytest.raises(StartError, match="update's differences"):
        starting_model(weights_file(tmp_path, W8A8, content=Content.DELTA))
    with pytest.raises(StartError, match=r"nothing\.bf': No such file"):
        starting_model(tmp_path / "nothing.bf")


def test_the_architecture_may_be_left_to_the_file(tmp_path: Path) -> None:
    path = weights_file(tmp_path, FP32)
    config = load(environment={}, overrides={"start": path})
    assert (config.start, config.job.architecture) == (path, SHALLOW.spec)
    (tmp_path / "fleet.toml").write_text(f'start = "{path}"\n[job]\nrounds = 3\n')
    assert load(tmp_path / "fleet.toml", environment={}).job.network == SHALLOW
    with pytest.raises(ConfigError, match=r"gone\.bf': No such file"):
        load(environment={}, overrides={"start": tmp_path / "gone.bf"})


def test_a_model_survives_a_round_trip_through_a_file(tmp_path: Path) -> None:
    model = starting_model(weights_file(tmp_path, FP32, W8A8))
    assert GlobalModel.from_bytes(model.to_bytes()).to_bytes() == model.to_bytes()

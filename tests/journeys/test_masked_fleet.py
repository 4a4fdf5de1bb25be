"""Secure aggregation in a real fleet whose processes are killed: individual votes never leave their device."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from fleets.plain_job import PLAIN_JOB
from support.commands.edge_support import write_digits
from support.inputs.photographs import photographs
from support.inputs.strategies import random_tensors
from support.servers.brokers import url_in
from support.servers.mqtt_client import MqttClient, eventually
from urllib3.exceptions import HTTPError

from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.aggregator.storage.state_dir import BLOBS, DATABASE
from bitfleet.edge.agent.mask_sums import OpenedRounds
from bitfleet.edge.connection.membership import KEY_FILE, device_key
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.networks import resnet18
from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.privacy.masked_payloads import read_masked_votes
from bitfleet.protocol.privacy.masks import MaskedSum, sum_of_masks
from bitfleet.protocol.privacy.sealing import DeviceSet, open_seeds
from bitfleet.protocol.wire.membership import Identity
from bitfleet.simulation.local.processes import AggregatorApi, Children

pytestmark = [pytest.mark.processes, pytest.mark.slow]
DEVICES = ("attic", "cellar", "kitchen")
JOB = PLAIN_JOB | {
    "architecture": "cnn4:width=0.5,input=1x32x32,classes=10,norm=group",
    "classes": [str(digit) for digit in range(10)],
    "precisions": ["W8A8"],
    "recipe": "stosign",
    "private.epsilon": 50.0,
    "private.rounds": 1,
    "private.least": 3,
    "helpers": ["hall"],
    "min_devices": 3,
    "deadline_s": 300.0,
}
KINDS = {"birds": "pagoda", "flowers": "flower", "fruit": "parcel"}
"""The subject whose photographs stand in for each class."""
NETWORK = resnet18(width=0.0625, stem="3x3", input_shape=(3, 32, 32), classes=4)
SOLVED = {"classes": list(KINDS), "classifier": "solved", "precisions": ["W8A8"]}
PIECE = 24
"""A length at which two random strings never share a substring."""


def test_a_killed_fleet_ends_its_round_and_nobody_holds_a_single_vote(tmp_path: Path) -> None:
    state = tmp_path / "aggregator"
    with Children(tmp_path) as children:
        aggregator = children.start_aggregator(tmp_path, {"broker": "auto", "tls": "off", "page": False}, JOB)
        api = AggregatorApi.awaited(state, aggregator, within_s=60)
        with MqttClient(url_in(state), "spy") as spy:
            spy.subscribe("#")
            api.post("/api/v1/rounds/pause", {})
            known = {"helper_least": 3, "helper_roster": str(tmp_path / "roster")}
            hall = children.start_agent(api, "hall", tmp_path / "hall", meter="none", **known)
            trusted, trainers = [identity(tmp_path / "hall")], []
            for name in DEVICES:
                write_digits(tmp_path / f"{name}.npz", 20)
                own = {"data": str(tmp_path / f"{name}.npz"), "meter": "none", "helpers": trusted}
                trainers.append(children.start_agent(api, name, tmp_path / name, **own))
            (tmp_path / "roster").write_text("\n".join(identity(tmp_path / name) for name in DEVICES))
            eventually(lambda: all(map(api.is_online, ("hall", *DEVICES))), "all devices", within_s=120)
            slowest = psutil.Process(trainers[0].pid)
            slowest.suspend()  # keeps the round collecting until the helper is dead
            api.post("/api/v1/rounds/resume", {})
            eventually(lambda: api.get("/api/v1/status")["state"] == "collecting", "the round", within_s=120)
            hall.kill()
            slowest.resume()
            eventually(lambda: api.get("/api/v1/status")["state"] == "unmasking", "all updates", within_s=240)
            heard = [bytes(message.payload) for message in spy.received]
        for trainer in trainers:
            trainer.kill()  # nobody needs them any more
        aggregator.kill()
        aggregator.start()
        (problem,) = eventually(lambda: waits(api), "the problem", within_s=60)
        assert problem["summary"] == "Round 1 is waiting for helper hall, which is offline"
        hall.start()
        eventually(lambda: api.get("/api/v1/status")["model_version"] == 1, "the model", within_s=120)
        stored = [path.read_bytes() for path in state.rglob("*") if path.is_file()]
        secrets, sent = unmasked(state, tmp_path / "hall")
    assert any(pieces_in(sent, heard)), "what was sent is found in the traffic"
    assert any(pieces_in(sent, stored)), "and in the aggregator's folder"
    assert not any(pieces_in(secrets, heard + stored))


def test_a_solved_classifier_is_that_of_all_pictures_on_one_device(tmp_path: Path) -> None:
    """BF-136. Nobody sees the sums of a single device."""
    pictures = {
        "attic": {"birds": slice(0, 6), "fruit": slice(0, 3)},
        "cellar": {"flowers": slice(0, 9)},
        "kitchen": {"birds": slice(6, 9), "fruit": slice(3, 9)},
    }
    masked = SOLVED | {"helpers": ["hall"], "min_devices": 3}
    with solved_fleet(tmp_path / "masked", masked, pictures) as (state, api, heard):
        digest = api.get("/api/v1/models/1")["digest"]
        stored = [path.read_bytes()[:4] for path in state.rglob("*") if path.is_file()]
    assert sum(data.startswith(masked_payloads.SUMS_MAGIC) for data in heard) == len(pictures)
    assert not any(data.startswith(feature_sums.MAGIC) for data in heard)
    assert not {feature_sums.MAGIC, masked_payloads.SUMS_MAGIC} & set(stored)
    with solved_fleet(tmp_path / "plain", SOLVED, {"attic": dict.fromkeys(KINDS, slice(0, 9))}) as (_, api, _):
        assert api.get("/api/v1/models/1")["digest"] == digest


@contextmanager
def solved_fleet(
    folder: Path, job: dict[str, Any], pictures: dict[str, dict[str, slice]]
) -> Iterator[tuple[Path, AggregatorApi, list[bytes]]]:
    """A fleet with its first version: the aggregator's folder, its API, and what was published until then."""
    state, start = folder / "aggregator", folder / "weights.bf"
    folder.mkdir()
    header = Header(NETWORK.spec, "fp32", "fp32", Content.WEIGHTS, pictures=100)
    start.write_bytes(encode(header, random_tensors(NETWORK, FP32), np.random.default_rng(0)))
    settings = {"broker": "auto", "tls": "off", "page": False, "start": str(start)}
    with Children(folder) as children:
        aggregator = children.start_aggregator(folder, settings, job)
        api = AggregatorApi.awaited(state, aggregator, within_s=60)
        with MqttClient(url_in(state), "spy") as spy:
            spy.subscribe("#")
            for name in job.get("helpers", ()):
                children.start_agent(api, name, folder / name, meter="none", helper_least=3)
            for name, kinds in pictures.items():
                for kind, share in kinds.items():
                    (folder / "pictures" / name / kind).mkdir(parents=True)
                    for path in photographs(KINDS[kind])[share]:
                        shutil.copy(path, folder / "pictures" / name / kind)
                children.start_agent(api, name, folder / name, meter="none", data=str(folder / "pictures" / name))
            eventually(lambda: api.get("/api/v1/status")["model_version"], "the model", within_s=240)
            yield state, api, [bytes(message.payload) for message in spy.received]


def identity(folder: Path) -> str:
    """What `bitfleet key` prints on a device that has just started."""
    eventually((folder / KEY_FILE).exists, f"the key of {folder.name}", within_s=60)
    return str(Identity(folder.name, device_key(folder).public.raw))


def waits(api: AggregatorApi) -> list[dict]:
    """Return the problem of a round that waits for its helper, or nothing while the aggregator starts."""
    with suppress(HTTPError):
        return [problem for problem in api.get("/api/v1/status")["problems"] if problem["kind"] == "helper"]
    return []


def unmasked(state: Path, helper: Path) -> tuple[list[bytes], list[bytes]]:
    """Return each device's votes in every form in which they could be stored, and the updates that were sent.

    This is only possible because the test has both the helper's key and the aggregator's folder.
    """
    with closing(sqlite3.connect(state / DATABASE)) as connection:
        ((digest,),) = connection.execute("SELECT device_set FROM rounds")
    blobs = BlobReader(state / BLOBS)
    devices = DeviceSet.from_bytes(blobs.get(digest))
    opened, note = OpenedRounds.open(helper / "helper")
    assert not note
    secrets, sent = [], []
    for member, seed in zip(devices.members, open_seeds(devices, opened.key, devices.fleet, 3, None), strict=True):
        lanes = read_masked_votes(blobs.get(member.digest.hex()), devices.lane_bits)[1]
        votes = MaskedSum(devices.lanes)
        votes.add(lanes)
        votes.subtract(sum_of_masks([seed], devices.lanes))
        counts = votes.counts()
        assert set(counts.tolist()) == {0, 1}, "these are votes"
        sent.append(bytes(lanes))
        secrets += [np.packbits(counts, bitorder=order).tobytes() for order in ("little", "big")]
        secrets += [counts.astype(kind).tobytes() for kind in (np.uint8, np.uint16)]
    return secrets, sent


def pieces_in(secrets: list[bytes], places: list[bytes]) -> Iterator[bool]:
    """For each of some pieces, whether it occurs anywhere."""
    for secret in secrets:
        for at in range(0, len(secret) - 8 * PIECE, max(8 * PIECE, len(secret) // 8)):
            piece = secret[at : at + (PIECE if len(set(secret)) > 2 else 8 * PIECE)]
            yield any(piece in place for place in places)

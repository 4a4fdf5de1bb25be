"""Secure aggregation helpers for an in-process fleet (`fleet`), which sum masks when a test tells them to."""

from dataclasses import replace
from hashlib import sha256

from support.fleets.fleet import Fleet, ScriptedDevice

from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.privacy.masks import sum_of_masks
from bitfleet.protocol.privacy.sealing import DeviceSet, HelperKey, introduce, open_seeds
from bitfleet.protocol.wire.chunks import chunk_count
from bitfleet.protocol.wire.messages import EnergySource, Manifest, MaskRequest, Outcome
from bitfleet.simulation.local.in_process import BIRTH


def helper_key(name: str) -> HelperKey:
    return HelperKey(sha256(f"{name} seeds".encode()).digest())


def with_helpers(fleet: Fleet, *names: str, least: int = 3) -> list[ScriptedDevice]:
    """Members without pictures that add up masks."""
    helpers = fleet.join(*names, samples=0)
    for helper in helpers:
        told = introduce(helper.key, "test", helper.name, helper_key(helper.name).public)
        helper.birth |= {
            "trains": False,
            "codecs": (*BIRTH.codecs, masked_payloads.MASKED_SUMS),
            "helper_key": told.seeds_key,
            "helper_signature": told.signature,
            "helper_least": least,
        }
        helper.connect()
    return helpers


def add_up(helper: ScriptedDevice, request: MaskRequest) -> bytes:
    """Compute the answer of an honest helper."""
    data = helper.fleet.shared.blobs.get(request.devices.hex())
    assert len(data) == request.devices_bytes
    devices = DeviceSet.from_bytes(data)
    return sum_of_masks(open_seeds(devices, helper_key(helper.name), "test", 3, None), devices.lanes)


def answer(helper: ScriptedDevice, request: MaskRequest, payload: bytes, **changes) -> None:
    digest = sha256(payload).digest()
    told = (1, 0.0, 0.0, 1.0, 0.0, EnergySource.MODELLED)
    manifest = Manifest(request.task, request.nonce, request.round, request.devices, digest, len(payload), 1024, *told)
    helper.announce(replace(manifest, **changes))
    for number in range(chunk_count(len(payload), 1024)):
        helper.send_chunk(request.task, payload, number)


def request_of(helper: ScriptedDevice) -> MaskRequest:
    helper.fleet.deliver()
    return helper.take(MaskRequest)[-1]


def answer_all(helpers: list[ScriptedDevice]) -> None:
    for helper in helpers:
        request = request_of(helper)
        answer(helper, request, add_up(helper, request))
        assert helper.receipt().outcome is Outcome.ACCEPTED

"""BF-293: the agent's downloads of held-out classifiers, from the real HTTP API."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import urllib3
from support.fleets.api_contexts import api_context_of, served
from support.fleets.fleet import Fleet
from support.fleets.solved_fleet import NAMES, SOLVED, has, joined, ready, round_of

from bitfleet.aggregator.storage.tables import DeviceSums, Model
from bitfleet.edge.connection.downloads import Downloads
from bitfleet.edge.storage.held_out_files import FILES_PER_BACKBONE, SUFFIX, fetch_classifiers, read_classifiers

pytestmark = pytest.mark.scenario
PICTURES = dict.fromkeys(NAMES, range(100))


class Device:
    def __init__(self, fleet: Fleet, folder: Path, url: str, http: urllib3.PoolManager) -> None:
        self.fleet = fleet
        self.folder = folder
        self.downloads = Downloads(folder / "downloads", url, http)
        self.get = lambda path: http.request("GET", f"{url}/api/v1/blobs/{path}")

    def label(self) -> None:
        has(self.fleet.devices["a"], **PICTURES | {"ant": range(100 + self.fleet.version())})
        round_of(self.fleet)

    def fetch(self) -> float:
        """Fetch the newest classifiers, and return the bytes received as a share of their size."""
        row = self.fleet.rows(Model)[-1]
        data = self.fleet.shared.blobs.get(row.held_out)
        self.downloads.received_bytes = 0
        download = partial(self.downloads.fetch_classifiers, bytes.fromhex(row.held_out), len(data))
        assert read_classifiers(fetch_classifiers(self.folder, row.backbone, row.held_out, download)) == data
        return self.downloads.received_bytes / len(data)


@pytest.fixture
def device(open_fleet, tmp_path) -> Iterator[Device]:
    fleet = ready(open_fleet(replace(SOLVED, training_share=0.0)))
    joined(fleet, "a", **PICTURES)
    round_of(fleet)
    with served(api_context_of(fleet)) as url, urllib3.PoolManager() as http:
        yield Device(fleet, tmp_path, url, http)


def test_each_version_arrives_once_as_a_small_patch(device):
    assert device.fetch() < 0.7
    for _ in range(FILES_PER_BACKBONE + 1):
        device.label()
        assert 0 < device.fetch() < 0.25
        assert device.fetch() == 0
    assert len(list(device.folder.glob(f"*{SUFFIX}"))) == FILES_PER_BACKBONE


@pytest.mark.parametrize("loss", ["damaged on the device", "expired", "damaged at the aggregator"])
def test_a_lost_base_only_costs_bytes(device, loss):
    device.fetch()
    base = device.fleet.shared.blobs.path(device.fleet.rows(Model)[-1].held_out)
    device.label()
    if loss == "damaged on the device":
        (base,) = device.folder.glob(f"*{SUFFIX}")
    base.write_bytes(base.read_bytes()[:100])
    if loss == "expired":
        base.unlink()
    assert 0.25 < device.fetch() <= 1


def test_feature_sums_are_neither_patched_nor_a_base(device):
    sums = device.fleet.rows(DeviceSums)[0].digest
    classifiers = device.fleet.rows(Model)[-1].held_out
    assert device.get(f"{sums}/patch/{classifiers}").status == 404
    assert device.get(f"{classifiers}/patch/{sums}").data == device.get(f"{classifiers}/patch/{'0' * 64}").data

"""BF-124: a helper process is killed and asked again. The aggregator is scripted."""

from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest
from support.commands.edge_support import DEVICE, TOPICS, ScriptedAggregator, broker
from support.fleets.masked_devices import key_of, member, seeds_of, set_of
from support.fleets.real_fleet import agent

from bitfleet.protocol.privacy.masks import sum_of_masks
from bitfleet.protocol.privacy.sealing import DeviceSet, check_helper
from bitfleet.protocol.wire.chunks import Assembly, to_bitmap
from bitfleet.protocol.wire.membership import Identity
from bitfleet.protocol.wire.messages import Birth, Decline, Helper, Manifest, MaskRequest, Need, Outcome, Receipt

pytestmark = pytest.mark.processes


@pytest.fixture
def aggregator(tmp_path: Path) -> Iterator[ScriptedAggregator]:
    with broker("auto", tmp_path / "broker") as url, ScriptedAggregator.running(url) as aggregator:
        aggregator.say_state(online=True)
        yield aggregator


def ask(aggregator: ScriptedAggregator, task: str, devices: DeviceSet) -> None:
    data = devices.to_bytes()
    request = MaskRequest(task, 7, aggregator.keep(data), len(data), "s0", bytes(16))
    aggregator.say(TOPICS.device(DEVICE, "offer"), request)


def test_a_helper_reveals_only_one_sum_per_round(tmp_path: Path, aggregator: ScriptedAggregator) -> None:
    folder = tmp_path / "helper"
    folder.mkdir()
    roster = folder / "roster"
    roster.write_text("\n".join(str(Identity(name, key_of(name).public.raw)) for name in "abcd"))
    settings = folder / "edge.toml"
    settings.write_text(f'helper_least = 3\nhelper_roster = "{roster}"\nmax_backoff_s = 1\n')
    options = ("--config", settings, "--aggregator", aggregator.url, "--device", DEVICE)
    with agent(folder, *options, "--token", "secret") as process:
        birth = aggregator.wait_for(Birth, lambda birth: birth.helper_key)
        assert birth.helper_least == 3
        check_helper(Helper(DEVICE, aggregator.device_key, birth.helper_key, birth.helper_signature), "test")
        members = [member(name, [birth.helper_key]) for name in "abcd"]
        devices = set_of([birth.helper_key], *members)
        masks = sum_of_masks([seeds_of(name)[0] for name in "abcd"], devices.lanes)
        ask(aggregator, "first", devices)
        manifest = aggregator.wait_for(Manifest)
        assert (manifest.task, manifest.base, manifest.samples) == ("first", sha256(devices.to_bytes()).digest(), 4)
        assert manifest.digest == sha256(masks).digest()
        process.kill()
    with agent(folder, *options):
        again = aggregator.wait_for(Manifest)
        assert (again.task, again.digest) == ("first", manifest.digest), "it was in the outbox"
        aggregator.assembly = Assembly(again.payload_bytes, again.chunk_bytes, again.digest)
        everything = to_bitmap(range(aggregator.assembly.count), aggregator.assembly.count)
        aggregator.say(TOPICS.receipt(DEVICE, "first"), Need("first", everything))
        aggregator.wait_for(Manifest, lambda _: not aggregator.assembly or aggregator.assembly.complete)
        assert aggregator.assembly.payload() == masks
        aggregator.say(TOPICS.receipt(DEVICE, "first"), Receipt("first", 7, again.digest, Outcome.ACCEPTED))
        for task, others, why, named in (
            ("one-less", members[:3], "for other devices before", ()),
            ("few", members[:2], "requires at least 3", ()),
            (
                "stranger",
                [*members, member("mallory", [birth.helper_key])],
                "not on this helper's roster",
                ("mallory",),
            ),
            ("forged", [*members[:3], member("d", [birth.helper_key], "c")], "not signed by device d", ("d",)),
        ):
            ask(aggregator, task, set_of([birth.helper_key], *others))
            refused = aggregator.wait_for(Decline)
            assert (refused.task, refused.reason, refused.devices) == (task, "unsupported", named)
            assert why in refused.detail
        ask(aggregator, "again", devices)
        assert aggregator.wait_for(Manifest, lambda manifest: manifest.task == "again").digest == manifest.digest

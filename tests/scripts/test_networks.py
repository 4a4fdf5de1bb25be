"""Choosing a pretrained network, and moving to the other, with narrow networks and the agent's real tasks."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from support.inputs.foreign_networks import write_all_networks
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.aggregator import config, health
from bitfleet.aggregator.api.control import added_jobs
from bitfleet.aggregator.api.queries.state_folder import stored_job
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.models import evaluation, versions
from bitfleet.aggregator.planner.budgets import MODEL_MEMORY
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.planner.rungs.options import memory_bytes
from bitfleet.aggregator.rounds import roll_back
from bitfleet.aggregator.scheduler.ladder.requests import request_rung
from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.spelling import NETWORKS
from bitfleet.learning import birth_of
from bitfleet.protocol.model.rungs import LISTED_FAMILIES
from bitfleet.protocol.networks import PRETRAINED, parse
from bitfleet.protocol.wire.messages import Cost, EnergySource, ModelOffer
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.lone_device import LoneDevice
from bitfleet.simulation.local.photo_fleet import link

RESNET, MOBILENET, _ = (Path(each.source.repository) for each in PRETRAINED.values())
PICTURES = {"a": ("flower", "pagoda"), "b": ("flower", "person")}


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = write_all_networks(tmp_path_factory.mktemp("home"))
    for name, kinds in PICTURES.items():
        link(home / name, {kind: photographs(kind)[:12] for kind in kinds})
    return home


@pytest.fixture(autouse=True)
def _at_home(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(home)


def settings(folder: Path, file: Path | None = None, start: Path | None = None, **job: object) -> config.Config:
    job = {"gather_s": 0.0, "training_share": 0.0, "turns": "none"} | job
    return config.load(file, environment={}, overrides={"state_dir": folder, "start": start, "job": job})


class Pair:
    """A fleet of two devices that has learned with ResNet18. `models` has the offers since its last move."""

    def __init__(self, fleet: Aggregator, folder: Path) -> None:
        self.fleet = fleet
        self.folder = folder
        self.models = list[tuple[str, ModelOffer]]()
        self.births = {name: birth_of(Path(name).absolute()) for name in PICTURES}
        self.devices = {}
        for name, birth in self.births.items():
            (folder / name).mkdir()
            self.devices[name] = LoneDevice(fleet, Path(name).absolute(), folder / name, birth, lambda _: None, name)

    def announce(self, name: str, **changes) -> None:
        self.births[name] = replace(self.births[name], **changes)
        self.fleet.announce(name, self.births[name])

    def rest(self) -> None:
        self.fleet.settle(self.devices)
        for name, offer in self.models:
            self.announce(name, model_digest=offer.digest)

    def move(self, network: str) -> None:
        new = settings(self.folder, network=network)
        self.models.clear()
        self.fleet.close()
        self.fleet.open(new)

    def read(self, query):
        with self.fleet.context.store.reading() as session:
            return query(session)


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    with closing(Aggregator(settings(tmp_path))) as fleet:
        pair = Pair(fleet, tmp_path)
        decode = outbox.message_of

        def record(row):
            if isinstance(message := decode(row), ModelOffer):
                pair.models.append((row.topic.split("/")[4], message))
            return message

        monkeypatch.setattr(outbox, "message_of", record)
        pair.rest()
        yield pair


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"network": "vgg"}, "network 'vgg': expected resnet18 or mobilenetv2"),
        ({"network": 2}, "expected resnet18 or mobilenetv2"),
        ({"netwrok": "resnet18"}, "did you mean job.network"),
        ({"network": "mobilenetv2", "start": RESNET}, "holds a ResNet18, but job.network is 'mobilenetv2'"),
        ({"network": "resnet18", "start": MOBILENET}, "holds a MobileNetV2"),
        ({"network": "resnet18", "architecture": "resnet18-small"}, "not both"),
        ({"network": "mobilenetv2", "features": "pooled"}, "expected 'layout'"),
        ({"network": "dinov2", "training_share": 0.5}, "training_share = 0.5: expected 0: DINOv2 cannot be"),
        ({"network": "dinov2", "precisions": ["W8A8", "W4A8"]}, "runs only at W8A8"),
        ({"network": "dinov2", "precisions": ["W8A8@160"]}, "multiples of 14"),
        ({"architecture": PRETRAINED["dinov2"].imported}, "DINOv2 cannot be trained"),
    ],
)
def test_settings_that_cannot_hold_are_rejected(tmp_path: Path, given, message) -> None:
    with pytest.raises(config.ConfigError, match=message):
        settings(tmp_path, **given)


@pytest.mark.scenario
def test_a_name_stands_for_its_usual_weights(tmp_path: Path) -> None:
    assert settings(tmp_path, network="MobileNet-V2") == settings(tmp_path, start=MOBILENET)
    assert settings(tmp_path, network="resnet18") == settings(tmp_path)
    assert all(name in NETWORKS for name in PRETRAINED)


@pytest.mark.scenario
def test_a_fleet_moves_there_and_back_without_a_model_that_knows_less(pair: Pair) -> None:
    first = pair.read(versions.current)
    credited = pair.read(lambda session: evaluation.card_facts(session, first, "W8A8"))["pretrained"]
    for network in ("mobilenetv2", "dinov2", "resnet18"):
        pair.move(network)
        pair.rest()
        assert sorted(name for name, _ in pair.models) == ["a", "b"]
        assert all(offer.architecture.startswith(network) and offer.held_out for _, offer in pair.models)
        assert pair.read(versions.current).coverage == first.coverage
        assert settings(pair.folder).job == settings(pair.folder, network=network).job == pair.fleet.context.job
        old, new = pair.read(
            lambda session: [evaluation.card_facts(session, row, "W8A8") for row in (first, versions.current(session))]
        )
        assert old["pretrained"] == credited
        assert (new["pretrained"] == credited) == (network == "resnet18")
        with pytest.raises(CommandRefused, match="has moved"):
            roll_back(pair.fleet.context, first.version, "asked")


@pytest.mark.scenario
@pytest.mark.parametrize("network", ["mobilenetv2", "dinov2"])
def test_an_earlier_agent_is_named_and_gets_nothing_until_it_is_updated(pair: Pair, network: str) -> None:
    """BF-154."""
    codecs = pair.births["b"].codecs
    pair.announce("b", codecs=tuple(each for each in codecs if each not in LISTED_FAMILIES))
    earlier = pair.devices.pop("b")  # a task for it would fail the test
    pair.move(network)
    pair.rest()
    assert pair.models == []
    assert "waits for b, with pictures of" in pair.fleet.context.waits_for
    problems = pair.read(lambda session: health.current(session, pair.fleet.context.fleet))
    assert any("too old" in each.summary and list(each.devices) == ["b"] for each in problems), problems
    pair.devices["b"] = earlier
    pair.announce("b", codecs=codecs)
    pair.rest()
    assert "person" in pair.read(versions.current).coverage
    pair.models.clear()
    pair.fleet.join("c", replace(pair.births["a"], codecs=("rungs", "feature-sums"), model_digest=b""))
    pair.rest()
    assert pair.models == []


@pytest.mark.scenario
def test_a_move_can_be_taken_back_before_it_is_ready(pair: Pair) -> None:
    before = pair.read(versions.current)
    pair.move("mobilenetv2")
    assert pair.fleet.next_offers()
    pair.move("resnet18")
    pair.rest()
    assert pair.read(versions.current).coverage == before.coverage
    assert all(offer.held_out for _, offer in pair.models)


@pytest.mark.scenario
def test_energy_on_the_old_network_does_not_discredit_that_on_the_new(pair: Pair) -> None:
    pair.announce("a", costs=(Cost("W8A8", 400.0, 400.0, EnergySource.MEASURED),))
    pair.move("mobilenetv2")
    pair.births["a"] = replace(pair.births["a"], costs=(Cost("W8A8", 20.0, 20.0, EnergySource.MEASURED),))
    pair.rest()
    assert pair.read(lambda session: session.get_one(Device, "a").choice.history_mj) == {"W8A8": 20.0}


@pytest.mark.scenario
def test_an_added_job_has_its_own_network_and_moves_by_a_setting(pair: Pair, tmp_path: Path) -> None:
    fleet = pair.fleet.context.fleet
    with pytest.raises(CommandRefused, match="expected resnet18 or mobilenetv2"):
        added_jobs.prepare(fleet, "door", [], "vgg")
    added_jobs.add_job(fleet, "door", added_jobs.prepare(fleet, "door", [], "mobilenetv2"))
    assert fleet.jobs["door"].job.architecture.startswith("mobilenetv2")
    assert settings(tmp_path).jobs["door"].job == fleet.jobs["door"].job
    (file := tmp_path / "fleet.toml").write_text('[jobs.door]\nnetwork = "resnet18"\n')
    moved = settings(tmp_path, file)
    assert moved.jobs["door"].job == replace(moved.job, groups=("door",))
    file.write_text('leaves = "postgresql+psycopg:///leaves"\n')
    with pytest.raises(config.ConfigError, match="leaf aggregators keeps its network"):
        settings(tmp_path, file, network="mobilenetv2")
    added_jobs.remove_job(fleet, "door")
    with pytest.raises(CommandRefused, match="had another network"):
        added_jobs.prepare(fleet, "door", [], "resnet18")


@pytest.mark.scenario
def test_learn_compares_the_networks_only_under_a_limit() -> None:
    model = bitfleet.learn("a", board="pi4", turns="none")
    assert [each.network for each in model.networks] == ["resnet18", "mobilenetv2"]
    assert model.network == max(model.networks, key=lambda each: (each.validation, -each.cost.latency_ms)).network
    for given, network in [({"network": "mobilenetv2"}, "mobilenetv2"), ({"rung": "W8A8"}, "resnet18")]:
        alone = bitfleet.learn("a", board="pi4", turns="none", **given)
        assert (alone.network, alone.networks) == (network, ())
    with pytest.raises(bitfleet.Error, match=r"ResNet18: no rung fits.*MobileNetV2: no rung fits"):
        bitfleet.learn("a", board="pi4", max_ms=1e-6)
    with pytest.raises(bitfleet.Error, match="expected resnet18 or mobilenetv2"):
        bitfleet.learn("a", network="vgg")


@pytest.mark.scenario
def test_fine_tuning_is_off_only_while_a_job_has_the_frozen_network(pair: Pair) -> None:
    pair.move("dinov2")
    pair.rest()
    fleet = pair.fleet.context.fleet
    assert list(map(str, stored_job(pair.folder, "main").rungs)) == ["W8A8", "W8A8@168"]
    with pytest.raises(CommandRefused, match="DINOv2 cannot be fine-tuned"):
        request_rung(pair.fleet.context, "W8A8@168", train=True)
    added_jobs.add_job(fleet, "door", added_jobs.prepare(fleet, "door", [], "mobilenetv2"))
    assert fleet.jobs["door"].job.training_share
    back = settings(pair.folder, network="resnet18", training_share=None)
    pair.fleet.close()
    pair.fleet.open(back)
    assert not pair.fleet.context.job.training_share
    assert pair.fleet.context.configured_job.training_share


@pytest.mark.scenario
def test_a_board_with_too_little_memory_for_the_frozen_network_is_named(pair: Pair) -> None:
    pair.move("dinov2")
    pair.rest()
    pair.announce("b", memory_bytes=3_000_000)
    pair.rest()
    problems = pair.read(lambda session: health.current(session, pair.fleet.context.fleet))
    assert any("memory" in each.summary and list(each.devices) == ["b"] for each in problems), problems
    real = memory_bytes(parse(PRETRAINED["dinov2"].imported), TOP) / MODEL_MEMORY
    assert 512e6 < real < 900e6

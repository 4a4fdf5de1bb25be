"""A fleet finds out which turns keep its classes. Real devices do their tasks, with a small network."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from shutil import rmtree
from threading import Event

import numpy as np
import pytest
from PIL import Image, ImageOps
from sqlalchemy import select
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

from bitfleet.aggregator import config
from bitfleet.aggregator.api.queries.export import export_plan
from bitfleet.aggregator.models import scores, versions
from bitfleet.aggregator.models.export_order import Order
from bitfleet.aggregator.planner import flips as rule
from bitfleet.aggregator.planner.judging import Change
from bitfleet.aggregator.scheduler import snapshot
from bitfleet.aggregator.scheduler.ladder import collected_sums, requests, status
from bitfleet.aggregator.scheduler.ladder.flipping import Basis, plan_of
from bitfleet.aggregator.storage.tables import Device, DeviceSums
from bitfleet.edge.inference.classifier import feature_tasks, flipped_copies
from bitfleet.edge.inference.classifier.feature_cache import cache_in
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.training.augmentation import Variation, variations
from bitfleet.learning import birth_of
from bitfleet.protocol.classifier import feature_sums, flips
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.flips import Turn
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.wire.messages import Cost, EnergySource, Status
from bitfleet.protocol.wire.tasks import KEEPS_BUDGET, is_tuning
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.lone_device import LoneDevice
from bitfleet.simulation.local.photo_fleet import link

KINDS = ("flower", "pagoda", "person")
BUDGET = {"budget_j_per_day": 50_000.0, "inferences_per_day": 1000}
COSTS = tuple(Cost(rung, mj, mj, EnergySource.MEASURED) for rung, mj in {"W8A8": 1e5, "W8A8@24": 1.0}.items())
"""Only the lower rung fits into the budget."""


def views(first: int, last: int, prefix: str = "") -> dict:
    """Half of these photographs are mirrored, so the mirror keeps their classes."""
    return {prefix + kind: photographs(kind)[first:last] for kind in KINDS}


class Fleet:
    def __init__(self, folder: Path, network: Path, **job) -> None:
        job = {"gather_s": 0.0, "training_share": 0.0, "precisions": ["W8A8"]} | job
        given = {"state_dir": folder / "state", "start": network, "job": job}
        self.aggregator = Aggregator(config.load(environment={}, overrides=given))
        self.context = self.aggregator.context
        self.folder = folder
        self.devices = {}

    def label(self, name: str, pictures: dict, **birth) -> None:
        """Add pictures to a device, which joins if it is new."""
        data = self.folder / name / "pictures"
        link(data, pictures)
        found = replace(birth_of(data), **birth)
        if name in self.devices:
            self.devices[name]._birth = found  # it would announce its first one again
            self.aggregator.announce(name, found)
        else:
            (work := self.folder / name / "work").mkdir()
            self.devices[name] = LoneDevice(self.aggregator, data, work, found, lambda _: None, name)

    def round(self) -> dict:
        offers = self.aggregator.next_offers()
        for name, offer in offers.items():
            self.devices[name].work(offer, threads=1)
        return offers

    def rest(self) -> list[dict]:
        return self.aggregator.settle(self.devices)

    def read(self, question):
        with self.context.store.reading() as session:
            return question(session)

    @property
    def questions(self):
        return self.read(lambda session: plan_of(session, self.context).questions)

    @property
    def turned(self) -> dict[str, int]:
        return dict(self.read(lambda session: session.execute(select(DeviceSums.device, DeviceSums.turned)).all()))

    @property
    def top(self):
        return self.read(versions.current)

    def model(self) -> FeatureModel:
        path = self.folder / f"{self.top.version}.onnx"
        path.write_bytes(self.aggregator.blobs.get(self.devices["a"].made("W8A8")[1].digest))
        return FeatureModel(path)


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_network(tmp_path_factory.mktemp("turning") / "small")


@pytest.fixture(scope="module")
def sides(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Path]]:
    """Photographs of a parcel at the left, and other ones with it at the right."""
    folder = tmp_path_factory.mktemp("sides")
    found = {"left": [], "right": []}
    for at, file in enumerate(photographs("parcel")):
        picture = Image.new("RGB", (128, 128))
        with Image.open(file) as parcel:
            picture.paste(parcel.resize((64, 128)))
        (ImageOps.mirror(picture) if at % 2 else picture).save(folder / file.name)
        found["right" if at % 2 else "left"].append(folder / file.name)
    return found


@pytest.fixture
def start(tmp_path_factory: pytest.TempPathFactory, network: Path) -> Iterator:
    with ExitStack() as stack:

        def made(**job) -> Fleet:
            fleet = Fleet(tmp_path_factory.mktemp("fleet"), network, **job)
            stack.callback(fleet.aggregator.close)
            return fleet

        yield made


@pytest.mark.smoke
def test_the_first_model_is_plain_and_the_last_does_not_depend_on_the_division(start) -> None:
    one = start()
    one.label("a", views(0, 16))
    asked = [(bool(each["a"].most_turned), each["a"].probes, bool(each["a"].turns)) for each in one.rest()]
    assert asked == [(False, False, False), (True, True, False), (True, False, True)]
    two = start()
    two.label("a", views(0, 3))
    two.label("b", views(3, 16))
    two.rest()
    assert Turn.HORIZONTAL in two.questions[0].turns
    assert two.turned == {"a": 9, "b": 39}
    assert (two.top.digest, two.top.pictures) == (one.top.digest, 48)
    assert two.model().facts[flips.IN_WORDS].startswith("Pictures are also learned mirrored")


@pytest.mark.scenario
def test_a_label_takes_one_upload_and_a_deleted_picture_takes_its_copies_along(start) -> None:
    fleet = start(turns="all")
    fleet.label("a", views(0, 4))
    fleet.rest()
    before = fleet.top.digest
    files = set(fleet.folder.glob("a/pictures/*/*"))
    fleet.label("a", views(4, 5))
    assert len(fleet.rest()) == 1
    assert fleet.turned == {"a": 15}
    for file in set(fleet.folder.glob("a/pictures/*/*")) - files:
        file.unlink()
    fleet.label("a", {})
    fleet.rest()
    assert fleet.top.digest == before
    assert len(cache_in(fleet.folder / "a/work", fleet.model()).rows) == 4 * 12


@pytest.mark.scenario
def test_a_new_class_that_mirrors_another_devices_is_learned_without_turns(start, sides) -> None:
    fleet = start()
    fleet.label("a", views(0, 12) | {"right": sides["right"]})
    fleet.rest()
    assert fleet.turned == {"a": 49}
    fleet.label("b", {"left": sides["left"], "flower": photographs("flower")[12:14]})
    fleet.round()
    assert fleet.round()["a"].turns == b""
    assert fleet.turned == {"a": 0, "b": 0}
    fleet.rest()
    (question,) = fleet.questions
    assert question.basis is Basis.MEASURED
    assert Turn.HORIZONTAL not in question.turns


@pytest.mark.scenario
def test_a_rare_class_leaves_the_others_their_flips_until_it_can_be_tested(start, sides) -> None:
    fleet = start()
    fleet.label("a", views(0, 12) | {"right": sides["right"]})
    fleet.rest()
    fleet.label("a", {"left": sides["left"][:1], "rare": photographs("flower")[12:13]})
    assert len(fleet.rest()) == 1
    assert (fleet.turned, fleet.top.pictures) == ({"a": 49}, 51)
    assert "except in classes with fewer than 8" in fleet.model().facts[flips.IN_WORDS]
    fleet.label("a", {"left": sides["left"][1:]})
    fleet.rest()
    (question,) = fleet.questions
    assert (question.basis, question.rare_classes) == (Basis.MEASURED, 1)
    assert Turn.HORIZONTAL not in question.turns


@pytest.mark.scenario
def test_a_fleet_that_begins_with_a_rare_class_flips_the_others(start) -> None:
    fleet = start()
    fleet.label("a", views(0, 16) | {"rare": photographs("parcel")[:2]})
    fleet.rest()
    assert (fleet.turned, fleet.top.pictures) == ({"a": 48}, 50)


@pytest.mark.scenario
@pytest.mark.parametrize(("own", "turned"), [(views(2, 8), 19), (views(2, 3), 0)], ids=["most pictures", "few"])
def test_a_device_on_a_budget_restores_lost_copies_if_a_rung_depends_on_them(start, own, turned) -> None:
    fleet = start(turns="horizontal", precisions=["W8A8", "W8A8@24"])
    fleet.label("a", views(0, 2))
    costs = tuple(Cost(rung, mj, mj, EnergySource.MEASURED) for rung, mj in {"W8A8": 1e5, "W8A8@24": 1.0}.items())
    birth = {"codecs": (*birth_of(fleet.folder / "a/pictures").codecs, KEEPS_BUDGET), "inferences_per_day": 1000}
    fleet.label("saving", own, **birth)
    fleet.rest()
    birth |= {"budget_j_per_day": 50_000.0, "costs": costs}
    fleet.label("saving", {}, **birth)
    fleet.rest()
    assert fleet.read(lambda session: session.get_one(Device, "saving").precision) == "W8A8@24"
    rmtree(work := fleet.folder / "saving/work")  # as good as an upgrade, which changes the key of the cache
    work.mkdir()
    fleet.label("saving", {"flower": photographs("flower")[8:9]}, **birth)
    fleet.rest()
    on_top = select(DeviceSums.turned).filter_by(device="saving", backbone=fleet.top.backbone)
    assert fleet.read(lambda session: session.scalar(on_top)) == turned


def add_mirror_image_while_away(fleet: Fleet, sides) -> None:
    fleet.label("a", views(0, 12) | {"right": sides["right"]})
    fleet.rest()
    fleet.label("a", views(12, 13))
    fleet.rest()
    with fleet.context.store.transaction() as session:
        session.get_one(Device, "a").status = Status.OFFLINE.value
    fleet.label("b", {"left": sides["left"], "flower": photographs("flower")[13:15]})
    fleet.rest()


@pytest.mark.scenario
def test_forbidden_copies_leave_the_model_while_their_device_is_away(start, sides) -> None:
    fleet = start()
    plain = start(turns="none")
    add_mirror_image_while_away(fleet, sides)
    add_mirror_image_while_away(plain, sides)
    assert fleet.top.digest == plain.top.digest
    assert flips.IN_WORDS not in fleet.model().facts
    assert fleet.read(lambda session: status.assess_version(session, fleet.top, fleet.context)).is_current


@pytest.mark.scenario
def test_the_card_admits_the_copies_of_an_older_agent_that_is_away(start, sides, monkeypatch) -> None:
    monkeypatch.setattr(collected_sums, "plain_source", lambda *_: b"")  # that agent ignores the field
    fleet = start()
    add_mirror_image_while_away(fleet, sides)
    assert "still has flipped" in fleet.model().facts[flips.IN_WORDS]
    assessed = fleet.read(lambda session: status.assess_version(session, fleet.top, fleet.context))
    assert assessed.changes == {Change.FLIPS}


def test_plain_sums_of_other_pictures_are_rejected(start) -> None:
    """BF-252."""
    one, two = (FeatureSums.of(np.ones((count, 4), np.uint8), np.arange(count), np.arange(count)) for count in (1, 2))
    data = feature_sums.encode(one, bytes(32), bytes(32), plain=feature_sums.encode(two, bytes(32), bytes(32)))
    with pytest.raises(Malformed, match="the same pictures"):
        collected_sums.check_plain(start().context, data)


@pytest.mark.scenario
def test_an_export_waits_for_flips_and_their_scores(start) -> None:
    fleet = start(precisions=["W8A8", "W8A8@24"])
    fleet.label("a", views(0, 16))
    fleet.round()
    requests.request_rung(fleet.context, "W8A8@24", once=True)

    def ready_version() -> int | None:
        order = Order("W8A8@24")
        return fleet.read(lambda session: export_plan(session, fleet.context.job, order, fleet.context)).version

    seen = set()
    fleet.context.fleet.on_transition = lambda *_: seen.add(ready_version())
    fleet.rest()
    last = fleet.read(versions.released)["W8A8@24"]
    assert seen == {None, last.version}
    assert any(collected_sums.recorded_inputs(last).flips)
    assert scores.of_version(last).keys() == {"a"}


@pytest.mark.scenario
def test_each_question_has_its_own_decision(start, sides) -> None:
    fleet = start()
    fleet.label("a", views(0, 16, "what = ") | {f"where = {side}": files for side, files in sides.items()})
    fleet.rest()
    assert {each.name: Turn.HORIZONTAL in each.turns for each in fleet.questions} == {"what": True, "where": False}


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("count", "job", "basis"), [(5, {}, Basis.TOO_FEW), (9, {"turns": "none"}, Basis.SETTING), (11, {}, Basis.TOO_MANY)]
)
def test_nothing_is_turned_without_a_reason(start, monkeypatch, count, job, basis) -> None:
    monkeypatch.setattr(rule, "MOST_PICTURES", 30)
    fleet = start(**job)
    fleet.label("a", views(0, count))
    assert len(fleet.rest()) == 1
    assert [(each.basis, each.turns) for each in fleet.questions] == [(basis, Turn.NONE)]


@pytest.mark.scenario
def test_an_old_agent_stays_plain_and_a_budget_pays_only_from_what_is_left(start) -> None:
    fleet = start()
    fleet.label("a", views(0, 16))
    codecs = birth_of(fleet.folder / "a/pictures").codecs
    fleet.label("old", views(16, 20), codecs=tuple(each for each in codecs if each != flips.CAPABILITY))
    budget = {"codecs": (*codecs, KEEPS_BUDGET), "budget_j_per_day": 50_000.0}
    fleet.label("saving", views(20, 24), lacks_energy=True, **budget)
    fleet.rest()
    assert (fleet.turned, fleet.top.pictures) == ({"a": 48, "old": 0, "saving": 0}, 72)
    fleet.label("saving", {}, **budget)
    (offers,) = fleet.rest()
    assert (offers["saving"].may_wait, offers["saving"].probes, fleet.turned["saving"]) == (True, False, 12)
    fleet.label("saving", views(24, 25), **budget)
    assert fleet.round()["saving"].most_turned == 0


@pytest.mark.scenario
def test_a_label_waits_neither_for_another_devices_turns_nor_for_its_own(start, monkeypatch) -> None:
    fleet = start()
    fleet.label("a", views(0, 16))
    fleet.round()
    probing = fleet.aggregator.next_offers()["a"]
    fleet.label("b", views(16, 17))
    assert list(fleet.round()) == ["b"]

    def labelled_meanwhile(*arguments):
        link(fleet.folder / "a/pictures", views(17, 18))
        return flipped_copies.with_copies(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(feature_tasks, "_LOOK_EVERY_S", 0.0)
        patch.setattr(feature_tasks, "with_copies", labelled_meanwhile)
        fleet.devices["a"].work(probing, threads=1)
    assert len(cache_in(fleet.folder / "a/work", fleet.model()).rows) == 48 + 3 * flipped_copies.BLOCK
    fleet.label("a", {})
    fleet.rest()
    assert fleet.turned == {"a": 51, "b": 3}


@pytest.mark.scenario
def test_training_begins_after_the_turns_and_uses_them(start) -> None:
    fleet = start(turns="horizontal", training_share=1.0, training_passes=1)
    fleet.label("a", views(0, 16) | {"other": photographs("flower")[16:]})  # so that there are mistakes
    offer = next(each["a"] for each in iter(fleet.round, {}) if is_tuning(each["a"]))
    assert (offer.turns, fleet.turned) == (bytes([Turn.HORIZONTAL] * 4), {"a": 58})
    picture_CHW = np.arange(4, dtype=np.uint8).reshape(1, 2, 2)
    for allowed, orientations in {Turn.NONE: 1, Turn.HORIZONTAL: 2, Turn.ALL: 8}.items():
        drawn = variations(picture_CHW.shape, np.full(80, allowed), np.random.default_rng(0))
        shown_NCHW = [Variation(turn=view.turn).of(picture_CHW) for view in drawn]
        assert len(np.unique(shown_NCHW, axis=0)) == orientations


@pytest.mark.scenario
def test_devices_report_what_flips_gain_on_validation_pictures(start, sides) -> None:
    """BF-253."""
    fleet = start()
    fleet.label("a", sides)
    fleet.rest()
    digest = fleet.read(lambda session: session.scalar(select(DeviceSums.digest)))
    cells = flips.probe_in(fleet.aggregator.blobs.get(digest))
    assert rule.helpful(cells, Turn.HORIZONTAL) == Turn.NONE


def test_flips_is_the_same_setting_as_turns(start) -> None:
    assert start(flips="vertical").context.job.turns == "vertical"
    with pytest.raises(config.ConfigError, match="same setting"):
        start(flips="vertical", turns="none")


@pytest.mark.scenario
def test_flips_wait_until_a_device_on_a_budget_has_timed_its_model_and_runs_its_rung(start, monkeypatch) -> None:
    monkeypatch.setattr(snapshot, "_INSTALLING_S", 3600.0)  # an idle fleet's clock skips a minute
    fleet = start(precisions=["W8A8", "W8A8@24"])

    def asks_for_flips(runs: str = "") -> bool:
        if runs:
            digest = bytes.fromhex(fleet.devices["a"].made(runs)[1].digest)
            fleet.label("a", {}, costs=COSTS, model_digest=digest, **BUDGET)
        return any(offers["a"].most_turned for offers in fleet.rest())

    fleet.label("a", views(0, 16), **BUDGET)
    assert not asks_for_flips()
    assert not asks_for_flips(runs="W8A8")
    assert asks_for_flips(runs="W8A8@24")


@pytest.mark.scenario
def test_flips_do_not_wait_long_for_a_device_that_installs_nothing(start) -> None:
    fleet = start()
    fleet.label("a", views(0, 16), **BUDGET)
    fleet.rest()
    assert fleet.turned == {"a": 48}


@pytest.mark.scenario
def test_a_new_budget_interrupts_the_flips_which_are_finished_later(start, monkeypatch) -> None:
    fleet = start(precisions=["W8A8", "W8A8@24"])
    fleet.label("a", views(0, 16))
    fleet.round()
    probing = fleet.aggregator.next_offers()["a"]
    fleet.label("a", {}, costs=COSTS, **BUDGET)
    urgent = fleet.aggregator.next_offers()["a"]
    assert not urgent.most_turned
    with monkeypatch.context() as patch:
        patch.setattr(feature_tasks, "finishing", Event())
        feature_tasks.finishing.set()
        fleet.devices["a"].work(probing, threads=1)
    assert len(cache_in(fleet.folder / "a/work", fleet.model()).rows) == 48 + 3 * flipped_copies.BLOCK
    fleet.devices["a"].work(urgent, threads=1)
    fleet.rest()
    assert Turn.HORIZONTAL in fleet.questions[0].turns


@pytest.mark.scenario
def test_a_sample_of_each_class_decides_and_then_all_pictures_get_only_the_chosen_flips(start, monkeypatch) -> None:
    monkeypatch.setattr(flipped_copies, "PROBED_PER_CLASS", 14)
    monkeypatch.setattr(flipped_copies, "LEAST_PROBED", 1)
    fleet = start()
    fleet.label("a", views(0, 18))
    fleet.round()
    assert fleet.round()["a"].probes
    assert len(cache_in(fleet.folder / "a/work", fleet.model()).rows) == 54 + 3 * 42
    fleet.rest()
    (question,) = fleet.questions
    assert Turn.HORIZONTAL in question.turns
    assert fleet.turned == {"a": 54}
    assert len(cache_in(fleet.folder / "a/work", fleet.model()).rows) == 54 + 3 * 42 + 12 * len(question.turns)

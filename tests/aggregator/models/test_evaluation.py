"""A model's accuracy comes from devices' reports on their own pictures. Without reports, none is shown."""

from collections.abc import Mapping
from dataclasses import asdict, replace
from hashlib import sha256
from pathlib import Path

import httpx
import pytest
from support.commands.in_process import app
from support.fleets.api_contexts import TOKEN, api_context_of, served
from support.fleets.fleet import JOB, TOPICS, Fleet, Opener, ScriptedDevice
from typer.testing import CliRunner

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.models import device_gain, fleet_gain
from bitfleet.aggregator.models import evaluation, ratings
from bitfleet.aggregator.models.classes import change_class, settle
from bitfleet.aggregator.models.evaluation import Evaluation
from bitfleet.aggregator.server import assembly, home_assistant
from bitfleet.aggregator.server.metrics import Metrics
from bitfleet.aggregator.storage.tables import DeviceSums, Export, Model
from bitfleet.aggregator.transport.leaves.messages import LEAF_REPORT
from bitfleet.aggregator.transport.leaves.peers import Leaf
from bitfleet.aggregator.transport.leaves.registry import Leaves
from bitfleet.protocol.classifier.accuracy import Accuracy
from bitfleet.protocol.classifier.held_out import Score
from bitfleet.protocol.wire.messages import StageResult, Telemetry
from bitfleet.protocol.wire.testing import Answers
from bitfleet.simulation.local.in_process import SERVER_KEY

SOLVED = replace(
    JOB, architecture="resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=12", classifier="solved", rounds=0
)
NAMES = ("bowl", "cup", "plate")
HELD_OUT = {version: f"stands for the classifiers that judge version {version}".encode() for version in (1, 2)}


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    return with_versions(open_fleet)


def with_versions(open_fleet: Opener) -> Fleet:
    """A fleet with two versions, and a device that has named the classes."""
    fleet = open_fleet(SOLVED)
    (first,) = fleet.join("first")
    first.birth = {"classes": NAMES, "class_source": "folders"}
    first.connect()
    settle(fleet.context)
    with fleet.context.store.transaction() as session:
        for version, data in HELD_OUT.items():
            digest = fleet.shared.blobs.put(data)
            session.add(Model(version=version, digest=digest, made_at=0.0, held_out=digest))
            session.flush()
            session.add(Export(version=version, precision="W8A8", digest=digest, model_bytes=1, pictures=1))
    return fleet


def judges(device: ScriptedDevice, version: int, answers: Mapping[tuple[str, str], int], **more: object) -> None:
    """Make a device report its evaluation."""
    counts = tuple(
        Answers(NAMES.index(label), NAMES.index(answer), count) for (label, answer), count in answers.items()
    )
    device.connect()
    device.say_birth(rated=sha256(HELD_OUT[version]).digest(), answers=counts, **more)


def newest(fleet: Fleet) -> Evaluation:
    with fleet.context.store.reading() as session:
        found = evaluation.newest(session, fleet.context)
    assert found is not None
    return found


def typed(fleet: Fleet, folder: Path, *arguments: str) -> str:
    with served(api_context_of(fleet)) as url:
        environment = {"BITFLEET_URL": url, "BITFLEET_TOKEN": TOKEN, "BITFLEET_STATE": str(folder), "COLUMNS": "200"}
        result = CliRunner().invoke(app, arguments, env=environment)
    assert result.exit_code == 0, result.exception
    return result.stdout


@pytest.mark.scenario
def test_only_whole_days_or_objects_make_a_claim(fleet: Fleet, tmp_path: Path) -> None:
    """BF-160. A class without a result gets advice, and lowers nothing."""
    a, b = fleet.join("a", "b")
    judges(a, 2, {("cup", "cup"): 50, ("bowl", "bowl"): 50})
    assert "accuracy on other days not known yet" in typed(fleet, tmp_path, "status", "-v")
    judges(b, 2, {("cup", "cup"): 30, ("cup", "bowl"): 20, ("bowl", "bowl"): 50}, held_back="days", groups=10)
    told = " ".join(typed(fleet, tmp_path, "status", "-v").split())
    assert "80% (63 to 90) on other days. Cross-validated on 100 pictures on 1 device." in told
    assert "Not measured yet: 'plate'. Add pictures of another day." in told


def test_the_evaluations_of_devices_are_added_up(fleet: Fleet, tmp_path: Path) -> None:
    a, b, c = fleet.join("a", "b", "c")
    assert "Version 2: not evaluated yet. Devices evaluate it once they run it" in typed(
        fleet, tmp_path, "status", "-v"
    )
    judges(a, 1, {("cup", "cup"): 18, ("cup", "bowl"): 12, ("bowl", "bowl"): 60})
    judges(b, 1, {("bowl", "bowl"): 39, ("bowl", "plate"): 1, ("plate", "plate"): 67, ("plate", "cup"): 3})
    judges(c, 2, {("cup", "cup"): 5})
    assert newest(fleet).version == 2
    fleet_commands.revoke(fleet.shared, "c")
    found = newest(fleet)
    assert str(found) == (
        "92% on similar pictures; accuracy on other days not known yet, as the pictures are of one day or have no date."
        " Cross-validated on 200 pictures on 2 devices"
    )
    assert found.accuracy.confusions == (
        "12 of 30 'cup' are mistaken for 'bowl'; 3 of 70 'plate' are mistaken for 'cup';"
        " 1 of 100 'bowl' is mistaken for 'plate'"
    )
    told = typed(fleet, tmp_path, "status", "-v")
    assert f"Version 1: {found}." in told
    assert "12 of 30 'cup' are mistaken for 'bowl'" in told
    table = [line.split() for line in typed(fleet, tmp_path, "model", "list").splitlines()]
    assert ["cup", "30", "18", "bowl", "(12)"] in table
    assert ["bowl", "100", "99", "plate", "(1)"] in table


def test_accuracy_is_only_claimed_on_whole_days(fleet: Fleet, tmp_path: Path) -> None:
    a, b = fleet.join("a", "b")
    fleet.shared.well_since = 1.0
    judges(a, 2, {("cup", "cup"): 60, ("bowl", "bowl"): 40})
    assert newest(fleet).record.range is None
    assert "add pictures of another day" in typed(fleet, tmp_path, "status", "-v")
    judges(b, 2, {("cup", "cup"): 70, ("cup", "bowl"): 20, ("bowl", "bowl"): 10}, held_back="days", groups=10)
    told = typed(fleet, tmp_path, "status", "-v")
    assert "Version 2: 80% (63 to 90) on other days" in told
    assert "Not measured yet: 'plate'. Add pictures of another day." in told


def test_a_second_day_that_lowers_the_figure_is_no_fall(fleet: Fleet) -> None:
    def fall(version: int, right: int, **more: object) -> object:
        judges(a, version, {("cup", "cup"): right, ("bowl", "cup"): 200 - right}, **more)
        with fleet.context.store.transaction() as session:
            found = ratings.released_drop(session, fleet.context)
            ratings.save_reports(session, fleet.context)
        return found

    (a,) = fleet.join("a")
    assert fall(1, 198) is None
    assert fall(2, 120, held_back="days", groups=50) is None
    assert fall(2, 120, held_back="days", groups=50) is None


def test_there_is_no_figure_while_most_classes_are_unmeasured(fleet: Fleet, tmp_path: Path) -> None:
    a, b = fleet.join("a", "b")
    judges(a, 2, {("cup", "cup"): 95, ("cup", "bowl"): 5}, held_back="days", groups=20)
    assert newest(fleet).record is None
    told = typed(fleet, tmp_path, "status", "-v")
    assert "%" not in told
    assert "Not measured yet: 'bowl', 'plate'. Add pictures of another day." in told
    judges(b, 2, {("bowl", "bowl"): 10, ("plate", "plate"): 10})
    assert newest(fleet).record.range is None
    assert "too few classes have pictures of several days or objects. Cross-validated on 120" in str(newest(fleet))


def test_a_large_class_does_not_hide_the_mistakes_of_small_ones(fleet: Fleet) -> None:
    (a,) = fleet.join("a")
    judges(a, 2, {("cup", "cup"): 1000, ("bowl", "cup"): 8, ("bowl", "bowl"): 2}, held_back="days", groups=20)
    assert "the mean over the classes is 60%" in str(newest(fleet))


def test_copies_make_no_claim(fleet: Fleet) -> None:
    """BF-160."""
    (a,) = fleet.join("a")
    judges(a, 2, {("cup", "cup"): 50, ("bowl", "bowl"): 50}, held_back="copies", groups=4)
    assert newest(fleet).record.range is None
    assert "not known yet, as many pictures are altered copies of others" in str(newest(fleet))
    assert "remove the copies" in newest(fleet).advice


@pytest.mark.scenario
@pytest.mark.parametrize(("scored", "figure"), [(2, 0.85), (1, 0.75)], ids=["fresh scores", "inherited scores"])
def test_a_version_has_one_accuracy(fleet: Fleet, scored: int, figure: float) -> None:
    """Both devices have measured version 2, and only one runs it."""
    a, b = fleet.join("a", "b")
    with fleet.context.store.transaction() as session:
        session.get_one(Model, 2).scores = {
            name: {"version": scored, **asdict(Score(40, right))} for name, right in {"a": 30, "b": 38}.items()
        }
    judges(a, 2, {("cup", "cup"): 20, ("bowl", "bowl"): 10, ("bowl", "cup"): 10}, held_back="days", groups=5)
    judges(b, 1, {("cup", "cup"): 20, ("plate", "plate"): 20}, held_back="days", groups=5)
    with served(api_context_of(fleet)) as url, httpx.Client(headers={"Authorization": f"Bearer {TOKEN}"}) as client:
        of_status = client.get(f"{url}/api/v1/status").json()["evaluation"]
        of_model = client.get(f"{url}/api/v1/models/2").json()["evaluation"]
    assert of_status == of_model
    assert of_model["accuracy"] == of_model["right"] / of_model["pictures"] == figure


def test_untrusted_devices_do_not_count(fleet: Fleet) -> None:
    a, b, c = fleet.join("a", "b", "c")
    judges(a, 1, {("cup", "cup"): 9, ("cup", "bowl"): 1})
    judges(b, 1, {("cup", "bowl"): 10})
    judges(c, 1, {("cup", "bowl"): 10})
    fleet_commands.shut_out(fleet.shared, "b", "its lens is broken")
    with fleet.context.store.transaction() as session:
        known = {"backbone": "", "source": "", "digest": "", "pictures": 10, "classes": 3, "received_at": 0.0}
        session.add(DeviceSums(device="c", doubt="its labels contradict the others'", **known))
    assert (newest(fleet).devices, newest(fleet).accuracy.right) == (1, 9)


def test_a_root_counts_the_devices_of_its_leaves(fleet: Fleet, open_fleet: Opener) -> None:
    leaf = with_versions(open_fleet)
    (a,), (b,) = fleet.join("a"), leaf.join("b")
    judges(a, 1, {("cup", "cup"): 9, ("cup", "bowl"): 1})
    judges(b, 1, {("cup", "cup"): 10, ("plate", "plate"): 4})
    fleet.shared.peers = Leaves(None, fleet.shared.blobs, {}, lambda *_: None, SERVER_KEY)
    fleet.shared.peers._known = {"north": Leaf("north", 0.0, assembly.leaf_report(leaf.shared, "", 1, ""))}
    found = newest(fleet)
    assert (found.devices, found.accuracy.right, found.accuracy.pictures) == (2, 23, 24)


def test_names_of_one_class_are_not_confused(fleet: Fleet) -> None:
    (a,) = fleet.join("a")
    judges(a, 1, {("cup", "cup"): 5, ("cup", "bowl"): 5, ("plate", "plate"): 1})
    change_class(fleet.context, "cup", same_as="bowl")
    assert newest(fleet).accuracy == Accuracy.of({("bowl", "bowl"): 10, ("plate", "plate"): 1})


@pytest.mark.parametrize(
    ("right", "wanted"),
    [
        ({"cup": (4, 10), "bowl": (29, 30)}, "cup"),
        ({"cup": (4, 10), "bowl": (1, 5)}, "bowl"),
        ({"cup": (120, 200), "bowl": (29, 30)}, ""),
        ({"cup": (10, 10), "bowl": (29, 30)}, ""),
    ],
    ids=["few and often wrong", "fewer still", "many and often wrong", "all is well"],
)
def test_more_photographs_are_suggested_if_they_would_help(right: dict[str, tuple[int, int]], wanted: str) -> None:
    answers = {(name, name): good for name, (good, _) in right.items()}
    answers |= {(name, "plate"): whole - good for name, (good, whole) in right.items()}
    assert Evaluation(1, 1, Accuracy.of(answers)).wanted == wanted


def test_prometheus_and_home_assistant_get_the_accuracy(fleet: Fleet) -> None:
    (a,) = fleet.join("a")
    judges(a, 1, {("cup", "cup"): 9, ("bowl", "cup"): 1})
    a.send(TOPICS.device("a", "tele"), replace(Telemetry("idle", "", 0.0, 0, 0, 0, 0.0), model_version=1))
    metrics = Metrics(fleet.shared, connected=lambda: True, waiting=lambda: 0, lag_s=lambda: 0.0)
    for answer, count in {"right": 9, "wrong": 1}.items():
        assert metrics.registry.get_sample_value("bitfleet_judged_pictures", {"job": "main", "answer": answer}) == count
    with fleet.context.store.reading() as session:
        assert home_assistant.state_of(session, fleet.device("a"), 0.0)["accuracy"] == 90.0


def test_no_figure_is_shown_that_nobody_measured(open_fleet: Opener, tmp_path: Path) -> None:
    fleet = open_fleet(replace(JOB, rounds=3))
    fleet.connected("a")
    fleet.complete()
    explained = typed(fleet, tmp_path, "explain", "a", "-v")
    assert "W8A8" in explained
    assert "estimated" not in explained
    assert "Accuracy has not been measured for each precision" in explained
    assert "accuracy not measured yet. To measure the accuracy: serve --holdout FOLDER." in typed(
        fleet, tmp_path, "status", "-v"
    )


def reports_gain(device: ScriptedDevice, right: Mapping[str, int], classes: int = 2, held_back: str = "days") -> None:
    stages = tuple(
        StageResult(stage, each, 100, 10, classes if stage == "alone" else 3) for stage, each in right.items()
    )
    device.connect()
    device.say_birth(stages=stages, held_back=held_back)


@pytest.mark.scenario
def test_status_and_explain_show_what_each_device_gains(fleet: Fleet, tmp_path: Path) -> None:
    """BF-241."""
    a, b, c = fleet.join("a", "b", "c")
    reports_gain(a, {"alone": 40, "fleet": 60, "fine-tuned": 84})
    reports_gain(b, {"alone": 90, "fleet": 80, "fine-tuned": 80})
    reports_gain(c, {"alone": 100, "fleet": 50}, classes=1)
    status = " ".join(typed(fleet, tmp_path, "status", "-v").split())
    assert "The fleet adds 17 points to a classifier from one device's own pictures." in status
    assert "does not raise the accuracy of 1 of these devices" in status
    assert "c 1 of 3 yes" in status
    assert "2 of 3 only adds classes" in status
    assert "does not raise the accuracy. Classes known: 2 alone, 3 with the fleet" in typed(
        fleet, tmp_path, "explain", "b", "-v"
    )
    reports_gain(b, {"alone": 90, "fleet": 80}, classes=3)
    assert "3 of 3 no " in " ".join(typed(fleet, tmp_path, "status", "-v").split())


@pytest.mark.parametrize(
    ("right", "verdict", "note"),
    [
        ({"alone": 60, "fleet": 62}, "too-few-to-tell", "on similar pictures"),
        ({"only-device": 60, "fine-tuned": 90}, "only-device", "on similar pictures"),
        ({"own-classifier": 60, "fine-tuned": 90}, "helps", "already benefits"),
        ({"alone": 101, "fleet": 60, "new": 5}, "unknown", "100 validation pictures"),
    ],
)
def test_a_gain_says_what_is_not_known(fleet: Fleet, right: dict[str, int], verdict: str, note: str) -> None:
    reports_gain(fleet.devices["first"], right, held_back="")
    device = fleet.device("first")
    with fleet.context.store.reading() as session:
        found = device_gain(session, fleet.context, device)
    assert found is not None
    assert found.verdict == verdict
    assert note in " ".join(found.notes)


def test_a_masked_fleet_shows_only_the_classes(fleet: Fleet) -> None:
    masked = replace(fleet.context, job=replace(SOLVED, helpers=("one", "two"), min_devices=3))
    device = fleet.device("first")
    with fleet.context.store.reading() as session:
        found = device_gain(session, masked, device)
    assert found is not None
    assert (found.verdict, found.fleet, found.classes_with_fleet) == ("masked", None, 3)


def test_a_root_adds_the_gains_at_its_leaves(fleet: Fleet, open_fleet: Opener) -> None:
    leaf = with_versions(open_fleet)
    reports_gain(fleet.devices["first"], {"alone": 40, "fleet": 60})
    reports_gain(leaf.devices["first"], {"alone": 50, "fleet": 80})
    report = LEAF_REPORT.validate_json(LEAF_REPORT.dump_json(assembly.leaf_report(leaf.shared, "", 1, "")))
    fleet.shared.peers = Leaves(None, fleet.shared.blobs, {}, lambda *_: None, SERVER_KEY)
    fleet.shared.peers._known = {"north": Leaf("north", 0.0, report)}
    with fleet.context.store.reading() as session:
        found = fleet_gain(session, fleet.context)
    assert (found.devices, found.alone.right, found.fleet.right) == (2, 90, 140)


def test_no_points_are_stated_if_the_pictures_cannot_tell(fleet: Fleet) -> None:
    device = fleet.devices["first"]
    device.say_birth(stages=(StageResult("alone", 0, 1, 1, 2), StageResult("fine-tuned", 1, 1, 1, 3)))
    with fleet.context.store.reading() as session:
        found = device_gain(session, fleet.context, fleet.device("first"))
    assert (found.verdict, found.points) == ("too-few-to-tell", None)
    assert "The figure alone is without fine-tuning" in found.notes[-1]

"""`bitfleet learn`, `classify` and `serve --data`, and the Python API, with a small network and real photographs."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Thread

import httpx
import numpy as np
import onnx
import psutil
import pytest
from PIL import Image
from playwright.sync_api import expect
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs
from support.servers.chromium import chromium
from support.servers.mqtt_client import eventually
from support.servers.programs import needs, needs_mosquitto

import bitfleet
from bitfleet import learning
from bitfleet.edge.measure import quick
from bitfleet.edge.system.board import processor
from bitfleet.export.writer import attach_metadata
from bitfleet.learning import rung_costs
from bitfleet.protocol.costs.day import predicted_idle_day
from bitfleet.protocol.operators.onnx_file import without_metadata
from bitfleet.simulation.local.in_process import Aggregator, fleet_settings
from bitfleet.simulation.local.photo_fleet import link

pytestmark = pytest.mark.timeout(400)
BITFLEET = Path(sys.executable).with_name("bitfleet")
KINDS = ("flower", "pagoda", "person")


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = tmp_path_factory.mktemp("home")
    link(home / "pictures", {name: photographs(name) for name in KINDS})
    write_network(home / "small")
    return home


@pytest.fixture(scope="module")
def model(home: Path) -> bitfleet.Model:
    return bitfleet.learn(home / "pictures", start=home / "small")


@pytest.mark.scenario
def test_an_unsorted_folder_is_no_class(home: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    link(tmp_path, {"flower": photographs("flower")[:4], "to sort": photographs("person")[:4]})
    with pytest.raises(bitfleet.Error, match="at least two classes"):
        bitfleet.learn(tmp_path, start=home / "small")
    link(tmp_path, {"pagoda": photographs("pagoda")[:4]})
    assert list(bitfleet.learn(tmp_path, start=home / "small").classes) == ["flower", "pagoda"]
    assert "'to sort' is taken as unlabelled" in caplog.text


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("known", "is_class"),
    [(["flower", "pagoda"], False), (["flower", "100GEDSC"], True), (["ant", "bee"], True), ([], True)],
)
def test_a_folder_like_a_cameras_keeps_its_meaning_with_a_warning(
    home: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, known: list[str], is_class: bool
) -> None:
    link(tmp_path, {"flower": photographs("flower")[:4], "pagoda": photographs("pagoda")[:4]})
    start = home / "small"
    if known:
        first = bitfleet.learn(tmp_path, start=start, flips="none")
        start = tmp_path.with_suffix(".onnx")
        first.export(start)
        start.write_bytes(attach_metadata(start.read_bytes(), {"class_names": json.dumps(known)}))
    link(tmp_path, {"100GEDSC": photographs("person")[:4]})
    classes = bitfleet.learn(tmp_path, start=start, flips="none").classes
    assert list(classes) == ["100GEDSC"] * is_class + ["flower", "pagoda"]
    assert ("'100GEDSC' looks like a camera's folder" in caplog.text) == is_class
    assert ("'100GEDSC' is taken as unlabelled" in caplog.text) != is_class


@pytest.mark.scenario
def test_the_classes_of_a_start_model_stay_classes(home: Path, tmp_path: Path) -> None:
    link(
        tmp_path, {"flower": photographs("flower")[:4], "x": photographs("pagoda")[:4], "y": photographs("person")[:4]}
    )
    first = bitfleet.learn(tmp_path, start=home / "small", flips="none")
    start = tmp_path.with_suffix(".onnx")
    first.export(start)
    start.write_bytes(attach_metadata(start.read_bytes(), {"class_names": json.dumps(["flower", "DCIM", "y"])}))
    (tmp_path / "x").rename(tmp_path / "DCIM")
    moved = (tmp_path / "y").rename(tmp_path / "100MEDIA")
    (tmp_path / "y/DCIM").mkdir(parents=True)
    moved.rename(tmp_path / "y/DCIM/100MEDIA")
    assert len(bitfleet.load(start).evaluate(tmp_path).predictions) == 12
    second = bitfleet.learn(tmp_path, start=start, flips="none")
    assert list(second.classes) == ["DCIM", "flower", "y"]
    assert second.evaluate(tmp_path).accuracy == 1


def environment(folder: Path) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("BITFLEET", "JOURNAL", "XDG"))}
    return kept | {"HOME": str(folder), "BROWSER": "true", "BITFLEET_CACHE": os.environ["BITFLEET_CACHE"]}


def typed(folder: Path, *words: object, code: int = 0, **more: str) -> str:
    command = [BITFLEET, *map(str, words)]
    ran = subprocess.run(
        command, cwd=folder, env=environment(folder) | more, capture_output=True, text=True, check=False
    )
    assert ran.returncode == code, ran.stderr
    assert "Traceback" not in ran.stderr
    return ran.stdout + ran.stderr


def until(condition):
    return eventually(condition, "the test's next step", within_s=180, pause_s=0.2)


def copy_screen(screen: int, log: Path) -> None:
    with open(screen, "rb", buffering=0) as source, log.open("ab", buffering=0) as target, suppress(OSError):
        shutil.copyfileobj(source, target)  # until the last program closes the terminal


@contextmanager
def serving(folder: Path, *options: object, in_terminal: bool = False) -> Iterator[Path]:
    """Run `bitfleet serve`, and yield the file of its output."""
    command = [BITFLEET, "serve", "--port", "0", "--broker-port", "0", *map(str, options)]
    log = folder / "serve.log"
    log.write_text("")
    if in_terminal:
        screen, output = os.openpty()
        Thread(target=copy_screen, args=(screen, log), daemon=True).start()
    else:
        output = os.open(log, os.O_WRONLY)
    variables = environment(folder) | {"TERM": "dumb"}
    process = subprocess.Popen(command, cwd=folder, env=variables, stdout=output, stderr=output)
    os.close(output)
    try:
        until(lambda: "'bitfleet token'" in log.read_text() or process.poll() is not None)
        yield log
        children = psutil.Process(process.pid).children(recursive=True)
    finally:
        process.terminate()
        assert process.wait(60) == 0, log.read_text()
    assert psutil.wait_procs(children, 20)[1] == []


@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_two_commands_give_the_answer_beside_a_users_own_modules(home: Path, model, tmp_path: Path) -> None:
    for name in ("export.py", "protocol.py"):
        (tmp_path / name).write_text("raise SystemExit('it was run')")
    assert "bitfleet learn FOLDER" in typed(tmp_path, "classify", photographs("flower")[0], code=1)
    shown = typed(tmp_path, "learn", home / "pictures", "--start", home / "small")
    assert re.match(r"\d+ pictures: " + ", ".join(rf"'{name}' \d+" for name in model.classes), shown)
    assert re.search(r"W8A8@32 +32 .* chosen", shown)
    assert len(re.findall(r"(?m)^W\dA\d", shown)) == len(model.rungs) == 1
    assert "not known yet" in shown
    assert "flips: Pictures are " in shown
    assert (tmp_path / "model.onnx").read_bytes() == model.export(tmp_path / "api.onnx").read_bytes()
    shown = typed(tmp_path, "classify", file := photographs("flower")[0], "--json", BITFLEET_EDGE_STATE="agent")
    assert "model: model.onnx" in shown
    answer = json.loads(shown.splitlines()[0])
    assert (answer["class"], answer["confidence"]) == (model(file).label, model(file).confidence)
    shown = typed(tmp_path, "evaluate", home / "pictures", "--csv", "answers.csv", "--report", "a.html")
    assert "Confusion matrix" in (tmp_path / "a.html").read_text()
    assert "report: a.html" in shown
    assert str(tested := model.evaluate(home / "pictures")) in shown
    assert (tmp_path / "answers.csv").read_bytes().decode() == tested.as_csv()
    assert typed(tmp_path, "measure", "--quick", "--windows", "2", "--seconds", "0.05").count("W8A8, batch 1 ") == 1


@pytest.mark.processes
def test_a_fleet_of_one_has_the_same_bits_and_gets_a_second_job(home: Path, model, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "fleet.toml").write_text("[job]\ngather_s = 0\ntraining_share = 0\n")
    options = ("--data", home / "pictures", "--start", home / "small", "--config", "fleet.toml")
    monkeypatch.setenv("BITFLEET_STATE", str(tmp_path / ".local/state/bitfleet"))
    with serving(tmp_path, *options) as log:
        fleet = bitfleet.connect()
        (device,) = until(lambda: [each for each in fleet.devices() if each.version == 3])  # plain, probed, turned
        served = fleet.model(device.id).export(tmp_path / "served.onnx")
        learned = model.export(tmp_path / "learned.onnx")
        of_learn = {f"bitfleet.learned_{what}" for what in ("from", "pictures", "accuracy")}
        assert without_metadata(learned.read_bytes(), of_learn) == without_metadata(served.read_bytes(), of_learn)
        until(lambda: "similar pictures" in fleet.status().accuracy)
        until(lambda: getattr(fleet.model(device.id).accuracy, "on_similar", None) == model.accuracy.on_similar)
        assert "version 3" in typed(tmp_path, "classify", photographs("flower")[0])
        assert "W8A8.onnx" in typed(tmp_path, "export")

        line = re.search(r"bitfleet (run .*) --data", typed(tmp_path, "job", "add", "door"))[1].split()
        link(tmp_path / "door", {"parcel": photographs("parcel"), "nobody": photographs("pagoda")})
        command = [BITFLEET, *line, "--data", "door", "--device", "door"]
        with subprocess.Popen(command, cwd=tmp_path, env=environment(tmp_path), stderr=subprocess.DEVNULL) as agent:
            try:
                until(lambda: any(each.id == "door" and each.version for each in fleet.devices()))
            finally:
                agent.terminate()
        assert (fleet.model("door").classes, fleet.model(device.id).classes) == (("nobody", "parcel"), KINDS)
        assert log.read_text().count("quantizing the network") == 1
    with serving(tmp_path, *options) as log:
        fleet = bitfleet.connect()
        assert {each.id: each.job for each in fleet.devices()} == {device.id: "main", "door": "door"}
        until(lambda: "connected to broker" in log.read_text())
        assert not re.search("code=|--token", log.read_text())


@pytest.mark.processes
@needs_mosquitto
def test_a_link_signs_in_once_the_page_adds_a_job_and_the_line_joins(home: Path, tmp_path: Path) -> None:
    with serving(tmp_path, "--start", home / "small", "--tls", "on", in_terminal=True) as log:
        line = until(lambda: re.search(r"bitfleet run (.*) --data", log.read_text()))[1].split()
        url = re.search(r"https://\S+code=\S+", log.read_text())[0]
        for link_, statuses in ((url, [303, 403]), (typed(tmp_path, "open").strip(), [303, 403])):
            answers = [httpx.get(link_, verify=False, trust_env=False) for _ in statuses]
            assert [answer.status_code for answer in answers] == statuses
            assert "HttpOnly" in answers[0].headers["set-cookie"]
        codes = f"{url.partition('/login')[0]}/api/v1/sign-in-codes"
        assert httpx.post(codes, verify=False, trust_env=False).status_code == 401
        with chromium() as browser:
            page = browser.new_page(ignore_https_errors=True)
            page.set_default_timeout(180_000)  # adding a job exports a network
            page.goto(typed(tmp_path, "open").strip())
            page.get_by_role("button", name="Add job").click()
            field = page.locator("input[name=name]")
            expect(field).to_be_focused()  # the dialog moves the focus while it opens
            field.fill("Front door")
            field.press("Enter")
            page.get_by_role("dialog").get_by_role("alert").get_by_text("expected").wait_for()
            field.fill("door")
            page.locator("select[name=network]").select_option(label="ResNet18")
            field.press("Enter")
            page.get_by_text("Job door is ready").wait_for()
        assert re.search("door +door +resnet18", typed(tmp_path, "job", "list"))
        assert "is a member" in typed(tmp_path, "agent", "join", *line)
        assert "stands for a join token" in typed(tmp_path, "run", *line[:2], "--token", "TOKEN", code=2)


@pytest.mark.smoke
def test_a_file_an_image_and_an_array_get_the_same_answer(model, tmp_path: Path) -> None:
    with Image.open(photographs("flower")[0]) as stamp:
        (image := stamp.convert("RGB")).save(file := tmp_path / "a.png")
    answer = model.classify(file)
    assert answer == model.classify(image) == model.classify(np.asarray(image)) == model.classify(str(file))
    assert sorted(answer.probabilities) == list(model.classes) == list(KINDS)
    assert bitfleet.load(model.export(tmp_path / "a.onnx")).classify(file) == answer
    assert model.measure().latency_ms > 0
    for wrong, message in ((np.zeros((3, 9, 9)), "expected a path"), (tmp_path / "a.onnx", "not a picture")):
        with pytest.raises(bitfleet.Error, match=message):
            model.classify(wrong)
    for wrong, message in ((file, "a.png: ONNX Runtime"), (tmp_path / "none", "No such file")):
        with pytest.raises(bitfleet.Error, match=message):
            bitfleet.load(wrong)


@pytest.fixture
def steady(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each rung a cost by its pixels and bits, because a network this small has no steady one."""

    def measure(model: bitfleet.Model, **_: object) -> bitfleet.Measurement:
        ms = model.pixels * int(model.precision[1]) / 8
        return bitfleet.Measurement(ms, 10 * ms, "modelled")

    monkeypatch.setattr(bitfleet.Model, "measure", measure)


@pytest.mark.scenario
@pytest.mark.usefixtures("steady")
def test_only_rungs_that_could_be_chosen_are_timed(home: Path) -> None:
    learn = partial(bitfleet.learn, home / "pictures", start=home / "small")
    assert [str(rung) for rung in learn(rung="W8A8@24").rungs] == ["W8A8@24"]
    assert len(learn(max_ms=1000).rungs) > 2


def test_a_large_folder_is_decoded_first_only_if_a_class_may_be_unreadable(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(learning, "READ_FIRST", 2)
    link(tmp_path, {name: photographs(name)[:2] for name in ("flower", "pagoda")})
    (tmp_path / "pagoda/z.jpg").write_text("broken")
    assert learning.birth_of(tmp_path).samples == 5
    for file in (tmp_path / "pagoda").iterdir():
        file.unlink()
    (tmp_path / "pagoda/z.jpg").write_text("broken")
    with pytest.raises(bitfleet.Error, match="readable pictures only of 'flower'"):
        learning.birth_of(tmp_path)


@pytest.mark.scenario
def test_timings_are_cached_unless_disturbed_or_a_limit_depends_on_them(home: Path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(rung_costs, "_conditions", lambda: "the same day")
    steps = []
    with closing(Aggregator(fleet_settings(home / "timed", home / "small"))) as fleet:
        measure = partial(
            rung_costs.measured, fleet.context, rung_costs.rung_names(fleet.context), home / "pictures", 3
        )
        monkeypatch.setattr(quick, "MUCH_WAITING", -1)
        assert all(rung.cost.disturbance for rung in measure(lambda _: None, refresh=False).values())
        assert "the times are estimated from processor time" in caplog.text
        monkeypatch.setattr(quick, "MUCH_WAITING", 1)
        first = measure(lambda _: None, refresh=False)
        assert not any(rung.cost.disturbance for rung in first.values())
        assert measure(steps.append, refresh=False) == first
        assert steps == ["quantizing the network"]
        assert measure(lambda _: None, refresh=True) != first


@pytest.mark.scenario
@pytest.mark.usefixtures("steady")
def test_a_limit_picks_a_lower_rung(home: Path) -> None:
    model = bitfleet.learn(home / "pictures", start=home / "small", max_ms=28)  # a limit ignores cached timings
    assert (model.precision, model.pixels) == ("W8A8", 24)
    assert "Cross-validated on 78 pictures" in model.accuracy.summary


@pytest.mark.scenario
@pytest.mark.usefixtures("steady")
def test_a_budget_also_pays_for_the_idle_agent_of_a_fleet(home: Path, caplog) -> None:
    budget_j = predicted_idle_day(processor()).total_j + 28
    model = bitfleet.learn(home / "pictures", start=home / "small", budget=budget_j, inferences=100)
    assert (model.precision, model.pixels) == ("W8A8", 24)
    assert "covers only the network" not in caplog.text


@pytest.mark.scenario
@pytest.mark.usefixtures("steady")
def test_a_budget_below_the_idle_agents_gives_the_cheapest_rung(home: Path, caplog) -> None:
    model = bitfleet.learn(home / "pictures", start=home / "small", budget=28, inferences=100)
    assert (model.precision, model.pixels) == ("W1A4", 16)
    assert "covers only the network" in caplog.text


@pytest.mark.scenario
@pytest.mark.usefixtures("steady")
@pytest.mark.parametrize(
    ("max_ms", "message"),
    [(1, "the cheapest, W1A4@16, takes 2 ms"), (0, "more than 0")],
)
def test_a_limit_that_cannot_be_met_is_an_error(home: Path, max_ms, message) -> None:
    with pytest.raises(bitfleet.Error, match=message):
        bitfleet.learn(home / "pictures", start=home / "small", max_ms=max_ms)


@pytest.mark.scenario
@pytest.mark.usefixtures("steady")
def test_a_limit_may_lead_to_one_bit_without_fine_tuning(home: Path) -> None:
    assert bitfleet.learn(home / "pictures", start=home / "small", max_ms=3).precision == "W1A4"


@pytest.mark.scenario
def test_training_runs_and_is_reported(home: Path, model, tmp_path: Path, caplog) -> None:
    steps = []
    trained = bitfleet.learn(
        home / "pictures", start=home / "small", train=True, progress=lambda *now: steps.append(now)
    )
    assert any(step.startswith("fine-tuning") and done == 1 for step, done in steps)
    is_same = onnx.load(trained.export(tmp_path / "a")).graph == onnx.load(model.export(tmp_path / "b")).graph
    assert is_same == ("the layers are unchanged" in caplog.text)
    training = trained.trainings[-1]
    assert min(*training.losses, training.seconds, training.energy_mj, training.sent_bytes, training.received_bytes) > 0
    assert training.before > 0
    trained.report(tmp_path / "report.html")
    report = (tmp_path / "report.html").read_text()
    assert f"{training.before:.0%} → {training.after:.0%}" in report
    assert "training loss" in report
    assert "A gain is unproven" in report


@pytest.mark.scenario
@pytest.mark.parametrize("rung", ["W4A4@16", "W4A4@20"])  # the ladder lacks the second
def test_only_the_rung_that_is_asked_for_is_trained(home: Path, rung: str) -> None:
    steps = []
    options = {"rung": rung, "train": True, "progress": lambda step, _: steps.append(step)}
    assert bitfleet.learn(home / "pictures", start=home / "small", **options).precision == "W4A4"
    assert {step.partition(",")[0] for step in steps if step.startswith("fine-tuning")} == {f"fine-tuning at {rung}"}


@pytest.mark.scenario
def test_a_rung_that_the_ladder_lacks_is_made_and_timed_with_its_reading(home: Path) -> None:
    model = bitfleet.learn(home / "pictures", start=home / "small", rung="w2a4@20")
    assert (model.precision, model.pixels) == ("W2A4", 20)
    assert [str(rung) for rung in model.rungs if rung.accuracy] == ["W2A4@20"]
    assert all(rung.reading.latency_ms > 0 for rung in model.rungs)


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("files", "message"),
    [
        ([], "expected one folder of pictures for each class"),
        (["a.png", "b.png"], "expected one folder of pictures for each class"),
        (["cat/a.png", "dog/broken.jpg"], "only of 'cat': expected at least two classes"),
        (["train/a.png", "valid/b.png"], "its folders are splits"),
        (["cat/a.png", "Cat/b.png"], "only of 'Cat': expected at least two classes"),
        (["cat/a.png", "dog/a.png", "cat/b.png"], "no model could be made"),
    ],
)
def test_unusable_pictures_are_explained(home: Path, files, message, tmp_path: Path) -> None:
    first, second = (file.read_bytes() for file in photographs("flower")[:2])
    for path in (tmp_path / name for name in files):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes({"a": first, "b": second, "broken": b""}[path.stem])
    with pytest.raises(bitfleet.Error, match=message):
        bitfleet.learn(tmp_path, start=home / "small")


@pytest.mark.scenario
def test_pictures_that_arrive_meanwhile_are_learned_too(home: Path, tmp_path: Path) -> None:
    link(tmp_path, {name: photographs(name)[:6] for name in ("flower", "pagoda")})

    def add_a_class(step: str, _: float | None) -> None:
        if step.startswith("loading") and not (tmp_path / "person").exists():
            link(tmp_path, {"person": photographs("person")[:6]})

    assert bitfleet.learn(tmp_path, start=home / "small", progress=add_a_class).classes == KINDS


@pytest.mark.processes
def test_problems_that_would_come_last_are_reported_first(home: Path, tmp_path: Path) -> None:
    (tmp_path / "model.onnx").write_text("somebody's model")
    assert "choose the file with --out" in typed(tmp_path, "learn", home / "pictures", code=1)
    assert "a folder that exists" in typed(tmp_path, "learn", home / "pictures", "--out", "no/a.onnx", code=1)
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path / "hub")}
    assert f"copy it to {tmp_path}/hub" in typed(tmp_path, "learn", home / "pictures", "--out", "a", code=1, **offline)


@pytest.mark.processes
@pytest.mark.parametrize("kilobytes", [16, 600, 1500])
def test_a_full_disk_is_one_line(home: Path, kilobytes: int, tmp_path: Path) -> None:
    script = f'mount -t tmpfs -o size={kilobytes}k tmpfs "$TMPDIR" && echo mounted && exec "$@"'
    command = [needs("unshare"), "--map-root-user", "--mount", "sh", "-c", script, "sh", BITFLEET, "learn"]
    (tmp_path / "full").mkdir()
    ran = subprocess.run(
        [*command, home / "pictures", "--start", home / "small"],
        cwd=tmp_path,
        env=os.environ | {"TMPDIR": str(tmp_path / "full")},
        capture_output=True,
        text=True,
        check=False,
    )
    if "mounted" not in ran.stdout:
        pytest.skip("needs mount namespaces")
    assert re.fullmatch(r"error: .*full.*TMPDIR.*\n", ran.stderr), ran.stderr
    assert not (tmp_path / "model.onnx").exists()


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interruption_leaves_nothing_behind(home: Path, number: int, tmp_path: Path) -> None:
    command = [BITFLEET, "learn", home / "pictures", "--start", home / "small", "--train"]
    with subprocess.Popen(
        command, cwd=tmp_path, env=os.environ | {"TMPDIR": str(tmp_path)}, stderr=subprocess.PIPE
    ) as run:
        until(lambda: list(tmp_path.glob("bitfleet-*/*.onnx")))
        run.send_signal(number)
        said = [line for line in run.stderr if b"estimated from processor time" not in line]  # on a busy machine
        assert (said, run.wait()) == ([], 128 + number)
    assert list(tmp_path.iterdir()) == []

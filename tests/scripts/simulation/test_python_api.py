"""`bitfleet.simulate` and `bitfleet.compare`: their inputs, rows and models, and methods of the caller's own."""

import csv
import json
import subprocess
import sys
import threading
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest
from reproduce.published import quick
from reproduce.published.local_fleet import open_fleet
from sqlalchemy import select

import bitfleet
from bitfleet.aggregator.api.queries.rounds import result_of
from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.planner import judging
from bitfleet.aggregator.storage.tables import Round
from bitfleet.simulation.local.steps import Steps
from bitfleet.simulation.partition import load_both
from bitfleet.simulation.samples import load_digits

DIGITS = load_digits(3)
PICTURES = (DIGITS.images * 15).astype(np.uint8)
TRAIN = PICTURES[:90], DIGITS.target[:90]
TEST = PICTURES[90:150], DIGITS.target[90:150]
SCRATCH = {
    "tier": "f1",
    "network": "cnn4:width=0.25,input=1x8x8,classes=10",
    "devices": 3,
    "rounds": 3,
    "last": 2,
    "batch": 5,
    "workers": 0,
}
KINDS = {
    "recipe": ("sign", bitfleet.Codec),
    "merge": ("median", bitfleet.MergeRule),
    "rates": ("dadaquant", bitfleet.BitPolicy),
}
HALF = """
import numpy as np

class Half:
    def encode(self, values, rng, seed):
        return values.astype("{dtype}").tobytes()

    def decode(self, data, shape, seed):
        return np.frombuffer(data, "{dtype}").reshape(shape)
"""


class Wrapped:
    """Hides that a method is built in, which would let it run by name."""

    def __init__(self, method):
        self.method = method

    def encode(self, values, rng, seed):
        return self.method.encode(values, rng, seed)

    def decode(self, data, shape, seed):
        return self.method.decode(data, shape, seed)

    def merge(self, updates, pictures):
        return self.method.merge(updates, pictures)

    def bits(self, info):
        return self.method.bits(info)


def broken():
    """A local class, like one in a notebook: workers cannot import it."""

    class Broken:
        def encode(self, *_):
            raise KeyError("no such level")

        decode = merge = bits = encode

    return Broken()


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory):
    return {"start": quick.write_network(tmp_path_factory.mktemp("start")), "devices": 3, "epochs": 1, "workers": 0}


@pytest.fixture(scope="module")
def results():
    return bitfleet.simulate((TRAIN, TEST), recipe="sign", seeds=[0, 1], **SCRATCH)


def answers(results):
    return [dict(answer.probabilities) for answer in results.model()(list(TEST[0]))]


def test_there_is_a_row_for_each_seed_and_round(results):
    assert [(row.seed, row.round) for row in results.rounds] == [(0, 1), (0, 2), (0, 3), (1, 1), (1, 2), (1, 3)]
    first, second, third = results.rounds[:3]
    assert (first.system, first.kind, first.devices, first.accuracy) == ("sign", "train", 3, None)
    assert third.loss < first.loss
    assert first.bits_up < 8 < 32 < first.bits_down
    assert first.up_bytes / first.down_bytes == pytest.approx(first.bits_up / first.bits_down)
    assert first.modelled_radio_mj > 0
    (summary,) = results.summary
    assert (second.accuracy + third.accuracy) / 2 in summary.accuracy_range
    assert summary.up_bytes == sum(row.up_bytes for row in results.rounds) / 2


def test_a_seed_gives_the_same_rows_twice(results):
    steps = []
    again = bitfleet.simulate((TRAIN, TEST), recipe="sign", seeds=[1], progress=lambda *s: steps.append(s), **SCRATCH)
    assert again.rounds == results.rounds[3:]
    assert again.rounds[0].loss != results.rounds[0].loss
    assert all("seed 1" in step and 0 <= fraction <= 1 for step, fraction in steps)


def test_the_final_model_has_the_accuracy_of_the_last_round(results):
    labels = [answer.label for answer in results.model(seed=1)(list(TEST[0]))]
    assert np.mean(labels == TEST[1].astype(str)) == results.rounds[-1].accuracy > 0.5
    with pytest.raises(bitfleet.Error, match=r"seed=7: expected one of sign fp32"):
        results.model(seed=7)


@pytest.mark.smoke
@pytest.mark.parametrize("key", KINDS)
def test_a_built_in_method_gives_the_same_model_as_an_object(key):
    name, interface = KINDS[key]
    by_name = bitfleet.simulate((TRAIN, TEST), **{key: name}, **SCRATCH)
    for method in (interface.builtin(name), Wrapped(interface.builtin(name))):
        assert answers(bitfleet.simulate((TRAIN, TEST), **{key: method}, **SCRATCH)) == answers(by_name)


@pytest.mark.scenario
def test_a_fleet_logs_its_progress_and_is_rejected_if_it_cannot_fine_tune(pretrained, monkeypatch, capsys):
    monkeypatch.setattr("bitfleet.common.status_line.LINE_EVERY_S", 0.02)
    few = PICTURES[:18], DIGITS.target[:18]
    with pytest.raises(bitfleet.Error, match=r"cannot be fine-tuned\. .* needs about 32 pictures"):
        bitfleet.simulate((few, TEST), precision="W8A8", progress=True, **pretrained)
    assert "seed 0: round 1" in capsys.readouterr().err


@pytest.mark.scenario
def test_a_pretrained_fleet_has_rows_and_the_same_model_with_objects(pretrained, monkeypatch):
    monkeypatch.setattr(judging, "outcome_of", lambda _: judging.Outcome.LEVEL)  # chance, with random weights
    by_name = bitfleet.simulate((TRAIN, TEST), recipe="sign", merge="median", **pretrained)
    objects = {
        "recipe": Wrapped(bitfleet.Codec.builtin("sign")),
        "merge": Wrapped(bitfleet.MergeRule.builtin("median")),
    }
    by_object = bitfleet.simulate((TRAIN, TEST), **objects, **pretrained)
    assert not by_name.summary[0].why_untrained
    assert answers(by_object) == answers(by_name)
    tuning = [row for row in by_name.rounds if row.kind == "tune"]
    assert [row for row in by_name.rounds if row.loss or row.down_bytes] == tuning
    (summary,) = by_name.summary
    assert (summary.up_bytes, summary.down_bytes) == (
        sum(r.up_bytes for r in by_name.rounds),
        sum(r.down_bytes for r in tuning),
    )
    measured = [row for row in by_name.rounds if row.accuracy is not None]
    assert measured[0].round < tuning[0].round < tuning[-1].round < measured[-1].round
    assert measured[-1].accuracy == summary.accuracy
    assert [row.accuracy for row in measured if row.round < tuning[0].round][-1] == summary.accuracy_before


@pytest.mark.scenario
def test_the_rows_of_a_real_fleet_have_its_own_accuracy_and_downloads(pretrained):
    pictures, _ = load_both("digits", quick.SHAPE)
    pictures = replace(pictures.take(np.flatnonzero(pictures.labels_N < 3)[:60]), class_names=("0", "1", "2"))
    job = quick.JOB | {"precisions": ["W8A8"], "training_passes": 128}
    with open_fleet(pretrained["start"], job, pictures, Steps(None), devices=2) as fleet:
        fleet.train(["W8A8"])
        context = fleet.aggregator.context
        with context.store.reading() as session:
            rows = {row.number: result_of(session, context, row) for row in session.scalars(select(Round)).all()}
            shown = evaluation.of_rungs(session, context)["W8A8"]
    assert (rows[shown.version].accuracy, rows[shown.version].accuracy_basis) == (shown.value, shown.basis)
    number, traffic = max(fleet.log.traffic.items())
    assert (rows[number].bits_up, rows[number].down_bytes) == (traffic.bits_up, traffic.down_bytes)
    assert rows[number].accuracy is None


@pytest.mark.scenario
@pytest.mark.parametrize("is_pretrained", [False, True])
@pytest.mark.parametrize("setting", KINDS)
def test_a_method_that_raises_is_named(setting, is_pretrained, pretrained, tmp_path):
    options = pretrained if is_pretrained else SCRATCH
    with pytest.raises(bitfleet.Error, match=r"plugin:broken.*no such level"):
        bitfleet.simulate((TRAIN, TEST), folder=tmp_path, **{setting: broken()}, **options)
    assert not list(tmp_path.glob("*.json"))


@pytest.mark.scenario
def test_updates_that_the_aggregator_cannot_decode_end_the_simulation(pretrained):
    codec = broken()
    codec.encode = lambda *_: b"x"
    with pytest.raises(bitfleet.Error, match=r"plugin:broken.*no such level"):
        bitfleet.simulate((TRAIN, TEST), recipe=codec, **pretrained)


def test_a_codec_that_cannot_be_pickled_is_named():
    with pytest.raises(bitfleet.Error, match=r"plugin:wrapped: it cannot be pickled"):
        bitfleet.simulate(TRAIN, recipe=Wrapped(threading.Lock()), **SCRATCH)


@pytest.mark.scenario
def test_an_edited_method_is_not_given_its_old_results(tmp_path):
    sent = []
    for dtype in ("f2", "f4"):
        (tmp_path / "half.py").write_text(HALF.format(dtype=dtype))
        found = bitfleet.simulate(TRAIN, recipe=f"{tmp_path}/half.py:Half", folder=tmp_path, **SCRATCH)
        sent.append(found.rounds[0].up_bytes)
    assert sent[0] < 0.7 * sent[1]


@pytest.mark.parametrize(
    ("data", "options", "complaint"),
    [
        (TRAIN, {"round": 3}, "round is not an option"),
        (TRAIN, {"rounds": "many"}, "rounds = 'many'"),
        (TRAIN, {"seeds": []}, r"seeds = \[\]"),
        (TRAIN, {"tier": "f3"}, "tier = 'f3'"),
        (TRAIN, {"tier": "default"}, "is not for a pretrained fleet"),
        (PICTURES, {}, "expected a path"),
        ((PICTURES,), {}, r"expected a path, \(pictures, labels\)"),
    ],
)
def test_wrong_arguments_are_named(data, options, complaint):
    with pytest.raises(bitfleet.Error, match=complaint):
        bitfleet.simulate(data, **SCRATCH | options)


@pytest.mark.parametrize(
    ("own", "complaint"),
    [({"fedzip": {"recipe": "sign"}}, "name is taken"), ({"mine": {"codec": "sign"}}, "expected some of recipe")],
)
def test_wrong_systems_are_named(own, complaint):
    with pytest.raises(bitfleet.Error, match=complaint):
        bitfleet.compare(TRAIN, own=own, rounds=1)


@pytest.mark.scenario
def test_compare_needs_no_pictures_and_resumes(tmp_path):
    options = {"presets": [], "size": 8, "width": 0.0625, "rounds": 1, "epochs": 1, "workers": 0, "folder": tmp_path}
    assert bitfleet.compare(**options).rounds == bitfleet.compare(**options).rounds
    assert len(list(tmp_path.glob("*.json"))) == 1


@pytest.mark.scenario
def test_names_stay_text_in_spreadsheets_notebooks_and_plots(tmp_path):
    name = "=1+1<b>$^$"
    found = bitfleet.compare(
        (TRAIN, TEST), presets=[], own={name: {"recipe": "sign"}}, rounds=1, epochs=1, width=0.0625, workers=0
    )
    plain, own = csv.DictReader(found.as_csv().splitlines())
    assert (plain["system"], own["system"]) == ("plain averaging", f"'{name}")
    assert list(own) == list(asdict(found.rounds[1]))
    assert name in str(found)
    assert "<b>" not in (page := found._repr_html_())
    assert "<table>" in page
    assert "data:image/png" in page


@pytest.mark.processes
def test_the_command_works_without_fashion_mnist_and_pytorch(tmp_path):
    """The script has no main guard, so a worker that imported it would start another simulation."""
    (tmp_path / "half.py").write_text(HALF.format(dtype="f2"))
    (tmp_path / "script.py").write_text(
        "import sys, pathlib, bitfleet.commands.simulate\n"
        "import bitfleet.simulation.options as options\n"
        "options.FASHION_MNIST = pathlib.Path('missing')\n"
        "bitfleet.commands.simulate.main()\n"
    )
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['torch'] = None\n")
    options = ["--rounds=1", "--workers=1", "--folder=runs", "--recipe=half.py:Half", "--csv=a.csv", "--json=a.json"]
    environment = {"PYTHONPATH": str(tmp_path), "HOME": str(tmp_path)}
    command = [sys.executable, "script.py", *options]
    ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "handwritten digits" in ran.stderr
    (row,) = csv.DictReader(Path(tmp_path / "a.csv").read_text().splitlines())
    (outcome,) = json.loads((tmp_path / "a.json").read_text())
    assert (row["system"], [int(row["up_bytes"])]) == ("half", outcome["up_bytes"])
    assert float(row["bits_up"]) == pytest.approx(16, abs=1)

"""The benchmark pages show what the records say, and the records mean the same on any machine."""

import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import evidence
import pytest
from docs.ladder_chart import NO_LIMIT, Rung, best_for
from support.commands.documents import PAGES, ROOT

from docs import benchmarks

RESULTS = ROOT / "docs" / "results"
RECORDS = sorted(RESULTS.rglob("*.json"))
COMPARISON = RESULTS / "fbq" / "cifar-10.json"
"""The output of `bitfleet compare`, which names no commit."""
AGGREGATOR = ROOT / "docs" / "reference" / "benchmarks-aggregator.md"


def replace_record(records: Path, name: str, values: dict[str, float], **fields: str) -> None:
    file = records / f"{name}.json"
    document = json.loads(file.read_text()) | fields
    for figure in document["figures"]:
        figure["value"] = values.get(figure["name"], figure["value"])
    file.write_text(json.dumps(document))


@pytest.fixture
def records(tmp_path: Path) -> Path:
    return shutil.copytree(RESULTS, tmp_path / "results") / "bench"


def test_a_new_record_brings_its_figures_date_and_command(records: Path) -> None:
    fields = {"when": "2030-01-02T00:00:00+00:00", "command": "scripts/bench/chaos --seed 7 --json x"}
    replace_record(records, "chaos", {"service.kills": 1234}, **fields)
    lines = dict(benchmarks.generated(records))[AGGREGATOR].splitlines()
    assert any(line.startswith("| the aggregator | 1,234 |") for line in lines)
    (source,) = (line for line in lines if line.startswith("- 2030-01-02"))
    assert source.endswith("`scripts/bench/chaos --seed 7`.")


def test_every_default_rung_is_the_best_for_some_limit() -> None:
    ladder = benchmarks.default_ladder()
    assert [rung.name for rung in ladder if best_for(rung, ladder) == NO_LIMIT] == []


def test_the_chart_finds_the_limits_of_each_rung() -> None:
    expected = {
        Rung("top", 82, untuned_accuracy=76, energy_mj=30, file_mb=6.6): "no fine-tuning, and 30.0 mJ or more",
        Rung("best", 83, untuned_accuracy=75, energy_mj=15, file_mb=6.5): "15.0 mJ or more",
        Rung("cheap", 79, untuned_accuracy=67, energy_mj=3, file_mb=3.4): "3.0 to 15.0 mJ",
        Rung("beaten", 76, untuned_accuracy=65, energy_mj=3, file_mb=3.3): NO_LIMIT,
        Rung("small", 74, untuned_accuracy=65, energy_mj=5, file_mb=1.1): "a file below 3.3 MB, and 5.0 mJ or more",
        Rung("last", 72, untuned_accuracy=62, energy_mj=4, file_mb=1.1): "a file below 3.3 MB, and 4.0 to 5.0 mJ",
    }
    assert {rung: best_for(rung, list(expected)) for rung in expected} == expected


def recorded_commits() -> dict[Path, str]:
    return {file: json.loads(file.read_text())["commit"] for file in RECORDS if file != COMPARISON}


def git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=ROOT, text=True).strip()


def test_every_record_is_of_committed_code() -> None:
    assert [file for file, commit in recorded_commits().items() if commit.endswith("-dirty")] == []


def test_every_record_is_of_a_commit_in_the_history() -> None:
    if not (ROOT / ".git").exists() or git("rev-parse", "--is-shallow-repository") == "true":
        pytest.skip("needs the full git history")
    ancestors = set(git("rev-list", "HEAD").split())
    assert [file for file, commit in recorded_commits().items() if commit not in ancestors] == []


def test_every_record_is_read_for_a_page_or_named_by_one() -> None:
    with patch.object(benchmarks, "read", wraps=evidence.read) as read:
        list(benchmarks.generated())
    shown = {call.args[0].resolve() for call in read.call_args_list}
    manual = "".join((ROOT / page).read_text() for page in PAGES)
    assert [file for file in RECORDS if file not in shown and f"`{file.relative_to(ROOT)}`" not in manual] == []


@pytest.mark.parametrize(
    ("recorded", "shown"),
    [
        ("--data FOLDER/bees FOLDER/cifar-large --seeds 3", "--data SETS/{bees,cifar-large} --seeds 3"),
        ("SETS/dice SETS/bees --keep FOLDER/runs --workers 1", "SETS/{dice,bees}"),
        ("SETS/bees SETS/goods SETS/fruit SETS/trail SETS/waste SETS/meters SETS/parking --seeds 3", "SEVEN --seeds 3"),
        ("--data FOLDER/bees --start FOLDER/weights", "--data SETS/bees --start FOLDER/weights"),
    ],
)
def test_a_command_is_shortened(recorded: str, shown: str) -> None:
    assert benchmarks.shortened(recorded) == shown


@pytest.mark.parametrize(
    ("value", "digits", "shown"), [(77.55, 1, "77.6"), (2880.0, 0, "2,880"), (-0.12, 2, "−0.12"), (-0.01, 1, "0.0")]
)
def test_numbers_are_rounded_as_they_are_written(value: float, digits: int, shown: str) -> None:
    assert benchmarks.number(value, digits) == shown


def test_no_record_names_a_folder_outside_the_project() -> None:
    for file in RESULTS.rglob("*.json"):
        text = file.read_text()
        words = shlex.split(json.loads(text).get("command", ""))
        assert "../" not in text, file
        assert not [word for word in words if word.rpartition("=")[2].startswith(("/", "~"))], file


@pytest.mark.parametrize(
    ("given", "recorded"),
    [
        ("/home/ada/sets/bees", "FOLDER/bees"),
        ("../sets/bees/", "FOLDER/bees"),
        ("docs/../../bees", "FOLDER/bees"),
        ("/home/ada/size=2/bees", "FOLDER/bees"),
        ("--data=/home/ada/size=2/bees", "--data=FOLDER/bees"),
        (f"{ROOT}/docs/x.json", "docs/x.json"),
        ("SETS/bees", "SETS/bees"),
        ("optimizer=fedavgm:0.5", "optimizer=fedavgm:0.5"),
    ],
)
def test_the_recorder_replaces_folders_outside_the_project(
    given: str, recorded: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr(sys, "argv", ["idle", given])
    evidence.write(tmp_path / "idle.json", "bench/idle", [], wall_s=1, packages=())
    assert json.loads((tmp_path / "idle.json").read_text())["command"] == f"scripts/bench/idle {recorded}"

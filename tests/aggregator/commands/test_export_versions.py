"""The version that is asked for is the version that is given, or there is an error."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest
from support.commands.in_process import app
from support.fleets.api_contexts import TOKEN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.shared_starts import built_once
from typer.testing import CliRunner

import bitfleet
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.models import pins
from bitfleet.aggregator.scheduler import decisions
from bitfleet.aggregator.storage.tables import Device, Installation
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.protocol.errors import ExpectedError
from bitfleet.protocol.operators.mending import mended

pytestmark = pytest.mark.scenario


@built_once
def moved_fleet(open_fleet: Opener) -> Ladder:
    """Device `a` has run two versions of the top rung, an hour apart, and then moved to four bits."""
    made = Ladder.of(open_fleet, {"W8A8": (90,), "W4A4": (88,), "W1A4": (40,)}, "a", training_share=0.0)
    made.rest()
    made.fleet.clock.pass_(3600)
    made.label("a", cat=range(30))
    made.rest()
    made.fleet.clock.pass_(3600)
    made.budget("a", 60)
    made.rest()
    assert made.runs("a") == "W4A4"
    return made


@pytest.fixture
def ladder(open_fleet: Opener, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Ladder:
    made = moved_fleet(open_fleet)
    monkeypatch.setenv("BITFLEET_STATE", str(made.fleet.folder))
    monkeypatch.chdir(tmp_path)
    return made


@pytest.fixture
def http(ladder: Ladder) -> Iterator[httpx.Client]:
    with client_of(api_context_of(ladder.fleet)) as client:
        yield client


def typed(*words: object) -> dict:
    return json.loads(CliRunner().invoke(app, [*map(str, words), "--json"], catch_exceptions=False).stdout)


def version_of(model: bytes) -> int:
    return int(facts_in(model)["round"])


def is_written(ladder: Ladder, name: str, digest: str) -> bool:
    return Path("models", name).read_bytes() == mended(ladder.fleet.shared.blobs.get(digest))


def test_a_route_gives_the_version_or_an_error(ladder: Ladder, http: httpx.Client) -> None:
    newest = ladder.released().version
    lower = ladder.released("W4A4").version
    for rung, version in (("W8A8", 1), ("W8A8@8", newest), ("fp32", 1), ("W4A4", lower)):
        assert version_of(http.get(f"/api/v1/export/{rung}/model?version={version}").content) == version
        assert http.get(f"/api/v1/export?rung={rung}&version={version}").json()["version"] == version
    assert http.get("/api/v1/export/W8A8/card?version=1").text != http.get("/api/v1/export/W8A8/card").text
    for path in ("export/W8A8/model?", "export/W8A8/card?", "export?rung=W8A8&"):
        is_problem(http.get(f"/api/v1/{path}version=9999"), 404, "version 9999 is not known")
        is_problem(http.get(f"/api/v1/{path}version={lower}"), 404, "is one of W4A4@8")
        is_problem(http.get(f"/api/v1/{path}version=0"), 409, "knows no classes")
        is_problem(http.get(f"/api/v1/{path}version={1 << 70}"), 422, "version")


def test_a_round_is_exported_after_a_change_of_rung(ladder: Ladder, http: httpx.Client) -> None:
    (row,) = typed("export", "--round", 1)["devices"]
    assert (row["file"], row["version"]) == ("W8A8.onnx", 1)
    assert is_written(ladder, row["file"], ladder.models["a"][0].digest.hex())
    assert typed("export", "--rung", "W8A8", "--round", 1)["version"] == 1
    assert json.loads(run_command(http, "export", "--precision", "int8", "--round", "1", "--json"))["version"] == 1
    with pytest.raises(ExpectedError, match="version 1 is one of W8A8@8"):
        typed("export", "--rung", "W4A4", "--round", 1)


def test_a_device_at_a_time_gets_the_file_that_it_ran(ladder: Ladder, http: httpx.Client) -> None:
    python = bitfleet.connect(str(http.base_url), token=TOKEN)
    entries = list({row.installed_at: row for row in ladder.fleet.rows(Installation)}.values())
    assert len(entries) == 3
    for entry in entries:
        at = datetime.fromtimestamp(entry.installed_at + 60, UTC)
        (row,) = typed("export", "--device", "a", "--at", at.isoformat())["devices"]
        assert row["file"] == f"{entry.rung}-v{entry.version}.onnx"
        assert is_written(ladder, row["file"], entry.common_sha256)
        assert version_of(python.model("a", at=at).export("python.onnx").read_bytes()) == entry.version
    with pytest.raises(ExpectedError, match="no model of device 'a' at that time"):
        typed("export", "--device", "a", "--at", "1971-01-01")
    first = datetime.fromtimestamp(entries[0].installed_at + 60, UTC)
    ladder.fleet.shared.blobs.file(entries[0].common_sha256).unlink()
    with pytest.raises(ExpectedError, match="ran version 1, whose file is no longer kept"):
        typed("export", "--at", first.isoformat())


def test_a_pinned_device_is_exported_at_its_pin(ladder: Ladder) -> None:
    ladder.join("b")
    with ladder.fleet.context.store.transaction() as session:
        session.get_one(Device, "a").pin = pins.for_device(session, ladder.fleet.context, 1)
        decisions.assign(session, ladder.fleet.context.job, session.get_one(Device, "a"))
    ladder.rest()
    files = [(row["file"], row["version"]) for row in typed("export")["devices"]]
    assert files == [("W8A8-v1.onnx", 1), ("W8A8.onnx", ladder.released().version)]
    assert version_of(Path("models/W8A8-v1.onnx").read_bytes()) == 1


def test_no_time_gives_what_a_forgotten_device_has_taught(ladder: Ladder) -> None:
    ladder.join("b")
    ladder.rest()
    fleet_commands.forget(ladder.fleet.shared, "b")
    with pytest.raises(ExpectedError, match="a device that was forgotten"):
        typed("export", "--at", datetime.fromtimestamp(ladder.fleet.shared.clock() + 1, UTC).isoformat())


def test_each_downloaded_file_passes_the_check_against_its_own_weights(ladder: Ladder, http: httpx.Client) -> None:
    listed = run_command(http, "model", "list", "--download", "out")
    assert f"{datetime.fromtimestamp(ladder.released().made_at).astimezone():%Y-%m-%d %H:%M}" in listed
    top = ladder.released().version
    lower = f"out/model-{ladder.released('W4A4').version}-W4A4"
    assert typed("model", "check", f"out/model-{top}-W8A8.onnx", "--weights", f"out/weights-{top}.bf")["bit_equal"]
    assert typed("model", "check", f"{lower}.onnx", "--weights", f"{lower}.bf")["bit_equal"]
    typed("export", "--precision", "fp32")
    typed("model", "check", "models/fp32.onnx", "--weights", f"out/weights-{top}.bf")
    typed("export", "--round", 1)
    with pytest.raises(ExpectedError, match="differ"):
        typed("model", "check", "models/W8A8.onnx", "--weights", f"out/weights-{top}.bf")


def test_fine_tuned_files_pass_the_check_too(open_fleet: Opener, tmp_path: Path) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 95), "W4A4": (70, 90), "W1A4": (40,)}, "ab")
    ladder.budget("b", 60)
    ladder.rest()
    assert ladder.released().trained
    with client_of(api_context_of(ladder.fleet)) as http:
        run_command(http, "model", "list", "--download", str(tmp_path / "out"))
    for model in (tmp_path / "out").glob("*.onnx"):
        is_top = model.stem.endswith("W8A8")
        weights = model.with_name(f"weights-{ladder.released().version}.bf") if is_top else model.with_suffix(".bf")
        assert typed("model", "check", model, "--weights", weights)["bit_equal"]

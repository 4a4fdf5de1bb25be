"""The command line against a real HTTP API: its text and JSON output, and its errors."""

import csv
import io
import json
import os
import random
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import Any, cast

import pytest
from rich.console import Console, Group
from support.commands.in_process import app
from support.fleets.api_contexts import served
from support.fleets.fleet import Fleet
from support.inputs.bundles import small_bundle
from support.inputs.strategies import SHALLOW
from typer.testing import CliRunner

from bitfleet.aggregator.api.app import MAX_BODY_BYTES
from bitfleet.aggregator.api.client import DEFAULT_URL, Client, ClientError, find
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.views.models import ExportView, ModelView
from bitfleet.aggregator.commands.fleet import _problems, first_device
from bitfleet.aggregator.commands.models import download_newest
from bitfleet.aggregator.problems import Kind, Problem, Severity
from bitfleet.aggregator.storage.state_dir import Endpoint, admin_token, write_endpoint
from bitfleet.aggregator.storage.tables import Bundle, Device
from bitfleet.common.number_formats import size
from bitfleet.common.spelling import spell
from bitfleet.export.check import check
from bitfleet.export.pictures import synthetic
from bitfleet.export.weights import load_weights
from bitfleet.protocol.errors import ProtocolError

ROOT = Path(__file__).parents[3]
COMMANDS = [
    "serve",
    "token",
    "tokens",
    "group",
    "applicants",
    "approve",
    "reject",
    "user",
    "audit",
    "status",
    "device list",
    "rounds",
    "energy",
    "model list",
    "storage",
    "export",
    "explain",
]
COMMANDS += [
    "agents",
    "plan",
    "mixed",
    "budget",
    "training-budget",
    "revoke",
    "forget",
    "quarantine",
    "release",
    "pause",
    "resume",
    "abort",
    "open",
]


def run_at_once(run: Callable[[], Any], patience_s: float = 0.0) -> Any:
    return run()


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Fleet:
    """A fleet in which two devices have trained a round. Tests work on copies."""
    fleet = Fleet(tmp_path_factory.mktemp("trained"))
    fleet.connected("pi-1", "pi-2")
    fleet.complete()
    return fleet


@pytest.fixture
def fleet(trained: Fleet, tmp_path: Path) -> Iterator[Fleet]:
    fleet = trained.copied(tmp_path / "fleet")
    yield fleet
    fleet.context.store.close()


@pytest.fixture
def state(fleet: Fleet, tmp_path: Path) -> Iterator[Path]:
    """The state directory of its aggregator."""
    folder = tmp_path / "state"
    folder.mkdir()
    api = ApiContext(
        context=fleet.context,
        submit=run_at_once,
        connected=lambda: True,
        admin_token=admin_token(folder),
        broker_for=lambda host: f"mqtt://{host}:1883",
    )
    with served(api) as url:
        write_endpoint(folder, Endpoint(url, "mqtt://127.0.0.1:1883", "00" * 32))
        yield folder


def said(state: Path, *arguments: str) -> str:
    """What a command prints."""
    environment = {"BITFLEET_STATE": str(state), "BITFLEET_URL": "", "BITFLEET_TOKEN": "", "COLUMNS": "200"}
    result = CliRunner().invoke(app, [*arguments], env=environment, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def told(state: Path, *arguments: str) -> Any:
    """Run a command, and return its JSON output."""
    return json.loads(said(state, *arguments, "--json"))


def failed(*arguments: str, **environment: str) -> str:
    """Run a command that fails, and return its one-line error."""
    command = [Path(sys.executable).with_name("bitfleet"), *arguments]
    surroundings = {**os.environ, "BITFLEET_URL": "", "BITFLEET_TOKEN": "", **environment}
    result = subprocess.run(command, cwd=ROOT, env=surroundings, capture_output=True, text=True, check=False)
    assert result.returncode == 1, result.stderr
    assert result.stdout == ""
    assert "Traceback" not in result.stderr
    (line,) = result.stderr.splitlines()
    return line


@pytest.mark.scenario
def test_status_names_round_devices_and_broker(state: Path) -> None:
    text = said(state, "status")
    assert "test: round 1 of 1, finished; model 1; 2 of 2 devices online; broker mqtt://127.0.0.1:1883" in text
    assert told(state, "status")["round"] == 1


def test_devices_are_listed(state: Path) -> None:
    assert "pi-2" in said(state, "device", "list")
    assert [device["id"] for device in told(state, "device", "list")] == ["pi-1", "pi-2"]


def test_rounds_are_listed_with_what_was_saved(state: Path) -> None:
    assert "2 accepted" in said(state, "rounds")
    (row,) = told(state, "rounds")
    assert row["update_fp32_bytes"] > 20 * row["update_bytes"]


def test_rounds_are_written_as_csv(state: Path) -> None:
    (listed,) = told(state, "rounds")
    (row,) = csv.DictReader(said(state, "rounds", "--csv").splitlines())
    assert row == {name: "" if value is None else str(value) for name, value in listed["result"].items()}
    assert (row["system"], row["kind"], row["devices"], row["loss"]) == ("main", "train", "2", "1.0")
    assert int(row["up_bytes"]) == listed["update_bytes"]
    assert float(row["bits_up"]) < 2 < 32 <= float(row["bits_down"])
    assert (row["compute_mj"], row["compute_source"]) == ("4.0", "modelled")
    assert float(row["modelled_radio_mj"]) > 0


def test_energy_is_shown_by_device_and_purpose(state: Path) -> None:
    text = said(state, "energy", "--round", "1")
    assert "all devices" in text
    assert "J in all" in text
    assert "~2 mJ" in text, "what devices only modelled"
    ledger = told(state, "energy", "--device", "pi-1")
    assert {entry["device"] for entry in ledger["entries"]} == {"pi-1"}
    assert ledger["total_mj"] > 0


def test_paths_are_shown_as_they_were_typed(state: Path, tmp_path: Path) -> None:
    folder = tmp_path / "[old]" / "dl[" / "red]"
    said(state, "model", "list", "--download", str(folder))
    assert {"model-1-W8A8.onnx", "weights-1.bf"} <= {path.name for path in folder.iterdir()}


def test_a_backup_is_named_as_it_was_typed(fleet: Fleet, tmp_path: Path) -> None:
    archive = tmp_path / "[" / "red]x[bold].tar"
    archive.parent.mkdir()
    assert said(fleet.folder, "backup", str(archive)).startswith(f"wrote {archive}: ")


def test_the_newest_models_can_be_fetched(state: Path, tmp_path: Path) -> None:
    folder = tmp_path / "models"
    assert "W8A8" in said(state, "model", "list", "--download", str(folder))
    newest = told(state, "model", "list")[0]
    files = {path.name: sha256(path.read_bytes()).hexdigest() for path in folder.glob("*.onnx")}
    assert files == {f"model-1-{export['precision']}.onnx": export["digest"] for export in newest["exports"]}


def test_files_are_named_only_after_precisions(tmp_path: Path) -> None:
    export = ExportView.model_construct(precision="../../x", digest="0" * 64)
    with pytest.raises(ProtocolError, match="x"):
        download_newest(
            cast("Client", None), ModelView.model_construct(version=1, exports=[export]), tmp_path / "models"
        )
    assert not list(tmp_path.iterdir())


def test_the_weights_that_are_fetched_are_those_of_the_model(state: Path, tmp_path: Path) -> None:
    """What `bitfleet model check` needs to check the file again."""
    said(state, "model", "list", "--download", str(tmp_path))
    weights = load_weights(tmp_path / "weights-1.bf")
    pictures = synthetic(weights.architecture).pictures_NCHW
    for precision in weights.precisions:
        model = (tmp_path / f"model-1-{precision}.onnx").read_bytes()
        assert check(model, weights.architecture, precision, weights.at(precision), pictures).bit_equal


def test_a_precision_is_explained_in_a_sentence_and_in_figures(state: Path) -> None:
    text = said(state, "explain", "pi-1", "--verbose")
    assert "pi-1 has no model yet, and gets W8A8: the most accurate model" in text
    assert "modelled" in text
    assert told(state, "explain", "pi-1")["decision"]["needs"][0]["precision"] == "W8A8"


def test_a_budget_of_zero_is_shown_as_such_and_mains_removes_it(state: Path) -> None:
    said(state, "budget", "pi-1", "0")
    text = said(state, "explain", "pi-1")
    assert "nothing fits its budget of 0 J a day" in text
    assert "over the budget" in text
    assert text.count("The smallest budget that works is ") == 1
    said(state, "budget", "pi-1", "mains")
    assert "mains" in said(state, "device", "list")
    assert told(state, "explain", "pi-1")["feasible"] is True
    wrong = CliRunner().invoke(app, ["budget", "pi-1", "much", "--state", str(state)])
    assert wrong.exit_code == 2
    assert "expected joules a day" in wrong.output


def test_a_training_budget_leaves_the_budget_for_inference_as_it_is(state: Path) -> None:
    said(state, "budget", "pi-1", "40")
    said(state, "training-budget", "pi-1", "0")
    device = told(state, "explain", "pi-1")
    assert (device["budget_j_per_day"], device["training_budget_j_per_day"]) == (40.0, 0.0)
    wanted = "not asked to train: its training budget is 0. To change this: bitfleet device training-budget pi-1 mains"
    assert f"pi-1 is {wanted}" in said(state, "status")
    assert wanted in said(state, "explain", "pi-1")
    said(state, "training-budget", "pi-1")
    assert told(state, "explain", "pi-1")["not_asked"] is None


@pytest.mark.processes
def test_bits_are_planned_layer_by_layer(tmp_path: Path) -> None:
    file = tmp_path / "sensitivities.json"
    layers = [layer.name for layer in SHALLOW.layers if layer.weight_shape is not None and not layer.pinned]
    loss = {name: {"8": 0.001, "2": 0.1 * number} for number, name in enumerate(layers, 1)}
    file.write_text(json.dumps({"architecture": SHALLOW.spec, "loss": loss}))
    runner = CliRunner()
    plain = runner.invoke(app, ["mixed", str(file)])
    assert "optimal within the limits" in " ".join(plain.stdout.split())
    whole = json.loads(runner.invoke(app, ["mixed", str(file), "--json"]).stdout)
    assert set(whole["bits"].values()) == {8}
    less = ["mixed", str(file), "--json", "--bytes", str(0.9 * whole["weight_bytes"])]
    found = json.loads(runner.invoke(app, less).stdout)
    assert found["weight_bytes"] <= 0.9 * whole["weight_bytes"]
    assert set(found["bits"].values()) == {2, 8}
    assert "no selection satisfies" in failed("mixed", str(file), "--bytes", "1")
    file.write_text("{}")
    assert failed("mixed", str(file)).startswith("error: sensitivities: KeyError('loss')")


def test_a_token_is_printed_alone_so_that_a_script_can_take_it(state: Path, fleet: Fleet) -> None:
    text = said(state, "token", "--uses", "2", "--ttl", "60", "--note", "two boards")
    assert len(text.split()) == 1
    assert told(state, "token")["token"] != text.strip()


def test_tokens_are_listed_without_their_secrets_and_can_be_revoked(state: Path) -> None:
    secret = said(state, "token", "--uses", "2", "--group", "kitchen", "--note", "two boards").strip()
    (row,) = told(state, "tokens")
    assert (row["uses_left"], row["group"], row["note"]) == (2, "kitchen", "two boards")
    assert secret not in json.dumps(row)
    assert {row["name"], "kitchen", "two"} <= set(said(state, "tokens").split())
    said(state, "token", "--revoke", row["name"])
    assert told(state, "tokens") == []


def test_a_device_is_moved_into_a_group(state: Path) -> None:
    said(state, "group", "pi-2", "garden")
    assert {device["id"]: device["group"] for device in told(state, "device", "list")} == {"pi-1": "", "pi-2": "garden"}
    assert "garden" in said(state, "device", "list")


@pytest.mark.scenario
def test_control_commands_change_what_is_shown(state: Path, fleet: Fleet) -> None:
    said(state, "budget", "pi-1", "12.5")
    assert told(state, "explain", "pi-1")["budget_j_per_day"] == 12.5
    said(state, "budget", "pi-1")
    assert told(state, "explain", "pi-1")["budget_j_per_day"] is None
    said(state, "pause")
    assert told(state, "status")["paused"] is True
    assert "paused" in said(state, "status")
    said(state, "resume")
    assert told(state, "status")["paused"] is False
    said(state, "quarantine", "pi-1", "--reason", "lens is broken")
    assert "quarantined" in said(state, "device", "list")
    assert "in quarantine: lens is broken" in said(state, "explain", "pi-1")
    said(state, "release", "pi-1")
    assert told(state, "explain", "pi-1")["quarantine"]["reason"] == ""
    said(state, "revoke", "pi-2")
    assert "pi-2" not in said(state, "device", "list")


def test_forgetting_says_what_the_layers_retain(state: Path) -> None:
    assert said(state, "forget", "pi-1").splitlines() == [
        "pi-1 is removed from the fleet.",
        "The versions that it taught, from 1 on, cannot be exported or restored once they are replaced.",
        "Copies remain in earlier backups, in exported files and on devices.",
        "Layers that it helped to train in 1 round stay as they are.",
        "To undo that too, restore an earlier version: bitfleet model restore 0",
    ]
    assert "pi-1" not in said(state, "device", "list")
    assert told(state, "forget", "pi-1") == {
        "pictures": 0,
        "trained_rounds": 1,
        "before": 0,
        "rungs": [],
        "first_version": None,
        "waits_for_resume": False,
        "ended_pins": 0,
    }


def test_a_battery_is_answered_with_its_effect(state: Path) -> None:
    text = " ".join(said(state, "budget", "pi-1", "88Wh", "--days", "30").split())
    assert text.startswith("pi-1 has an energy budget of 88 Wh for 30 days")
    assert "pictures a day. The battery lasts about" in text
    assert "let the board sleep between pictures" in text
    assert told(state, "explain", "pi-1")["budget"] == "88 Wh for 30 days"


def test_a_change_is_confirmed_in_a_line(state: Path) -> None:
    for command, now in {
        ("training-budget", "pi-1", "112.5"): "pi-1 has a training budget of 112.5 J/day",
        ("quarantine", "pi-1", "--reason", "x"): "pi-1 is in quarantine",
        ("pause",): "rounds are paused",
        ("resume",): "resumed: the next round starts",
        ("group", "pi-1", "garden"): "pi-1 is in group garden",
        ("revoke", "pi-1"): "pi-1 is revoked",
    }.items():
        (line,) = said(state, *command).splitlines()
        assert line.startswith(now)


def test_text_of_devices_is_shown_as_it_is(state: Path, fleet: Fleet) -> None:
    """Markup in a device's text must not crash `status`."""
    with fleet.context.store.transaction() as session:
        session.get_one(Device, "pi-1").telemetry = {"lifecycle": "[/bold]\x1b[2J"}
    assert r"[/bold]\x1b[2J" in said(state, "status")


def test_a_rollback_adds_no_round_beyond_the_last(state: Path) -> None:
    said(state, "restore", "1")
    assert "all 1 round done, then round 2, rolled back" in said(state, "status")


def test_a_fleet_without_devices_says_how_the_first_one_joins() -> None:
    told = io.StringIO()
    Console(file=told, width=80).print(Group(*first_device("http://127.0.0.1:8700")))
    assert "bitfleet token\n" in told.getvalue()
    assert "bitfleet agent join --aggregator http://127.0.0.1:8700 --token TOKEN\n" in told.getvalue()
    assert "started with --lan" in " ".join(told.getvalue().split())


@pytest.mark.scenario
def test_a_newer_agent_is_handed_out(state: Path, fleet: Fleet, tmp_path: Path) -> None:
    bundle = tmp_path / "agent.tar.xz"
    with pytest.raises(ClientError, match=r"agent.tar.xz: no such file$"):
        said(state, "agents", "add", str(bundle))
    bundle.write_bytes(small_bundle(site=random.Random(0).randbytes(2 * MAX_BODY_BYTES)))
    with pytest.raises(ClientError, match="devices accept only signed bundles"):
        said(state, "agents", "add", str(bundle))
    (tmp_path / "agent.tar.xz.sig").write_text("ab" * 64 + "\n")
    assert said(state, "agents", "add", str(bundle)) == "agent 0.2.0 for arm64-3.13 is offered to the first devices\n"
    with pytest.raises(ClientError, match="already exists"):
        said(state, "agents", "add", str(bundle))
    assert fleet.rows(Bundle)[0].signature == b"\xab" * 64
    assert "offered to 1% of the devices" in said(state, "agents", "list")
    assert "does not accept agent updates over the air" in said(state, "agents", "devices")
    said(state, "agents", "stop", "0.2.0")
    assert told(state, "agents", "list")[0]["stopped"] == "stopped by the operator"
    said(state, "agents", "resume", "0.2.0")
    assert told(state, "agents", "list")[0]["stopped"] == ""


@pytest.mark.processes
def test_a_rejection_is_one_line(state: Path) -> None:
    assert failed("abort", "--state", str(state)).startswith("error: no round is running")
    assert failed("release", "pi-1", "--state", str(state)) == "error: device 'pi-1' is not in quarantine"
    assert failed("explain", "nobody", "--state", str(state)) == "error: device 'nobody' is not known"
    assert failed("explain", "../x", "--state", str(state)).startswith("error: ")
    assert "admin-token" in failed("device", "list", BITFLEET_STATE=str(state), BITFLEET_TOKEN="wrong")
    assert "BITFLEET_TOKEN: expected" in failed("device", "list", BITFLEET_STATE=str(state), BITFLEET_TOKEN="☃\n")


@pytest.mark.processes
def test_a_missing_aggregator_is_reported_with_how_to_start_one(tmp_path: Path) -> None:
    line = failed("device", "list", "--url", "http://127.0.0.1:9", "--state", str(tmp_path))
    assert line == (
        "error: no aggregator responds at http://127.0.0.1:9: start one with 'bitfleet serve', or give --url"
    )


@pytest.mark.processes
def test_wrong_settings_and_a_port_in_use_are_one_line(tmp_path: Path) -> None:
    base = ("serve", "--state", str(tmp_path / "s"))
    network = ("--architecture", "resnet18:width=0.25,stem=3x3,input=1x32x32,classes=10")
    assert "job.features = 'layout': expected none" in failed(*base, *network, "--features", "layout")
    assert "http_port = 70000" in failed(*base, *network, "--port", "70000")
    assert "No such file" in failed(*base, "--config", str(tmp_path / "none.toml"))
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = str(holder.getsockname()[1])
        assert f"port {port} " in failed(*base, *network, "--port", port)


def test_storage_use_and_old_files_are_listed(state: Path) -> None:
    text = said(state, "storage")
    assert "exports" in text
    assert "keep_rounds = 20, keep_mb = 5000" in text
    old = told(state, "storage")["old"]
    assert told(state, "storage", "--prune", "--dry-run") == old
    assert said(state, "storage", "--prune").startswith(f"removed {old['files']} files")
    assert told(state, "storage")["old"]["files"] == 0


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_explains_itself(command: str) -> None:
    result = CliRunner().invoke(app, [*command.split(), "--help"], env={"COLUMNS": "120"})
    assert result.exit_code == 0
    assert command in result.output


def test_without_arguments_it_says_where_to_begin() -> None:
    result = CliRunner().invoke(app, [])
    assert all(spell(command).split()[1] in result.output for command in COMMANDS)


def test_the_address_comes_from_the_option_then_the_environment_then_the_folder(tmp_path: Path) -> None:
    assert find(None, tmp_path, {}).url == DEFAULT_URL
    write_endpoint(tmp_path, Endpoint("http://folder", "", ""))
    assert find(None, tmp_path, {}).url == "http://folder"
    assert find(None, tmp_path, {"BITFLEET_URL": "http://environment/"}).url == "http://environment"
    assert find("http://option", tmp_path, {"BITFLEET_URL": "http://environment"}).url == "http://option"


def test_a_server_that_is_not_an_aggregator_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer() -> None:
            stream, _ = server.accept()
            with stream:
                stream.recv(4096)
                stream.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\nConnection: close\r\n\r\n<ht>")

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(ClientError, match="is this an aggregator"):
            Client(f"http://127.0.0.1:{server.getsockname()[1]}").get("/status")
        thread.join()


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0 B"), (999, "999 B"), (1000, "1 kB"), (44_800_000, "44.8 MB"), (5_000_000_000_000, "5 TB")],
)
def test_sizes_are_short(count: int, text: str) -> None:
    assert size(count) == text


def test_open_says_where_the_page_is(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shown: list[str] = []
    monkeypatch.setattr("webbrowser.open", shown.append)
    result = CliRunner().invoke(app, ["open", "--state", str(state)])
    assert shown == [result.stdout.strip()]
    assert shown[0].startswith("http://127.0.0.1:")
    over_ssh = CliRunner().invoke(app, ["open", "--state", str(state)], env={"SSH_CONNECTION": "yes"})
    assert "works only on this machine. Connect with 'ssh -L " in over_ssh.stderr


@pytest.mark.parametrize(
    ("command", "added"),
    [
        ("bitfleet explain pi", " --url http://root/leaves/north"),
        ("bitfleet doctor", ""),
        ("df -h", ""),
    ],
)
def test_advice_from_a_leaf_names_the_leaf_unless_it_is_typed_on_a_device(command: str, added: str) -> None:
    problem = Problem(Kind.OFFLINE, Severity.WARNING, "", command=command, leaf="north")
    *_, line = _problems([problem], "http://root")
    assert line.plain.strip() == command + added


def test_a_command_whose_answer_is_lost_may_have_taken_effect() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        posted = pool.submit(Client(f"http://127.0.0.1:{server.getsockname()[1]}", "").post, "/rounds/pause")
        with server.accept()[0] as connection:
            connection.recv(4096)
        with pytest.raises(ClientError, match="check whether it took effect"):
            posted.result()

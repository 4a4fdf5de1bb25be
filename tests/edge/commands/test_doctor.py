"""Every check passes on a healthy device, and gives advice on a broken one."""

import re
import threading
from dataclasses import replace
from functools import partial
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
from pi5 import install
from support.commands.edge_support import HOST, broker, export, reply, serving, slot_of, write_digits
from support.servers.brokers import home_broker
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.edge.commands import doctor, fleet_checks
from bitfleet.edge.commands.doctor import Finding, check_runtime, examine
from bitfleet.edge.commands.findings import Verdict
from bitfleet.edge.connection.membership import MEMBERSHIP_FILE, Membership, device_key, save_membership
from bitfleet.edge.connection.mqtt import V5, V311
from bitfleet.edge.inference import providers
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import JOURNAL_FILE
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.system.board import has_nvidia_gpu
from bitfleet.protocol.wire.membership import Identity
from bitfleet.protocol.wire.messages import Backend
from bitfleet.protocol.wire.signing import SigningKey

SERVER = SigningKey.generate().public.raw.hex()


def healthy(request: BaseHTTPRequestHandler) -> None:
    reply(request, 200 if request.path == "/healthz" else 404, b"{}")


def found(config: Config) -> dict[str, Finding]:
    return {finding.check: finding for finding in examine(config)}


@pytest.fixture
def member(tmp_path: Path) -> Config:
    """A device that has joined, but whose aggregator is unreachable."""
    write_digits(tmp_path / "digits.npz")
    device_key(tmp_path)
    nowhere = f"{HOST}:{ports.free_port(HOST)}"
    save_membership(tmp_path, Membership("pi-1", "test", SERVER, f"mqtt://{nowhere}"))
    data = tmp_path / "digits.npz"
    return Config(state_dir=tmp_path, device="pi-1", aggregator=f"http://{nowhere}", data=data, meter="none")


@pytest.mark.processes
@pytest.mark.parametrize(("kind", "version"), [("auto", ""), ("embedded", "MQTT 3.1.1")])
def test_a_healthy_device_passes_every_check(member: Config, tmp_path: Path, kind: str, version: str) -> None:
    with broker(kind, tmp_path / "broker") as url, serving(healthy) as aggregator:
        save_membership(tmp_path, Membership("pi-1", "test", SERVER, url.with_password()))
        findings = found(replace(member, aggregator=aggregator))
    assert {finding.verdict for finding in findings.values() if finding.check != "gpu"} == {Verdict.PASS}
    assert version in findings["broker"].detail
    assert "60 pictures" in findings["data"].detail
    assert "modelled" in findings["meter"].detail
    assert "aggregator" in findings["clock"].detail


@pytest.mark.processes
@needs_mosquitto
@pytest.mark.parametrize(
    ("limit", "version", "verdict", "detail"),
    [
        ("message_size_limit 4096", V5, Verdict.FAIL, "65536 bytes is too large"),
        ("message_size_limit 4096", V311, Verdict.FAIL, "65536 bytes is too large"),
        ("max_packet_size 4096", V311, Verdict.FAIL, "65536 bytes is too large"),
        ("max_packet_size 4096", V5, Verdict.PASS, "passes on a message of 39"),
        ("message_size_limit 262144", V311, Verdict.PASS, "passes on a message of 65536"),
    ],
)
def test_a_limit_that_the_broker_does_not_announce_is_a_failure(
    member: Config, monkeypatch: pytest.MonkeyPatch, limit: str, version: int, verdict: Verdict, detail: str
) -> None:
    monkeypatch.setattr(fleet_checks, "V5", version)
    with home_broker(member.state_dir / "broker", setting=limit) as url:
        save_membership(member.state_dir, Membership("pi-1", "test", SERVER, str(url)))
        finding = doctor.check_broker(member)
    assert (finding.verdict, detail in finding.detail) == (verdict, True), finding


@pytest.mark.parametrize(
    ("setting", "built_in", "problem", "verdict", "detail"),
    [
        ("auto", [], None, Verdict.WARN, "is not used: this build of ONNX Runtime has no provider"),
        ("cpu", [], None, Verdict.PASS, 'as provider = "cpu" asks'),
        ("auto", ["cuda"], None, Verdict.PASS, "is not used yet"),
        ("auto", ["cuda"], "found no device", Verdict.WARN, "is not used: cuda found no device"),
        ("auto", ["cuda"], "", Verdict.WARN, "is not used: it works, but"),
    ],
)
def test_an_unused_gpu_is_named(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    setting: str,
    built_in: list[str],
    problem: str | None,
    verdict: Verdict,
    detail: str,
) -> None:
    config = Config(state_dir=tmp_path, device="pi-1", meter="none", provider=setting)
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "nv_tegra_release").touch()
    monkeypatch.setattr(doctor, "has_nvidia_gpu", partial(has_nvidia_gpu, tmp_path))
    monkeypatch.setattr(providers, "installed", lambda: built_in)
    if problem is not None:
        Journal.open(tmp_path / JOURNAL_FILE)[0].change(backends=(Backend("W8A8", "cuda", 1, problem=problem),))
    finding = found(config)["gpu"]
    assert (finding.verdict, detail in finding.detail) == (verdict, True)


def test_a_fresh_machine_is_told_to_join_only_if_it_has_an_aggregator(tmp_path: Path) -> None:
    alone = Config(state_dir=tmp_path / "new", device="pi-1")
    assert Verdict.FAIL not in {finding.verdict for finding in examine(alone)}
    findings = found(replace(alone, aggregator=f"http://{HOST}:{ports.free_port(HOST)}"))
    assert findings["key"].verdict is Verdict.WARN
    assert findings["membership"].verdict is Verdict.FAIL
    assert "--token" in findings["membership"].advice
    assert findings["data"].verdict is Verdict.WARN
    assert not (tmp_path / "new").exists()


def test_an_absent_broker_and_aggregator_are_reported_with_their_addresses(member: Config) -> None:
    findings = found(member)
    for check in ("broker", "aggregator"):
        assert findings[check].verdict is Verdict.FAIL
        assert HOST in findings[check].detail
        assert "firewall" in findings[check].advice


def test_an_aggregator_with_errors_is_a_failure(member: Config) -> None:
    with serving(lambda request: reply(request, 503, b"")) as url:
        assert "returned 503" in found(replace(member, aggregator=url))["aggregator"].detail


def test_a_key_that_others_may_read_is_a_failure_with_the_command_that_helps(member: Config) -> None:
    path = member.state_dir / "device.key"
    path.chmod(0o644)
    finding = found(member)["key"]
    assert finding.verdict is Verdict.FAIL
    assert finding.advice == f"chmod 600 {path}"


def test_damaged_key_and_membership_are_failures_and_not_crashes(member: Config) -> None:
    (member.state_dir / "device.key").write_bytes(b"x")
    (member.state_dir / MEMBERSHIP_FILE).write_bytes(b"{")
    findings = found(member)
    assert findings["key"].verdict is Verdict.FAIL
    assert findings["membership"].verdict is Verdict.FAIL
    assert findings["broker"].verdict is Verdict.WARN


def test_a_camera_without_labels_points_to_its_page(member: Config, tmp_path: Path) -> None:
    (tmp_path / "pictures" / ".new").mkdir(parents=True)
    finding = found(replace(member, data=tmp_path / "pictures"))["data"]
    assert finding.verdict is Verdict.WARN
    assert "bitfleet agent open" in finding.advice


def test_unusable_pictures_are_a_failure(member: Config) -> None:
    assert member.data is not None
    member.data.write_bytes(b"no archive")
    assert found(member)["data"].verdict is Verdict.FAIL


@pytest.mark.parametrize(
    ("version", "verdict"),
    [("1.22.1", "fail"), ("1.23.0", "pass"), ("1.32.9", "pass"), ("1.33.0", "fail"), ("not installed", "fail")],
)
def test_a_runtime_that_would_phone_home_is_a_failure(
    monkeypatch: pytest.MonkeyPatch, version: str, verdict: str
) -> None:
    monkeypatch.setattr(doctor, "onnxruntime_version", lambda: version)
    assert doctor.check_runtime().verdict == verdict


def test_without_torch_a_device_still_learns_and_needs_less_memory(
    member: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitfleet.edge.training.process.find_spec", lambda _: None)
    finding = doctor.check_trainer(member)
    assert (finding.verdict, "can only train the classifier" in finding.detail) == (Verdict.WARN, True)
    assert "192 needed to train" in doctor.check_memory(member).detail


def test_the_doctor_times_the_engine_and_names_a_slow_fallback(member: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    assert re.match(
        r"the engine with \w+ kernels; a convolution makes [\d.e+-]+ products", doctor.check_trainer(member).detail
    )
    monkeypatch.setattr("bitfleet.edge.training.engine.probe.probe", lambda: ("portable", 3.0))
    finding = doctor.check_trainer(member)
    assert (finding.verdict, "slow fallback" in finding.detail) == (Verdict.WARN, True)
    monkeypatch.setenv("BITFLEET_KERNEL", "plain")
    finding = doctor.check_trainer(member)
    assert (finding.verdict, finding.detail.startswith("torch 2.")) == (Verdict.WARN, True)
    assert "512 needed to train" in doctor.check_memory(member).detail


def test_the_installed_model_is_run_and_its_memory_reported(member: Config) -> None:
    assert "none yet" in found(member)["model"].detail
    first, second = export(0), export(1)
    runtime = Runtime(member.state_dir / "models")
    for version, data in enumerate((first, second), 6):
        runtime.install(data, slot_of(data, version))
    finding = found(replace(member, threads=2))["model"]
    assert finding.verdict is Verdict.PASS
    assert re.match(
        r"version 7 at W8A8@\d+ runs on 2 threads; this process uses \d+ MB with it, \d+ at", finding.detail
    )
    (member.state_dir / "models" / f"{slot_of(second).digest}.onnx").write_bytes(second[:-1])
    finding = found(member)["model"]
    assert finding.verdict is Verdict.WARN
    assert "damaged" in finding.detail


def test_the_doctor_says_how_binary_convolutions_are_computed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BITFLEET_KERNEL", "plain")
    detail = doctor.check_runtime().detail
    assert "binary convolutions in standard operators, as BITFLEET_KERNEL=plain asks" in detail


@pytest.mark.processes
def test_a_meter_is_read_and_described(member: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path, monkeypatch)
    finding = doctor.check_meter(replace(member, meter="raspberry"))
    assert finding.verdict is Verdict.PASS
    pattern = r"raspberry \(rail, ±10 %, 5 readings a second\): 3\.\d{3} W now; includes the board's regulators"
    assert re.match(pattern, finding.detail)


@pytest.mark.processes
def test_a_meter_that_is_set_and_fails_is_a_warning_with_advice(
    member: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = install(tmp_path, monkeypatch)
    said.write_text("error=2")
    finding = doctor.check_meter(replace(member, meter="raspberry"))
    assert finding.verdict is Verdict.WARN
    assert "'error=2'" in finding.detail
    assert "energy will be modelled" in finding.detail
    assert "bitfleet agent meters" in finding.advice


@pytest.mark.processes
def test_a_meter_that_vanishes_during_the_check_is_a_warning(
    member: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = install(tmp_path, monkeypatch)
    threading.Timer(0.5, said.unlink).start()
    finding = doctor.check_meter(replace(member, meter="raspberry"))
    assert finding.verdict is Verdict.WARN
    assert "ended with status 1" in finding.detail


def test_a_clock_that_is_off_is_a_warning(member: Config) -> None:
    def long_ago(request: BaseHTTPRequestHandler) -> None:
        request.send_response_only(200)
        request.send_header("Date", "Sun, 06 Nov 1994 08:49:37 GMT")
        request.send_header("Content-Length", "0")
        request.end_headers()

    with serving(long_ago) as url:
        finding = found(replace(member, aggregator=url))["clock"]
    assert finding.verdict is Verdict.WARN
    assert "ahead of the aggregator" in finding.detail


def test_a_helpers_roster_is_read(member: Config, tmp_path: Path) -> None:
    config, roster = replace(member, helper_least=2), tmp_path / "roster"
    assert found(config)["roster"].verdict is Verdict.WARN
    assert "roster" not in found(member)
    lines = [str(Identity(name, SigningKey.generate().public.raw)) for name in ("pi-1", "pi-2")]
    for text, verdict in ((lines[0], Verdict.FAIL), ("pi-1", Verdict.FAIL), ("\n".join(lines), Verdict.PASS)):
        roster.write_text(text)
        assert found(replace(config, helper_roster=roster))["roster"].verdict is verdict


def test_an_agent_with_pictures_from_its_command_line_is_not_said_to_have_none(member: Config) -> None:
    config = replace(member, data=None)
    assert "only runs inference" in doctor.check_data(config).detail
    journal, _ = Journal.open(config.state_dir / JOURNAL_FILE)
    journal.change(samples=60)
    assert "the agent last had 60 pictures" in doctor.check_data(config).detail


def test_a_camera_that_has_not_stored_a_picture_yet_is_not_a_failure(member: Config, tmp_path: Path) -> None:
    config = replace(member, data=tmp_path / "pictures")
    assert doctor.check_data(config).verdict is Verdict.FAIL
    finding = doctor.check_data(replace(config, camera=CameraConfig()))
    assert (finding.verdict, finding.advice) == (Verdict.WARN, "label some on its page: bitfleet agent open")


def test_two_builds_of_onnxruntime_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("onnxruntime-openvino", "onnxruntime"):
        assert "overwrite" not in check_runtime().detail, "those in different folders do not"
        folder = tmp_path / name
        for each in {"onnxruntime-openvino", name}:
            (record := folder / f"{each.replace('-', '_')}-1.24.1.dist-info").mkdir(parents=True)
            (record / "METADATA").write_text(f"Name: {each}\nVersion: 1.24.1\n")
        monkeypatch.syspath_prepend(folder)
    assert check_runtime().advice.endswith("install only onnxruntime-openvino")

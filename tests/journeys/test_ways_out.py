"""Every command, route and function that hands out an ONNX file hands out a valid one."""

import os
import subprocess
from hashlib import sha256
from pathlib import Path

import numpy as np
import onnx
import pytest
from support.fleets.real_fleet import agent, running, token_of
from support.fleets.stored_archives import serve, unpack
from support.inputs.foreign_networks import write_all_networks
from support.inputs.photographs import photographs
from support.servers.mqtt_client import eventually

import bitfleet
from bitfleet.aggregator.config import load
from bitfleet.export.writer import shape_faults
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import OF_AGENTS, Precision
from bitfleet.protocol.networks import PRETRAINED, parse
from bitfleet.protocol.targets import TARGETS
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.simulation.local.photo_fleet import link
from bitfleet.simulation.local.processes import bitfleet_command

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]
OUT = Path("out")
ONE_TARGET_PER_FORM = {form: name for name, form in TARGETS.items()}.values()


@pytest.fixture(autouse=True)
def _with_small_networks(tmp_path, monkeypatch):
    monkeypatch.chdir(write_all_networks(tmp_path))
    monkeypatch.setenv("BITFLEET_STATE", str(tmp_path / "fleet"))
    OUT.mkdir()


def typed(line: str) -> None:
    command = [*bitfleet_command(), *line.split()]
    ran = subprocess.run(
        command, env=os.environ | {"OMP_NUM_THREADS": "1"}, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, f"{line}\n{ran.stderr}"


def valid_ways() -> set[str]:
    """Check each file in `out`, and return the names of the files and folders that they are in."""
    ways = set()
    for file in OUT.rglob("*.onnx"):
        model = onnx.load(file)
        onnx.checker.check_model(model, full_check=True)
        assert list(shape_faults(model)) == [], file
        ways.add(file.relative_to(OUT).parts[0].removesuffix(".onnx"))
    return ways


def take_from_file(file: str, targets) -> set[str]:
    typed(f"export {file} --out out/again.onnx")
    bitfleet.load(file).export(OUT / "function.onnx")
    for target in targets:
        typed(f"export {file} --target {target} --out out/{target}")
    return {"again", "function", *targets}


def take_from_fleet(http, device: str) -> set[str]:
    shown = http.get(f"/api/v1/devices/{device}").json()
    rung = shown["model_precision"]
    typed("export --out out/all")
    typed(f"export --device {device} --out out/device")
    typed(f"export --rung {rung} --out out/rung")
    typed("model list --download out/download")
    typed(f"agent save-model out/saved.onnx --state {device}")
    for weights in OUT.glob("download/weights-*.bf"):
        (model,) = OUT.glob(f"download/{weights.stem.replace('weights', 'model')}-*.onnx")
        typed(f"model check {model} --weights {weights}")
    bitfleet.connect().model(device).export(OUT / "client.onnx")
    with bitfleet.device(device) as model:
        model.export(OUT / "own.onnx")
    digest = http.get(f"/api/v1/models/{shown['model_version']}").json()["exports"][0]["digest"]
    for name, route in {"route": f"export/{rung}/model", "page": f"blobs/{digest}/onnx"}.items():
        (OUT / f"{name}.onnx").write_bytes(http.get(f"/api/v1/{route}").raise_for_status().content)
    return {"all", "device", "rung", "download", "saved", "client", "own", "route", "page"}


@pytest.mark.parametrize("network", PRETRAINED)
def test_learning_and_a_fleet_that_starts_from_it(network, tmp_path):
    is_frozen = network == "dinov2"
    link(tmp_path / "pictures", {kind: photographs(kind)[:8] for kind in ("flower", "pagoda")})
    (OUT / "learned").mkdir()
    typed(f"learn pictures --network {network} --flips none --all-rungs --out out/learned/model.onnx")
    typed("learn pictures --start out/learned/model.onnx --flips none --out out/once.onnx")
    typed("learn pictures --start out/once.onnx --flips none --out out/twice.onnx")
    ways = {"learned", "once", "twice"} | take_from_file("out/twice.onnx", () if is_frozen else ONE_TARGET_PER_FORM)

    job = {"gather_s": 0.0, "training_share": 0.0, "turns": "none"}
    given = {"state_dir": tmp_path / "fleet", "http_port": 0, "broker_port": 0, "page": False, "job": job}
    (tmp_path / "door").mkdir()
    with running(load(environment={}, overrides=given | {"start": "out/twice.onnx"})) as (service, http):
        joining = "--aggregator", service.endpoint.http, "--token", token_of(http), "--device", "door"
        with agent(tmp_path / "door", *joining, "--data", tmp_path / "pictures", "--meter", "none"):
            eventually(lambda: http.get("/api/v1/devices/door").json().get("model_version"), "a model", within_s=300)
            ways |= take_from_fleet(http, "door")
            saved = sha256((OUT / "saved.onnx").read_bytes()).hexdigest()
            eventually(lambda: saved in {each.sha256 for each in bitfleet.connect().installations("door")}, "its entry")
            if not is_frozen:
                typed("export --precision fp32 --out out/floats")
                ways.add("floats")
    assert valid_ways() == ways


def write_weights(precision: Precision, variant: str = "") -> None:
    network = parse(f"resnet18:width=0.0625,stem=3x3,input=1x32x32,classes=10{variant}")
    header = Header(network.spec, "fp32", str(precision), Content.WEIGHTS, 100)
    Path("weights.bf").write_bytes(encode(header, initial_tensors(network, precision, 0), np.random.default_rng(0)))


def test_building_at_each_precision():
    for precision in map(Precision.parse, OF_AGENTS):
        write_weights(precision)
        typed(f"model build --weights weights.bf --out out/{precision}.onnx")
    Path("key").write_bytes(SigningKey(bytes(32)).raw)
    typed("model build --weights weights.bf --key key --out out/bundle")
    write_weights(Precision(8, 8), ",codes=nested")
    typed("model nested --weights weights.bf --precisions W8A8+W2A8 --out model.bfn")
    typed("model slice model.bfn --precision W2A8 --out out/slice.onnx")
    assert valid_ways() == {*OF_AGENTS, "bundle", "slice"}


def test_what_an_earlier_release_has_stored(tmp_path):
    unpack("2db4d125/patches.tar.xz", tmp_path)
    with serve(tmp_path) as (_, http):
        ways = take_from_file("model.onnx", ONE_TARGET_PER_FORM) | take_from_fleet(http, "kitchen")
        (entry,) = bitfleet.connect().installations("kitchen")  # its agent does not run, so it reports nothing
        assert (tmp_path / "kitchen" / "models" / f"{entry.common_sha256}.onnx").exists()
    typed("export --rung W4A8@32 --out out/stopped")
    typed("learn pictures --start model.onnx --rung W8A8 --flips none --out out/started.onnx")
    assert valid_ways() == {*ways, "stopped", "started"}

"""BF-069: the client in C, written from SPEC.md and the kit, agrees with the vectors and with our own parser."""

import os
import random
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

import httpx
import msgpack
import numpy as np
import pytest
import urllib3
from c_client import NO_LEAKS, built, device, join, write_features
from compatibility import golden
from kit import FOLDER, Vector, floats_of, payload_bytes, payload_values, vectors, vectors_of_all
from support.commands.edge_support import DEVICE, NETWORK, ScriptedAggregator, broker, write_digits
from support.fleets.real_fleet import config_of, running, token_of
from support.fleets.wire_device import WireDevice
from support.servers.mqtt_client import eventually
from support.servers.programs import HEADERS, needs, needs_mosquitto
from test_vectors import body_of

from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.edge.connection.join import join as edge_join
from bitfleet.edge.connection.trust import Trust
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.protocol.codec.floats import Half
from bitfleet.protocol.codec.payload import Content, decode
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.envelope import DOMAIN, open_envelope
from bitfleet.protocol.wire.membership import split_token
from bitfleet.protocol.wire.messages import TYPES, Birth, Decline, DeclineReason, Manifest, State, Status
from bitfleet.protocol.wire.schema import from_map
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey
from bitfleet.protocol.wire.topics import Topics

pytestmark = pytest.mark.processes
SANITIZED = "-O0 -fsanitize=address,undefined -fno-sanitize-recover=all -DCHUNK_BYTES=256"
KEY = golden.KEY.public.raw
TOPIC = "bitfleet/v1/home/d/pi-07/state"
HEAD = {1: 1, 2: 1, 3: "pi-07", 4: 3, 5: 14, 6: 1_700_000_000_000}


def signed(values: object) -> bytes:
    """Any map under a correct signature."""
    content = values if isinstance(values, bytes) else msgpack.packb(values)
    return golden.KEY.sign(DOMAIN + len(TOPIC).to_bytes(2, "little") + TOPIC.encode() + content) + content


@pytest.fixture(scope="module")
def sanitized(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the client and its `check` with sanitizers, which abort at the first invalid access."""
    for name in ("gcc", "make", *HEADERS):
        needs(name)
    return built(tmp_path_factory.mktemp("sanitized"), "check", f"FLAGS={SANITIZED}")


class Core:
    """Calls the client's core functions."""

    def __init__(self, folder: Path) -> None:
        self.program = folder / "check"

    def answers(self, questions: Sequence[str]) -> list[str]:
        done = subprocess.run(
            [self.program],
            input="\n".join(questions) + "\n",
            env=os.environ | NO_LEAKS,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        answers = done.stdout.splitlines()
        assert len(answers) == len(questions)
        return answers

    def opened(self, messages: Sequence[bytes], topic: str = TOPIC) -> list[str | tuple[int, Any]]:
        """Return each message's error code, or its type and content."""
        lines = self.answers([f"open {topic} pi-07 {KEY.hex()} {data.hex() or '-'}" for data in messages])
        return [message_in(line) if " " in line else line for line in lines]


def message_in(line: str) -> tuple[int, Any]:
    number, body = line.split(" ")
    return int(number), from_map(TYPES[int(number)], msgpack.unpackb(bytes.fromhex(body), strict_map_key=False))


@pytest.fixture(scope="module")
def core(sanitized: Path) -> Core:
    return Core(sanitized)


def test_messages(core: Core) -> None:
    """BF-010, BF-011, BF-015."""
    rows = vectors_of_all("4-messages/messages")
    found = core.opened([bytes.fromhex(row["bytes"]) for row in rows], golden.TOPIC)
    assert found == [(row["type"], from_map(TYPES[row["type"]], body_of(row["body"]))) for row in rows]


def test_rejected_messages(core: Core) -> None:
    """BF-010 to BF-015. The sender is checked against the topic (BF-003) before its key is."""
    rows = vectors_of_all("4-messages/refused")
    found = core.opened([bytes.fromhex(row["bytes"]) for row in rows])
    assert found == [row["refusal"].replace("unknown-device", "foreign-device") for row in rows]


def limits(kind: Vector) -> Iterator[tuple[Any, bool]]:
    """Values of a field's kind, and whether they are within its bounds."""
    match kind["kind"]:
        case "text":
            most = kind["most characters"]
            yield from (("é" * most, True), ("é" * (most + 1), False), (b"a", False), (1, False))
        case "bytes":
            yield from ((bytes(kind["most bytes"]), True), (bytes(kind["most bytes"] + 1), False), ("a", False))
        case "integer":
            low, high = kind["from"], kind["to"]
            yield from ((low, True), (high, True), (low - 1, False), (high + 1, False), (1.0, False), (True, False))
        case "number":
            top = kind["to"]
            yield from (
                (0, True),
                (float(top), True),
                (-0.1, False),
                (top * 1.01, False),
                (np.nan, False),
                (True, False),
            )
        case "boolean":
            yield from ((True, True), (False, True), (1, False), (None, False))
        case "one of":
            yield from ((kind["values"][-1], True), (kind["values"][0] + "x", False), ([kind["values"][0]], False))
        case "list":
            item = next(value for value, fits in limits(kind["of"]) if fits)
            small = "" if isinstance(item, str) else item
            yield from (
                ([], True),
                ([small] * kind["most items"], True),
                ([small] * (kind["most items"] + 1), False),
                ({}, False),
            )
            yield from (([value], fits) for value, fits in limits(kind["of"]))
        case "map":
            yield from fields_at_their_limits(kind["fields"])
            yield [], False


def fields_at_their_limits(fields: list[Vector]) -> Iterator[tuple[dict[int, Any], bool]]:
    """Maps with one field at a bound, beyond it, or missing."""
    plain = {field["key"]: next(value for value, fits in limits(field) if fits) for field in fields}
    for field in fields:
        yield from (({**plain, field["key"]: value}, fits) for value, fits in limits(field))
        yield {key: value for key, value in plain.items() if key != field["key"]}, "default" in field


def test_every_bound(core: Core) -> None:
    """BF-015: each field of each message, from the kit's newest table."""
    newest = max((FOLDER / "tables").glob("messages*.json"), key=lambda file: (len(file.name), file.name))
    rows = vectors(f"tables/{newest.name}")
    cases = [(row["type"], *case) for row in rows for case in fields_at_their_limits(row["fields"])]
    assert len(cases) > 500
    found = core.opened([signed({**HEAD, 2: number, 7: body}) for number, body, _ in cases])
    for (number, body, fits), answer in zip(cases, found, strict=True):
        assert answer == ((number, from_map(TYPES[number], body)) if fits else "malformed"), (number, body)


def verdict(data: bytes) -> str | tuple[int, Any]:
    """Return our own parser's verdict."""
    try:
        message = open_envelope(data, topic=TOPIC, key_of={"pi-07": VerifyKey(KEY)}.get).message
    except RemoteProtocolError as error:
        return error.refusal.replace("unknown-device", "foreign-device")
    return next(number for number, cls in TYPES.items() if isinstance(message, cls)), message


def test_damaged_messages(core: Core) -> None:
    """BF-014: messages truncated at every length or with changed bytes, but correctly signed."""
    maps = [bytes.fromhex(row["bytes"])[64:] for row in vectors_of_all("4-messages/messages")]
    damaged = [signed(data[:end]) for data in maps for end in range(1, len(data))]
    draw = random.Random(7)
    for _ in range(1500):
        data = bytearray(draw.choice(maps))
        for _ in range(draw.choice((1, 1, 2, 8))):
            data[draw.randrange(len(data))] = draw.choice((draw.randrange(256), 0xC1, 0xDB, 0xDD, 0xDF, 0xFF))
        damaged.append(signed(bytes(data)))
    for data, answer in zip(damaged, core.opened(damaged), strict=True):
        assert answer == verdict(data), data[64:].hex()


def test_stamps(core: Core) -> None:
    """BF-016, BF-017."""
    rows = [stamp for row in vectors("4-messages/replay.json") for stamp in ([0, 0, 0, True], *row["stamps"])]
    answers = core.answers([f"stamp {number} {boot} {sequence}" for number, boot, sequence, _ in rows])
    assert answers == ["" if taken else "replayed" for *_, taken in rows]


def test_bitmaps(core: Core) -> None:
    """BF-032."""
    rows = vectors("4-messages/bitmaps.json")
    answers = core.answers([f"need {row['chunks']} {row['bytes'] or '-'}" for row in rows])
    assert [answer.split() for answer in answers] == [
        [row["refusal"]] if "refusal" in row else list(map(str, row["named"])) for row in rows
    ]


def test_requests_to_join(core: Core) -> None:
    """BF-104."""
    rows, seed = vectors("4-messages/joins.json"), golden.KEY.raw.hex()
    asked = [f"join {row['device']} {row['token'] or '-'} {row['request'] or '-'} {seed}" for row in rows]
    assert core.answers(asked) == [row["signature"] for row in rows]


def test_classifiers(core: Core) -> None:
    """BF-051, BF-054, BF-055, BF-088: a classifier in `fp32`, and updates in both recipes that the client encodes."""
    (vector,) = (row for row in vectors_of_all("3-payloads/payloads") if row.get("file") == "head-fp32.bin")
    data = payload_bytes(vector)
    sent, name = decode(data), decode(data).header.architecture
    (rows,) = core.answers([f"read {name} {data.hex()}"])
    weight, bias = sent.tensors.values()
    rows_OJ = np.column_stack([weight, bias])
    assert np.array_equal(floats_of(rows).reshape(rows_OJ.shape), rows_OJ)
    assert np.array_equal(payload_values(vector), np.concatenate([weight.reshape(-1), bias]))
    before_rows = len(data) - rows_OJ.nbytes  # the row length follows from the rest
    cut = [f"read {name} {data[:end].hex() or '-'}" for end in range(before_rows + 8)]
    assert set(core.answers(cut)) <= {"incomplete", "malformed"}
    small_OJ = rows_OJ * np.float32(1e-5)  # some halves are subnormal
    small_OJ[0, 0] = 1.0
    for values_OJ in (rows_OJ, small_OJ, np.zeros_like(rows_OJ)):
        written = core.answers([f"write {name} {recipe} {values_OJ.tobytes().hex()}" for recipe in ("half", "fp32")])
        half, whole = (decode(bytes.fromhex(payload)).tensors.values() for payload in written)
        assert np.array_equal(np.column_stack(list(whole)), values_OJ)
        ours = Half().encode(values_OJ[:, :-1].reshape(-1), np.random.default_rng(0), 0)
        assert ours in bytes.fromhex(written[0])
        _, bias = half
        assert np.abs(bias - values_OJ[:, -1]).max() <= np.ptp(values_OJ[:, -1]) / 255 * 1.001


# --- in a fleet ---


@needs_mosquitto
def test_an_update_outlives_a_kill(sanitized: Path, tmp_path: Path) -> None:
    """BF-020 to BF-026, BF-086, BF-101."""
    folder, model = tmp_path / "device", b"a model"
    labels_N = np.arange(60) % 10
    features_NI = np.random.default_rng(0).normal(size=(60, 32)) + np.eye(10, 32)[labels_N] * 5
    with broker("mosquitto", tmp_path) as url, ScriptedAggregator.running(url) as aggregator:
        join(sanitized, folder, aggregator.url, "secret", DEVICE)
        write_features(folder, sha256(model).hexdigest(), features_NI, labels_N)
        with device(sanitized, folder) as process:
            birth = aggregator.wait_for(Birth)
            assert (birth.trains, birth.trains_classifier, birth.samples) == (False, True, 60)
            offer = aggregator.offer_classifier(model, epochs=5)
            manifest, payload = aggregator.take_upload()
            assert (manifest.unasked, manifest.nonce, manifest.base) == (True, offer.nonce, offer.base)
            assert len(aggregator.chunks) == -(-manifest.payload_bytes // 256) > 1
            assert manifest.accuracy > 0.9
            assert payload.header.content is Content.HEAD
            aggregator.receipt(manifest, key=SigningKey(bytes(32)))
            eventually(lambda: "forged" in (folder / "log").read_text(), "the forged receipt to be refused")
            process.kill()
            process.wait()
        with device(sanitized, folder):
            again = aggregator.wait_for(Manifest)
            assert again == replace(manifest, unasked=False)
            aggregator.chunks.clear()
            aggregator.need(again, b"\x02")
            eventually(lambda: aggregator.listen() or aggregator.chunks, "the chunk that was asked for")
            aggregator.receipt(again)
            eventually(lambda: not (folder / "update").exists(), "the update to be done with")
            assert aggregator.chunks == [1]
            aggregator.offer("task-2")
            assert aggregator.wait_for(Decline).reason is DeclineReason.UNSUPPORTED
        assert aggregator.wait_for(State, lambda state: state.status is Status.OFFLINE)


def test_a_member_without_a_login_is_told_how_to_get_one(sanitized: Path, tmp_path: Path) -> None:
    """BF-095, BF-097."""
    folder = tmp_path / "device"
    with running(config_of(tmp_path, broker="auto", tls="auto")) as (service, http):
        join(sanitized, folder, service.endpoint.http, token_of(http), DEVICE)
        (membership,) = folder.glob("membership*")
        membership.write_text(re.sub(r"mqtt://[^@]*@", "mqtt://", membership.read_text()))
        with device(sanitized, folder):
            eventually(lambda: "join again with an empty token" in (folder / "log").read_text(), "the advice")
        join(sanitized, folder, service.endpoint.http, "", DEVICE)
        with device(sanitized, folder):
            eventually(lambda: http.get(f"/api/v1/devices/{DEVICE}").json()["status"] == "online", "the client")


@contextmanager
def python_device(folder: Path, http: httpx.Client, token: str) -> Iterator[WireDevice]:
    """A virtual device that trains everything, in a fleet with TLS."""
    device, trust = WireDevice("python", http, Topics("test")), Trust(folder)
    folder.mkdir()
    url, (secret, authority) = str(http.base_url).rstrip("/"), split_token(token)
    trust.pin(url, authority)
    with urllib3.PoolManager() as plain, trust.connections(plain) as own:
        member = edge_join(own, url, device=device.agent.name, key=device.agent.key, token=secret, trust=trust)
    device.agent.server_key = VerifyKey(bytes.fromhex(member.server_key))
    device.url, device.context = BrokerUrl.parse(member.broker), trust.broker("fleet")
    device.connect()
    try:
        yield device
    finally:
        device.close()


@needs_mosquitto
@pytest.mark.linux
def test_a_round_with_a_device_in_python(sanitized: Path, tmp_path: Path) -> None:
    """BF-086, BF-095 to BF-098: a real aggregator with TLS, and the client's normal and sanitized builds."""
    small = built(tmp_path / "build")
    sizes = subprocess.run(["size", small / "bitfleet-device"], capture_output=True, text=True, check=True).stdout
    code, *static = map(int, sizes.splitlines()[1].split()[:3])
    assert code < 300_000
    programs = {"small": small, "sanitized": sanitized}
    write_digits(tmp_path / "digits.npz")
    with running(config_of(tmp_path, job={"rounds": 2, "deadline_s": 600.0})) as (service, http):

        def status(name: str) -> str:
            return str(http.get(f"/api/v1/devices/{name}").json()["status"])

        def model_files() -> list[str]:
            exports = http.get("/api/v1/models").json()[0]["exports"]
            return [row["digest"] for row in exports if row["precision"] == "W8A8"]

        token = token_of(http, uses=3)
        for name, program in programs.items():
            join(program, tmp_path / name, service.endpoint.http, token, name)
        (tmp_path / "small" / "certificate.pem").unlink()  # a member may ask for another
        with (
            device(small, tmp_path / "small", LD_PRELOAD="libmemusage.so"),
            device(sanitized, tmp_path / "sanitized"),
        ):
            eventually(lambda: all(status(name) == "online" for name in programs), "the clients", within_s=60)
            with python_device(tmp_path / "python", http, token) as python:
                python.serve_until(lambda: python.models, "the first model")
                (model,) = eventually(model_files, "the model file", within_s=60)
                extractor = Extractor(http.get(f"/api/v1/blobs/{model}").content, NETWORK, Precision.parse("W8A8"))
                with np.load(tmp_path / "digits.npz") as digits:
                    features_NI, labels_N = extractor.features(digits["pictures"]), digits["labels"]
                for name in programs:
                    write_features(tmp_path / name, model, features_NI, labels_N)
                over = {"round": 2, "state": "announced"}
                python.serve_until(lambda: over.items() <= http.get("/api/v1/status").json().items(), "two rounds")
        eventually(lambda: all(status(name) == "offline" for name in programs), "their goodbyes", within_s=60)
        updates = http.get("/api/v1/updates").json()
    assert sorted((row["round"], row["device"], row["accepted"]) for row in updates) == [
        (1, "python", True),
        (2, "python", True),
        (2, "sanitized", True),
        (2, "small", True),
    ]
    used = re.search(r"heap peak: (\d+), stack peak: (\d+)", (tmp_path / "small" / "log").read_text())
    assert used
    assert sum(static) + sum(map(int, used.groups())) < 1_000_000

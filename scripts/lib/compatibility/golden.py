"""Writes tests/golden/v1: sealed messages and payloads that every later version must read.

Only missing files are written, so a changed layout shows as a failing test, never as a changed file.
"""

import json
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from bitfleet.protocol.classifier import feature_sums, held_out
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.codec.payload import Content, Header, Payload, decode, encode
from bitfleet.protocol.codec.recipe import DEFAULT_RECIPE
from bitfleet.protocol.model.architecture import Architecture, Role, Tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import resnet18
from bitfleet.protocol.wire.envelope import Stamp, seal
from bitfleet.protocol.wire.messages import (
    AgentOffer,
    Birth,
    Classes,
    Cost,
    Decline,
    DeclineReason,
    EnergySource,
    Log,
    LogRequest,
    Manifest,
    MaskRequest,
    Message,
    ModelOffer,
    Need,
    Offer,
    Outcome,
    Receipt,
    RoundState,
    ServerState,
    State,
    Status,
    Telemetry,
)
from bitfleet.protocol.wire.release import sign_release
from bitfleet.protocol.wire.signing import SigningKey

FOLDER = Path(__file__).parents[3] / "tests" / "golden" / "v1"
NETWORK = resnet18(width=0.0625, input_shape=(1, 8, 8), classes=3)
KEY = SigningKey(bytes(range(32)))
TOPIC = "bitfleet/v1/home/d/pi-07/golden"
SENDER = "pi-07"
STAMP = Stamp(3, 14)
TIME_MS = 1_700_000_000_000
DIGEST = bytes(range(32))
FIRST_RECIPES = (
    *("fp32", "half", "sign", "ef+sign", "stosign", *(f"uniform:{bits}" for bits in range(1, 9))),
    *("uniform:4+huffman", "uniform:4+rc", "eden:0.5", "eden:1", "eden:2", "eden:3", "eden:4", "eden:4+huffman"),
    *(
        "ef+eden:2+rc",
        "topk:0.1",
        "topk:0.1+fp32",
        "topk:0.1+uniform:4",
        "dgc+topk:0.1+rc",
        "ef+stc:0.05",
        "stc:0.05+rc",
    ),
    *("fedzip:z=0.2,k=3", "fedzip:z=0.2,k=5+huffman", "fedzip:z=0.2,k=3+rc"),
)
"""Recipes of the first files."""
LATER_RECIPES = {
    "step": ("step:0.3", "step:0.005+huffman", "ef+step:0.1+rc", "ef+step:10"),
    "global": ("global+topk:0.1", "ef+global+stc:0.05+rc"),
    "context": ("stc:0.05+context", "ef+global+topk:0.02+uniform:4+context"),
    "klt": ("klt:0.3", "ef+klt:1"),
}
"""Recipes that were added later, by the suffix of their facts file. Existing files never change."""
RECIPES = (*FIRST_RECIPES, *(recipe for recipes in LATER_RECIPES.values() for recipe in recipes))
"""At least one recipe for every layout."""
DRAWN = ("uniform", "stosign", "step")
"""Stages whose bytes depend on random numbers, except with error feedback."""
ROTATED = "eden"
"""The stage whose floating-point sums depend on the processor."""

MESSAGES: tuple[Message, ...] = (
    State(Status.ONLINE, 7),
    Birth(
        session=7,
        version="0.1.0",
        processor="Cortex-A76",
        cores=4,
        memory_bytes=8 << 30,
        trains=True,
        codecs=("fp32", "sign"),
        precisions=("W8A8", "W1A8"),
        meters=("modelled",),
        samples=250,
        budget_j_per_day=40.0,
        inferences_per_day=75_000,
        model_digest=b"",
        costs=(Cost("W8A8", 6.8, 0.4, EnergySource.MODELLED),),
        packet_bytes=65_536,
    ),
    Telemetry("training", "t1", 0.5, 10, 20, 3, 1.5, "round 4"),
    ServerState(online=True, fleet="home"),
    RoundState(4, "collecting", 3),
    Offer(
        task="t1",
        round=4,
        architecture=NETWORK.spec,
        precision="W4A8",
        recipe=DEFAULT_RECIPE,
        base=DIGEST,
        base_bytes=1000,
        shard="s0",
        nonce=bytes(16),
        deadline_s=60.0,
        epochs=2,
        batch=32,
        learning_rate=0.05,
        seed=11,
        calibrate_steps=True,
    ),
    Decline("t1", DeclineReason.THROTTLED, "82 °C, limit 80", 30.0),
    Manifest("t1", bytes(16), 4, DIGEST, DIGEST, 1000, 65_536, 250, 0.25, 0.9, 12.5, 800.0, EnergySource.MODELLED),
    Need("t1", b"\x05"),
    Receipt("t1", 4, DIGEST, Outcome.REFUSED, "late", "round 4 is merging"),
    ModelOffer(4, NETWORK.spec, "W4A8", DIGEST, 12_345, "W4A8 fits"),
    AgentOffer("0.2.0", "arm64-3.13", DIGEST, 45_000_000, sign_release(KEY, DIGEST), 1),
    Classes(("cat", "dog", "érable")),
    LogRequest("r1"),
    Log("r1", ("2026-12-20 07:24:11,032 INFO device pi-07: connected", "2026-12-20 07:24:12,118 ERROR 82 °C")),
    MaskRequest("s1", 4, DIGEST, 1200, "s0", bytes(16)),
)


def tensors(network: Architecture, *precisions: Precision) -> Tensors:
    """Values without a random generator, so that any language can make them: sin(i + 1) of the running index."""
    result = {}
    start = 0
    for spec in network.tensors(*precisions):
        values = np.sin(np.arange(start + 1, start + spec.size + 1)).astype(np.float32).reshape(spec.shape)
        result[spec.name] = np.abs(values) if spec.role is Role.VARIANCE else values
        start += spec.size
    return result


def digest(payload: Payload) -> str:
    """SHA-256 of all values in wire order, as little-endian float32."""
    values = (payload.tensors[spec.name].astype("<f4").tobytes() for spec in payload.header.specs)
    return sha256(b"".join(values)).hexdigest()


def payload_name(recipe: str) -> str:
    return f"payload-{recipe.replace(':', '-').replace(',', '-').replace('=', '')}.bin"


def sealed(message: Message) -> bytes:
    return seal(message, topic=TOPIC, sender=SENDER, stamp=STAMP, time_ms=TIME_MS, key=KEY)


def _payload(recipe: str) -> bytes:
    header = Header(NETWORK.spec, recipe, "W4A8", Content.DELTA, 40, seed=7)
    return encode(header, tensors(NETWORK, Precision.parse("W4A8")), np.random.default_rng(0))


def sums() -> FeatureSums:
    """Return the feature sums of 20 pictures in three classes."""
    number_N = np.arange(20)
    codes_NI = (37 * number_N[:, None] + 11 * np.arange(16) ** 2) % 256
    return FeatureSums.of(codes_NI.astype(np.uint8), number_N % 3, number_N % 5)


def classifiers() -> HeldOut:
    """Return a three-class classifier for each fold, with values that are exact in 16 bits."""
    values_N = np.arange(FOLDS * 3 * 17) % 23 / 8 - 1
    return HeldOut(np.array([0, 1, 2]), values_N.astype(np.float32).reshape(FOLDS, 3, 17))


def main() -> None:
    for message in MESSAGES:
        write_missing(FOLDER / f"message-{type(message).__name__.lower()}.bin", partial(sealed, message))
    for recipe in RECIPES:
        write_missing(FOLDER / payload_name(recipe), partial(_payload, recipe))
    for name, recipes in LATER_RECIPES.items():
        write_missing(FOLDER / f"facts-{name}.json", partial(_decoded, recipes))
    write_missing(FOLDER / "sums.bin", lambda: feature_sums.encode(sums(), DIGEST, DIGEST[::-1]))
    write_missing(FOLDER / "held-out.bin", lambda: held_out.encode(classifiers()))


def write_missing(path: Path, content: Callable[[], bytes]) -> None:
    """Write a file, unless it exists."""
    if path.exists():
        print(f"kept     {path.name}")
        return
    data = content()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    print(f"written  {path.name}  {len(data)} bytes")


def facts() -> dict[str, Any]:
    """Key, topic and sender of the messages, and SHA-256 of the values in the payloads."""
    found: dict[str, Any] = json.loads((FOLDER / "facts.json").read_text())
    for name in LATER_RECIPES:
        found["decoded"] |= json.loads((FOLDER / f"facts-{name}.json").read_text())["decoded"]
    return found


def is_drawn(recipe: str) -> bool:
    """Whether a recipe's bytes depend on a random number generator."""
    return any(stage in recipe for stage in DRAWN) and not recipe.startswith("ef+")


def _decoded(recipes: Sequence[str]) -> bytes:
    """JSON with the SHA-256 of the values in the stored files, by recipe."""
    found = {
        recipe: digest(decode((FOLDER / payload_name(recipe)).read_bytes()))
        for recipe in recipes
        if ROTATED not in recipe
    }
    return json.dumps({"decoded": found}, indent=1).encode() + b"\n"

"""Writes the missing files of the conformance kit, tests/conformance/v1, whose README explains them.

Existing files never change. Each kind of file that grows with the protocol is listed here under its newest name; when
its content changes, give it the next name. One-off files are written by hand.
`SHA256SUMS` lists all files, so that any change is detected, here and in every copy.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields, is_dataclass, replace
from enum import Enum
from functools import partial
from hashlib import sha256
from itertools import product
from pathlib import Path
from typing import Any, Final, TypeVar

import numpy as np

from bitfleet.protocol import networks
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.codec import payload
from bitfleet.protocol.codec.payload import Content, Header, decode, encode
from bitfleet.protocol.errors import Refusal
from bitfleet.protocol.model.architecture import Norm, network_table
from bitfleet.protocol.model.method import centres_of
from bitfleet.protocol.model.precision import Precision, parse_several
from bitfleet.protocol.networks import FAMILIES, cnn4
from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.wire import envelope
from bitfleet.protocol.wire.installations import Cause, Installed
from bitfleet.protocol.wire.messages import (
    GUARDED_BY_SESSION,
    NUMBERS,
    TYPES,
    Backend,
    Birth,
    EnergySource,
    Message,
    ModelOffer,
)
from bitfleet.protocol.wire.schema import Blob, Choice, Flag, Int, Kind, Real, Record, Sequence, Text, to_map
from bitfleet.protocol.wire.testing import Answers, CommonTest, FileTest
from compatibility import golden
from compatibility.golden import write_missing

Vector = dict[str, Any]
Files = Mapping[str, Callable[[], Vector | bytes]]
"""Functions that make the content of a file, by its name below tests/conformance/v1."""

NETWORK: Final = cnn4(width=0.125, input_shape=(1, 8, 8), classes=3)
"""1,699 parameters, which keeps a payload of every recipe small."""
CENTRES: Final = centres_of(NETWORK.spec).spec
HEADERS: Final[dict[str, Header]] = {
    "centres-sign": Header(CENTRES, "sign", "W4A8", Content.DELTA, 40),
    "centres-half": Header(CENTRES, "half", "W4A8", Content.DELTA, 0),
}

T = TypeVar("T")

USUAL: Final = ("fp32", "W8A8", "W4A8", "W4A4", "W1A1")
PRECISIONS: Final = ("fp32", "W8A8", "W6A8", "W4A8", "W4A4", "W2A4", "W2A8", "W1A8", "W1A1", "W16A8", "W8A32")
"""The precisions for `EXTRA`. Profiles differ between binary, few-bit and float weights, and by activations."""
EXTRA: Final = (
    "binary18:width=0.01,input=1x8x8,classes=2",
    "cnn4:width=0.125,input=1x8x8,classes=3",
    "cnn4:width=0.125,input=1x8x8,classes=3,norm=group,codes=nested",
    "fedzip-cnn:width=0.25,input=1x8x8,classes=3",
    "resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=3",
)
"""Networks of the kit's own payloads, and of tests/golden."""


FOLDER: Final = Path(__file__).parents[3] / "tests" / "conformance" / "v1"
SUMS: Final = "SHA256SUMS"


def data_of(name: str) -> bytes:
    header = HEADERS[name]
    return encode(header, golden.tensors(header.network, *parse_several(header.precision)), np.random.default_rng(0))


def values_of(name: str) -> bytes:
    """Every value of every tensor, in the order of the table."""
    decoded = decode(data_of(name))
    specs = decoded.header.network.tensors(*decoded.header.precisions)
    sent = (decoded.tensors[spec.name] for spec in specs if spec.name in decoded.tensors)
    return b"".join(values.astype("<f4").tobytes() for values in sent)


def payload_facts() -> Vector:
    """Describe the payload files."""
    vectors = [
        {"name": name}
        | {"file": f"{name}.bin", "values": f"{name}.values.bin"}
        | {"architecture": header.architecture, "recipe": header.recipe, "precision": header.precision}
        | {"content": int(header.content), "pictures": header.pictures, "seed": header.seed}
        for name, header in HEADERS.items()
    ]
    return {"requirement": "BF-102", "vectors": vectors}


def signed_messages(*some: Message) -> Vector:
    """Messages with their bodies and their signed bytes."""
    facts = {
        "requirement": "BF-010, BF-011",
        "private_key": golden.KEY.raw.hex(),
        "public_key": golden.KEY.public.raw.hex(),
        "topic": golden.TOPIC,
        "head": {"1": 1, "3": golden.SENDER, "4": golden.STAMP.boot, "5": golden.STAMP.sequence, "6": golden.TIME_MS},
    }
    return facts | {"vectors": [_vector(message) for message in some]}


def _vector(message: Message) -> Vector:
    facts = {"message": type(message).__name__, "type": NUMBERS[type(message)], "body": plain(to_map(message))}
    return facts | {"bytes": golden.sealed(message).hex()}


def _example(cls: type[T]) -> T:
    """The message of this kind in tests/golden."""
    return next(message for message in golden.MESSAGES if isinstance(message, cls))


def plain(value: Any) -> Any:
    """Convert a value for JSON: keys become strings, and bytes become {"hex": …}."""
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    if is_dataclass(value):
        return plain(to_map(value))
    if isinstance(value, dict):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return value.value if isinstance(value, Enum) else value


BACKENDS: Final = (
    Backend("W8A8", "cpu", 4, 12.5, 40.0, agreement=1.0),
    Backend("W8A8", "tensorrt", 4, 1.5, 9.0, EnergySource.MEASURED, 0.99, pinned=True),
    Backend("W8A8", "cuda", 4, problem="found no device"),
)
OF_BACKENDS: Final = (
    replace(_example(Birth), backends=BACKENDS, backend="tensorrt:4"),
    replace(_example(ModelOffer), backend="cpu:2"),
)
WITH_INSTALLATIONS: Final = replace(
    _example(Birth),
    installations=(
        Installed(7, 3600.5, Cause.NEW_VERSION, 12, "W4A4@96", bytes(range(32)), bytes(range(32))),
        Installed(8, 0.0, Cause.ADAPTED, 12, "W4A4@96", bytes(range(32)), bytes(range(1, 33))),
    ),
)
PINNED: Final = (replace(_example(Birth), is_pinned=True), replace(_example(ModelOffer), is_pinned=True))
WITH_TESTS: Final = replace(
    _example(Birth),
    test_source="0123456789abcdef",
    file_test=(FileTest(30, 25, 32, other_classes=1, copies=1, answers=(Answers(0, 0, 25), Answers(1, 0, 5))),),
    common_test=(CommonTest(30, 24, (0, 1)),),
)


def table(spec: str) -> Vector:
    """Return the table of one network. The kit's own networks get more precisions."""
    names = PRECISIONS if spec in EXTRA else USUAL
    return network_table(networks.parse(spec), map(Precision.parse, names))


def family(name: str) -> Vector:
    """A family of networks with every combination of options."""
    made = FAMILIES[name]
    if made().is_frozen:
        return {"requirement": "BF-060, BF-061, BF-068", "vectors": [network_table(made(), [Precision(8, 8)])]}
    specs = [
        made(width=0.25, stem=stem, input_shape=(3, 32, 32), norm=norm, nested=nested).spec
        for stem, norm, nested in product(made.stems or (None,), Norm, (False, True))
        if made.normalised or norm is Norm.BATCH
    ]
    specs += [made(input_shape=(1, 28, 28)).spec, *(spec for spec in EXTRA if spec.startswith(f"{name}:"))]
    return {"requirement": "BF-060, BF-061, BF-068", "vectors": [table(spec) for spec in specs]}


def centres() -> Vector:
    return {"requirement": "BF-300", "vectors": [table(CENTRES)]}


def messages() -> Vector:
    """Every message: its type number, and its fields with key, kind and bounds."""
    vectors = [
        {
            "message": cls.__name__,
            "type": number,
            "guarded by": "session" if cls in GUARDED_BY_SESSION else "stamp",
            "fields": _fields(cls),
        }
        for number, cls in TYPES.items()
    ]
    return {"requirement": "BF-015", "vectors": vectors}


def _fields(cls: type[Any]) -> list[Vector]:
    return [
        {"key": item.metadata["key"], "name": item.name}
        | _kind(item.metadata["kind"])
        | ({} if item.default is MISSING else {"default": plain(item.default)})
        for item in fields(cls)
    ]


def _kind(kind: Kind) -> Vector:  # noqa: PLR0911 (a row for each kind)
    match kind:
        case Text(limit):
            return {"kind": "text", "most characters": limit}
        case Blob(limit):
            return {"kind": "bytes", "most bytes": limit}
        case Int(low, high):
            return {"kind": "integer", "from": low, "to": high}
        case Real(low, high):
            return {"kind": "number", "from": low, "to": high}
        case Flag():
            return {"kind": "boolean"}
        case Choice(options):
            return {"kind": "one of", "values": [option.value for option in options]}
        case Sequence(inner, limit):
            return {"kind": "list", "most items": limit, "of": _kind(inner)}
        case Record(cls):
            return {"kind": "map", "fields": _fields(cls)}
    raise AssertionError(f"no name for {kind}")


def headers() -> Vector:
    """Describe the headers of messages, payloads and sums."""
    body = {"key": 7, "name": "body", "kind": "map"}
    return {
        "requirement": "BF-010, BF-040, BF-129, BF-136",
        "vectors": [
            {"header": "envelope", "fields": [*_fields(envelope.Head), body]},
            {"header": "payload", "fields": _fields(payload.Header)},
            {"header": "sums", "fields": _fields(feature_sums.SumsHeader)},
            {"header": "masked sums", "fields": _fields(masked_payloads.MaskedSumsHeader)},
        ],
    }


def refusals() -> Vector:
    return {"vectors": [{"refusal": code.value} for code in Refusal]}


GROWN: Final = {"binary18": "binary18-2", "fedzip-cnn": "fedzip-cnn-2"}
"""The newest file names of families that have gained options or networks."""


FILES: Final[Files] = {
    "3-payloads/payloads-7.json": payload_facts,
    **{f"3-payloads/{name}.bin": partial(data_of, name) for name in HEADERS},
    **{f"3-payloads/{name}.values.bin": partial(values_of, name) for name in HEADERS},
    "4-messages/messages-23.json": partial(signed_messages, *OF_BACKENDS, WITH_INSTALLATIONS, *PINNED, WITH_TESTS),
    "tables/messages-33.json": messages,
    "tables/headers-9.json": headers,
    "tables/refusals-2.json": refusals,
    "tables/networks/centres.json": centres,
    **{f"tables/networks/{GROWN.get(name, name)}.json": partial(family, name) for name in FAMILIES},
}


def main() -> None:
    """Write the missing files, then the checksums of all files."""
    for name in FILES:
        write_missing(FOLDER / name, partial(made, name))
    (FOLDER / SUMS).write_text(sums())


def made(name: str) -> bytes:
    """The content of a file: bytes, or JSON with one vector per line."""
    content = FILES[name]()
    if isinstance(content, bytes):
        return content
    lines = ",\n".join(f"  {json.dumps(vector, ensure_ascii=False)}" for vector in content["vectors"])
    head = "".join(f" {json.dumps(name)}: {json.dumps(content[name])},\n" for name in content if name != "vectors")
    return f'{{\n{head} "vectors": [\n{lines}\n ]\n}}\n'.encode()


def sums() -> str:
    """The content of SHA256SUMS: existing sums stay, new files are added."""
    path = FOLDER / SUMS
    known = {line[66:]: line[:64] for line in path.read_text().splitlines()} if path.exists() else {}
    files = sorted(file.relative_to(FOLDER).as_posix() for file in FOLDER.rglob("*") if file.is_file())
    digests = {file: known.get(file) or sha256((FOLDER / file).read_bytes()).hexdigest() for file in files}
    return "".join(f"{digest}  {file}\n" for file, digest in digests.items() if file != SUMS)

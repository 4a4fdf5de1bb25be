"""Reads the files of the kit, as a decoder in another language would."""

import json
from collections.abc import Callable, Iterable
from functools import cache, wraps
from inspect import Signature
from pathlib import Path
from typing import Any

import numpy as np

from bitfleet.protocol.model.precision import Float32, UInt8

FOLDER = Path(__file__).parent / "v1"

Vector = dict[str, Any]


@cache
def facts(name: str) -> Vector:
    """One file: what its vectors have in common, and the vectors."""
    return json.loads((FOLDER / name).read_text())


def vectors(name: str) -> list[Vector]:
    """Return the vectors of a file, which must not be empty."""
    found = facts(name)["vectors"]
    assert found, name
    return found


def vectors_of_all(name: str) -> list[Vector]:
    """Return the vectors of a file and its successors, such as `payloads.json` and `payloads-2.json`."""
    folder, stem = name.split("/")
    files = sorted((FOLDER / folder).glob(f"{stem}*.json"), key=lambda file: (len(file.name), file.name))
    return [vector for file in files for vector in vectors(f"{folder}/{file.name}")]


def named(names: list[str]) -> list[tuple[str, Vector]]:
    """The vectors of several files, each with the name of its file."""
    return [(name, vector) for name in names for vector in vectors(name)]


def label(value: object) -> str | None:
    """The name of a vector in test ids."""
    if not isinstance(value, dict):
        return str(value).rsplit("/", 1)[-1].removesuffix(".json")
    keys = ("recipe", "codec", "coder", "name", "message", "number", "count", "seed")
    return ", ".join(str(value[key]) for key in keys if key in value)[:80]


def every(found: Iterable[Any]) -> Callable[[Callable[..., None]], Callable[[], None]]:
    """Run all of these cases in a single test, and name the one that fails.

    There are thousands, and most take less time than pytest's overhead for a separate test.
    """
    several = [each if isinstance(each, tuple) else (each,) for each in found]

    def decorated(test: Callable[..., None]) -> Callable[[], None]:
        @wraps(test)
        def test_all() -> None:
            for values in several:
                try:
                    test(*values)
                except BaseException as error:
                    error.add_note(f"of {', '.join(filter(None, map(label, values)))}")
                    raise

        test_all.__signature__ = Signature()  # otherwise pytest looks for fixtures
        return test_all

    return decorated


def codes_of(vector: Vector) -> UInt8:
    """Read codes that are listed individually or as runs."""
    if "codes" in vector:
        return np.frombuffer(bytes.fromhex(vector["codes"]), dtype=np.uint8)
    return np.repeat(*np.array(vector["runs"], dtype=np.int64).T).astype(np.uint8)


def floats_of(text: str) -> Float32:
    """Little-endian float32 in hexadecimal."""
    return np.frombuffer(bytes.fromhex(text), dtype="<f4")


def number_of(text: str) -> int:
    """A seed, or a word of a stream."""
    return int(text, 16)


def payload_bytes(vector: Vector) -> bytes:
    """A payload, from its own file or from the vector."""
    if "bytes" in vector:
        return bytes.fromhex(vector["bytes"])
    return (FOLDER / "3-payloads" / vector["file"]).read_bytes()


def payload_values(vector: Vector) -> Float32:
    """The payload's decoded values, in table order."""
    name = f"{vector['same as']}.values.bin" if "same as" in vector else vector["values"]
    return np.frombuffer((FOLDER / "3-payloads" / name).read_bytes(), dtype="<f4")


def patch_of(vector: Vector) -> tuple[bytes, ...]:
    """A weight patch's source, the patch, and its result."""
    return tuple(bytes.fromhex(vector[key]) for key in ("source", "bytes", "result"))


def tables() -> dict[str, Vector]:
    """Every network of the kit by its spec."""
    files = sorted((FOLDER / "tables" / "networks").glob("*.json"))
    return {table["architecture"]: table for file in files for table in json.loads(file.read_text())["vectors"]}


def close(found_N: Float32, wanted_N: Float32, vector: Vector) -> bool:
    """Whether values are equal, or within the vector's tolerance if a rotation was involved (BF-059)."""
    if "bound" in vector:
        return bool((np.abs(found_N - wanted_N.astype(np.float64)) <= vector["bound"]).all())
    return np.array_equal(found_N, wanted_N)

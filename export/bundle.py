"""Bundles: a checked model in a signed folder.

A bundle contains `model.onnx`, `manifest.json` (the model's SHA-256, length and metadata) and `manifest.sig`. The
signature authenticates the manifest, and the manifest's digest authenticates the model. `README.md` is not signed,
because `export.card` can regenerate it from the model.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from bitfleet.common.files.outputs import Notify, ignore_note, make_output_folder, write_outputs
from bitfleet.export.card import card
from bitfleet.export.check import Export
from bitfleet.export.describe import CLASS_NAMES
from bitfleet.export.errors import BundleError
from bitfleet.protocol.errors import RemoteProtocolError

MODEL_FILE: Final = "model.onnx"
MANIFEST_FILE: Final = "manifest.json"
SIGNATURE_FILE: Final = "manifest.sig"
CARD_FILE: Final = "README.md"
MANIFEST_FORMAT: Final = 1
MAX_MANIFEST_BYTES: Final = 64 * 1024
"""A manifest is below 20 kB; a longer file is not a manifest."""

Sign = Callable[[bytes], bytes]
"""Returns the signature of its argument."""
Verify = Callable[[bytes, bytes], None]
"""Checks (signature, data) and raises `protocol.errors.Forged`, like `VerifyKey.verify`."""


@dataclass(frozen=True, slots=True)
class Bundle:
    """A bundle read back: the model's bytes and its manifest, both verified."""

    model: bytes = field(repr=False)
    manifest: Mapping[str, Any]


def write_bundle(folder: Path, export: Export, sign: Sign, notify: Notify = ignore_note) -> None:
    """Write model, card, manifest and signature; `folder` is created if needed.

    All files are synced before the first is renamed. If the power fails between two renames, `read_bundle` detects the
    mismatch between model and manifest.

    Raises:
        OSError: the folder cannot be written. Existing files are unchanged.
    """
    manifest = json.dumps(_manifest(export), indent=1, sort_keys=True).encode() + b"\n"
    files = {
        folder / MODEL_FILE: export.model,
        folder / MANIFEST_FILE: manifest,
        folder / SIGNATURE_FILE: sign(manifest),
        folder / CARD_FILE: card(export.model).encode(),
    }
    make_output_folder(folder)
    write_outputs(files, notify=notify)


def _manifest(export: Export) -> dict[str, Any]:
    """Build the manifest. Class names stay in the model only, because they could exceed `MAX_MANIFEST_BYTES`."""
    return {
        "format": MANIFEST_FORMAT,
        "model": {"file": MODEL_FILE, "bytes": len(export.model), "sha256": export.digest},
        "metadata": {key: value for key, value in export.metadata.items() if key != CLASS_NAMES},
    }


def read_bundle(folder: Path, verify: Verify) -> Bundle:
    """Read a bundle and verify signature, then length and digest.

    Raises:
        BundleError: a file is missing, damaged or not signed by the expected key.
    """
    manifest = _read(folder / MANIFEST_FILE, MAX_MANIFEST_BYTES)
    try:
        verify(_read(folder / SIGNATURE_FILE, MAX_MANIFEST_BYTES), manifest)
    except RemoteProtocolError as error:
        raise BundleError(f"{folder / MANIFEST_FILE}: {error}") from error
    try:
        content = json.loads(manifest)
        expected_bytes = int(content["model"]["bytes"])
        digest = str(content["model"]["sha256"])
        format_number = content["format"]
    except (ValueError, KeyError, TypeError) as error:
        raise BundleError(f"{folder / MANIFEST_FILE}: not a manifest ({error!r})") from error
    if format_number != MANIFEST_FORMAT:
        raise BundleError(f"{folder / MANIFEST_FILE}: format {format_number}, this side reads {MANIFEST_FORMAT}")
    model = _read(folder / MODEL_FILE, expected_bytes)
    found = hashlib.sha256(model).hexdigest()
    if len(model) != expected_bytes or found != digest:
        raise BundleError(
            f"{folder / MODEL_FILE}: {len(model)} bytes of SHA-256 {found[:12]}…,"
            f" the manifest says {expected_bytes} bytes of {digest[:12]}…"
        )
    return Bundle(model, content)


def _read(path: Path, limit: int) -> bytes:
    """Read at most `limit` + 1 bytes, enough to detect an oversized file without loading it."""
    try:
        with path.open("rb") as file:
            return file.read(limit + 1)
    except OSError as error:
        raise BundleError(f"{path}: {error.strerror}") from error

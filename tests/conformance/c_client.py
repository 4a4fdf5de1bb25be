"""Builds, joins and runs the small C client (tests/conformance/client)."""

import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from bitfleet.protocol.model.precision import Float32

CLIENT = Path(__file__).parent / "client"
NO_LEAKS = {"ASAN_OPTIONS": "detect_leaks=0"}
"""Containers may forbid the system calls that leak detection needs."""


def built(folder: Path, *arguments: str) -> Path:
    subprocess.run(
        ["make", "--silent", "-C", CLIENT, f"BUILD={folder}", f"{folder}/bitfleet-device", *arguments], check=True
    )
    return folder


@contextmanager
def device(program: Path, folder: Path, **environment: str) -> Iterator[subprocess.Popen[str]]:
    """Run a client that has already joined, for the duration of the block."""
    command = [program / "bitfleet-device", "run", folder, "60"]
    with (folder / "log").open("a") as log:
        process = subprocess.Popen(command, env=os.environ | NO_LEAKS | environment, stderr=log, text=True)
    try:
        yield process
    finally:
        process.terminate()
        code = process.wait(60)
    assert code in {0, -signal.SIGKILL}, (folder / "log").read_text()


def join(program: Path, folder: Path, url: str, token: str, name: str) -> None:
    subprocess.run([program / "bitfleet-device", "join", folder, url, token, name], check=True)
    (folder / "features").mkdir(exist_ok=True)


def write_features(folder: Path, digest: str, features_NI: Float32, labels_N: Sequence[int]) -> None:
    """Write the classifier's inputs for the device's pictures, for the model with this digest."""
    draft = folder / "draft"
    draft.write_bytes(np.column_stack([labels_N, features_NI]).astype("<f4").tobytes())
    draft.rename(folder / "features" / digest)

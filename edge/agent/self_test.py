"""`python -m edge.updating.self_test MODELS` checks that this agent works on the board. The previous agent runs it.

It runs in a separate process, because a library built for another CPU kills the process that loads it. Later versions
must keep this interface: that name in a slot, and exit code 0 or the reason on the last line of standard error.
"""

import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.inference.session import ModelRefused, session_of
from bitfleet.protocol.codec.payload import Content, Header, decode, encode
from bitfleet.protocol.codec.recipe import DEFAULT_RECIPE
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import resnet18

PICTURES: Final = 8


def main() -> None:
    codec_round_trip()
    one_batch(Path(sys.argv[1]))


def codec_round_trip() -> None:
    """Encode and decode an update of a small network."""
    network = resnet18(width=0.0625, input_shape=(1, 8, 8), classes=3)
    precision = Precision.parse("W4A8")
    header = Header(network.spec, DEFAULT_RECIPE, str(precision), Content.DELTA, 1)
    found = decode(encode(header, initial_tensors(network, precision, 0), np.random.default_rng(0)))
    if found.header != header:
        sys.exit(f"codec: {found.header} came back for {header}")


def one_batch(models: Path) -> None:
    """Infer with the device's model, if it has one yet; ONNX Runtime is loaded in any case."""
    with suppress(ModelRefused):
        session_of(b"")
    runtime, notes = Runtime.restore(models)
    if notes:
        sys.exit(f"the device's model: {notes[0]}")
    if runtime.current is not None:
        runtime.infer(np.zeros((PICTURES, *runtime.current.network.input_shape), dtype=np.uint8))

"""Test a model of `learn` on features from the user's cache. Only new pictures go through its backbone."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import numpy as np

from bitfleet.evaluation import Evaluation
from bitfleet.local._work_cache import LEARNED, features_key, start_features
from bitfleet.model import Model, OnProgress, evaluate
from bitfleet.selection import Splits
from export._read_back import facts_in
from protocol.model.precision import UInt8
from protocol.targets.exact_file import Array, ExactFile

DIGEST_BYTES: Final = 32


def evaluate_cached(onnx: bytes, splits: Splits, progress: OnProgress, start: Path | None) -> Evaluation:
    """Like `evaluate`, with the same result. `start` is that of the fleet which has made the file."""
    model = Model(onnx)
    facts = facts_in(onnx)
    pictures = f"test {splits.test.source}"
    key = features_key(facts, pictures)
    serving = model._serving  # noqa: SLF001
    stored = LEARNED.get(key) or start_features(start, facts, pictures) or b""
    runner = _Runner(serving.session.native, ExactFile(onnx), stored)
    model._serving = replace(serving, session=replace(serving.session, native=runner))  # noqa: SLF001
    evaluation = evaluate(model, splits, progress)
    LEARNED.put(key, b"".join(digest + features for digest, features in runner.used.items()))
    return evaluation


class _Runner:
    """Stands in for ONNX Runtime's session, for one picture at a time. `stored` has digests, each with its features."""

    def __init__(self, session: Any, file: ExactFile, stored: bytes) -> None:
        self._session = session
        layer = file.network.layers[-1]
        self._zero = file.coding(layer.inputs[0]).zero
        self._weight_IK = file.constant(f"{layer.name}.weight").astype(np.int32)
        self._bias_K = file.constant(f"{layer.name}.bias")
        self._scale_K = file.constant(f"{layer.name}.logit_scale")
        size = DIGEST_BYTES + len(self._weight_IK)
        records = (stored[at : at + size] for at in range(0, len(stored), size))
        self._known = {record[:DIGEST_BYTES]: record[DIGEST_BYTES:] for record in records}
        self.used = dict[bytes, bytes]()

    def get_outputs(self) -> Any:
        return self._session.get_outputs()

    def run(self, names: Sequence[str], inputs: Mapping[str, UInt8]) -> Sequence[Array]:
        """`names` are the logits, and the features if the model has a test for `unknown`."""
        (picture_1CHW,) = inputs.values()
        digest = sha256(picture_1CHW.tobytes()).digest()
        if len(names) > 1 and digest in self._known:
            features_1I = np.frombuffer(self._known[digest], np.uint8)[None]
            sums_1K = (features_1I.astype(np.int32) - self._zero) @ self._weight_IK + self._bias_K
            outputs = [sums_1K.astype(np.float32) * self._scale_K, features_1I]
        else:
            outputs = self._session.run(names, inputs)
        if len(names) > 1:
            self.used[digest] = outputs[-1].tobytes()
        return outputs

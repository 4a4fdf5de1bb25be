"""FedZip's three encodings of one real update, in bytes that can be decoded."""

from typing import Final

import numpy as np

from bitfleet.edge.training.task import TrainingResult, read_result
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.codec.sparse import Clusters
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.reader import Reader
from bitfleet.protocol.wire.tasks import is_tuning
from bitfleet.simulation.local.lone_device import LoneDevice

COUNT_BYTES: Final = 4


class Addresses:
    """The paper's table of positions: a count, then each rare code with its position, in the fewest fixed bits."""

    def encode(self, codes_N: UInt8, symbols: int) -> bytes:
        positions_K = np.flatnonzero(codes_N)
        entries_K = positions_K * (symbols - 1) + codes_N[positions_K] - 1
        bits_KB = entries_K[:, None] >> np.arange(_width(len(codes_N), symbols)) & 1
        return len(positions_K).to_bytes(COUNT_BYTES) + np.packbits(bits_KB).tobytes()

    def decode(self, reader: Reader, count: int, symbols: int) -> UInt8:
        kept = int.from_bytes(reader.take(COUNT_BYTES, "count"))
        width = _width(count, symbols)
        packed = np.frombuffer(reader.take((kept * width + 7) // 8, "addresses"), np.uint8)
        entries_K = np.unpackbits(packed, count=kept * width).reshape(kept, width) @ (1 << np.arange(width))
        codes_N = np.zeros(count, np.uint8)
        codes_N[entries_K // (symbols - 1)] = entries_K % (symbols - 1) + 1
        return codes_N


def _width(count: int, symbols: int) -> int:
    return (count * (symbols - 1) - 1).bit_length()


class KeepingDevice(LoneDevice):
    """A device that keeps its first update as it was before compression."""

    first_update: TrainingResult | None = None

    def work(self, offer: Offer, threads: int = 0) -> int:
        sent_bytes = super().work(offer, threads)
        if self.first_update is None and is_tuning(offer):
            self.first_update = read_result(self._site.folder / "result.msgpack")
        return sent_bytes


def sizes(update: TrainingResult, recipe: str) -> dict[str, int]:
    """Return the bytes of a whole payload in each encoding and at fp32, and those of all but its weights."""
    rng = np.random.default_rng(0)
    report = update.report
    parsed = Recipe.parse(recipe)

    def header(name: str) -> Header:
        return Header(report.architecture, name, report.precision, Content.DELTA, report.samples)

    def of_weights(coder: Addresses | None) -> int:
        codec = Clusters(parsed.share, parsed.clusters, coder)
        return sum(
            len(codec.encode(update.tensors[spec.name].ravel(), rng, 0)) for spec in header(recipe).layout.weights
        )

    recipes = {"fp32": "fp32", "huffman": f"{recipe}+huffman", "differences": recipe}
    found = {name: len(encode(header(each), update.tensors, rng)) for name, each in recipes.items()}
    others = found["differences"] - of_weights(None)
    return found | {"addresses": others + of_weights(Addresses()), "others": others}

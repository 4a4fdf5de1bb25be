"""Serialized partial sums survive a round trip, are rejected if broken, and are not copied needlessly."""

from dataclasses import replace

import msgpack
import numpy as np
import pytest
from support.fleets.fleet import delta_tensors
from support.inputs.strategies import SMALL

from bitfleet.aggregator.merge import MergeError, PartialSum
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.partial_sum import VoteSum
from bitfleet.aggregator.merge.serialization import (
    PARTIAL_SUM,
    Counted,
    Run,
    SumHeader,
    from_bytes,
    to_bytes,
    votes_from_bytes,
    votes_to_bytes,
)
from bitfleet.protocol.codec.layout import layout_of_head, layout_of_shared
from bitfleet.protocol.codec.payload import Content, Header, encode, read
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.precision import parse_several
from bitfleet.protocol.wire.schema import from_map, to_map

BASE = GlobalModel.fresh(SMALL.spec, seed=3)
LAYOUT = layout_of_shared(SMALL.spec)
VALUES = sum(spec.size for spec in LAYOUT.specs)


def update(recipe="fp32", precision="W8A8", content=Content.DELTA, seed=0):
    header = Header(SMALL.spec, recipe, precision, content, pictures=0 if content is Content.HEAD else 9, seed=0)
    tensors = delta_tensors(*parse_several(precision), seed=seed)
    return read(encode(header, tensors, np.random.default_rng(0)))


def summed(*updates, vote=False):
    total = PartialSum(SMALL.spec, vote=vote)
    for number, payload in enumerate(updates, start=1):
        total.add(payload, number)
    return total


def everything():
    """A sum with every possible part: single tensors, runs, a rotation, two profiles and classifiers."""
    same = [update("stosign")] * 3
    return summed(update(), update("eden:1"), update("sign", "W8A8+W1A8"), *same, update("half", content=Content.HEAD))


def test_everything_survives_a_round_trip():
    total = everything()
    data = to_bytes(total)
    assert to_bytes(from_bytes(data)) == data
    assert from_bytes(data).finish(BASE).to_bytes() == total.finish(BASE).to_bytes()
    assert to_bytes(from_bytes(to_bytes(PartialSum(SMALL.spec)))) == to_bytes(PartialSum(SMALL.spec))


def test_counts_that_an_earlier_release_wrote_are_read():
    same, other = PartialSum(SMALL.spec), update("sign")
    for _ in range(40):
        same.add(other, 10)
    counted = Counted(tuple(10 * round(float(scale) * 2**32) for scale in other.run.scales_B), vectors=40)
    bits = other.run.packed
    planes = b"".join((bits * (40 >> level & 1)).tobytes() + bytes(-bits.size % 8) for level in range(6))
    without_run = to_bytes(same)[: -64 * bits.size]
    data = with_header(without_run + planes, whole(runs=(Run(-1, dense=False, counters=(counted,)),)))
    assert len(data) < 2 * VALUES  # six bits a weight, and side tensors
    again = from_bytes(data)
    for total in (same, again):
        total.add(other, 10)
    assert again.finish(BASE).to_bytes() == same.finish(BASE).to_bytes()


def test_a_sum_that_was_read_is_copied_only_when_it_changes():
    data = to_bytes(everything())
    kept, one, other = bytes(bytearray(data)), from_bytes(data), from_bytes(data)
    name = "stem.conv.weight"
    assert np.shares_memory(one.weights.apart[name].settled(), np.frombuffer(data, np.uint8))
    one.merge(other)
    one.add(update(), 3)
    assert not np.shares_memory(one.weights.apart[name].settled(), np.frombuffer(data, np.uint8))
    assert np.shares_memory(other.weights.apart[name].settled(), np.frombuffer(data, np.uint8))
    assert data == kept


def test_bytes_need_no_alignment():
    data = to_bytes(everything())
    assert to_bytes(from_bytes(memoryview(b"x" + data)[1:])) == data


def test_broken_bytes_are_rejected_or_harmless():
    """Change or truncate every header byte and some others. The result is one of our errors, or a usable sum."""
    classifier = update("half", content=Content.HEAD)
    data, rng = to_bytes(summed(update("sign"), update("stosign", "W4A8"), classifier)), np.random.default_rng(5)
    refused = 0
    places = [*range(0, 400, 3), *rng.integers(0, len(data), 40).tolist()]
    for place in places:
        changed = bytearray(data)
        changed[place] ^= int(rng.integers(1, 256))
        for broken in (bytes(changed), data[:place]):
            try:
                total = from_bytes(broken)
            except RemoteProtocolError:
                refused += 1
                continue
            total.finish(BASE)
            try:
                total.merge(total)
            except MergeError:
                continue
    assert refused > 1.2 * len(places)


def with_header(data, change):
    """Return the same arrays with a header modified by `change`."""
    length = int.from_bytes(data[8:16], "little")
    header = change(from_map(SumHeader, msgpack.unpackb(data[16 : 16 + length], strict_map_key=False)))
    packed = msgpack.packb(to_map(header))
    rest = data[16 + length + -length % 8 :]
    return PARTIAL_SUM + b"\1\0\0\0" + len(packed).to_bytes(8, "little") + packed + bytes(-len(packed) % 8) + rest


def whole(**changes):
    return lambda header: replace(header, whole=replace(header.whole, **changes))


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        (whole(side_bound=0), "shared side tensors: a sum of"),
        (whole(bounds=(0,) * 21), r"stem\.conv\.weight: a sum of"),
        (whole(bounds=(1,)), "bounds of 1 weight tensors: expected"),
        (whole(apart=(0, 0)), "weights: expected each once"),
        (whole(apart=(999,)), "weight tensor 999"),
        (whole(samples=0), "weights in a sum without samples"),
        (lambda header: replace(header, architecture="cnn5:width=1"), "cnn5"),
        (lambda header: replace(header, architecture=SMALL.spec.replace("=3", "=999999")), "expected"),
        (lambda header: replace(header, heads=(replace(header.heads[0], samples=0),)), "a sum of classifiers"),
    ],
)
def test_a_header_that_does_not_fit_is_rejected(change, complaint):
    data = to_bytes(everything())
    assert with_header(data, lambda header: header) == data
    with pytest.raises(RemoteProtocolError, match=complaint):
        from_bytes(with_header(data, change))


def test_other_bytes_are_reported():
    data = to_bytes(everything())
    for other, complaint in (
        (b"BFGM" + data[4:], "magic 4246474d: expected 42465053"),
        (data[:4] + b"\2" + data[5:], "sum of version 2: this side reads 1"),
        (data + bytes(8), "8 bytes left over"),
    ):
        with pytest.raises(RemoteProtocolError, match=complaint):
            from_bytes(other)


@pytest.mark.parametrize("devices", [0, 5, 300])
def test_counts_of_votes_come_back_and_add_up(devices):
    bits_DN = np.random.default_rng(1).integers(0, 2, size=(devices + 2, VALUES), dtype=np.uint8)
    all_together, part, rest = VoteSum(LAYOUT), VoteSum(LAYOUT), VoteSum(LAYOUT)
    for number, bits_N in enumerate(bits_DN):
        for total in (all_together, part if number < devices else rest):
            total.add(np.packbits(bits_N, bitorder="little"))
    rest.merge(votes_from_bytes(votes_to_bytes(part), LAYOUT))
    assert rest.devices == devices + 2
    assert (rest.ones() == all_together.ones()).all()


def test_wrong_votes_are_rejected():
    total = VoteSum(LAYOUT)
    total.add_counts(np.full(VALUES, 2), 3)
    data = votes_to_bytes(total)
    with pytest.raises(RemoteProtocolError, match="votes for other tensors"):
        votes_from_bytes(data, layout_of_head(SMALL.spec))
    with pytest.raises(RemoteProtocolError, match="7 votes of 3 devices"):
        votes_from_bytes(data.replace(b"\2" * 8, b"\7" * 8, 1), LAYOUT)
    for length in range(0, len(data), 501):
        with pytest.raises(RemoteProtocolError):
            votes_from_bytes(data[:length], LAYOUT)

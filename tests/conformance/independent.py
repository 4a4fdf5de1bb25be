"""A second decoder of the wire format, written from protocol/SPEC.md and the kit's tables alone.

It uses only Python's standard library, which proves that the specification is sufficient. It also shows in the simplest
possible code what a decoder in another language must do. BF numbers refer to requirements in SPEC.md. It is slow and
keeps everything in lists; see `protocol/codec` for a fast decoder.
"""

import re
import struct
import unicodedata
import zlib
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import sha256
from itertools import accumulate, product
from math import ceil, isfinite, prod, sqrt
from typing import Any, TypeVar

T = TypeVar("T")
Row = tuple[str, list[int], str]
Table = dict[str, Any]
Tensors = dict[str, list[float]]
Words = dict[tuple[int, int], int]

WORD = 2**64 - 1
CODES = {"incomplete", "malformed", "unsupported", "not-finite", "wrong-base", "wrong-digest"}


class Refused(Exception):
    """The bytes violate a requirement. `code` is the error code from section 1."""

    def __init__(self, code: str, why: str) -> None:
        assert code in CODES
        super().__init__(f"{code}: {why}")
        self.code = code


class Bytes:
    """The unread part of a byte string."""

    def __init__(self, data: bytes) -> None:
        self.data, self.at = data, 0

    def take(self, count: int) -> bytes:
        if self.at + count > len(self.data):
            raise Refused("incomplete", f"{count} bytes wanted, {len(self.data) - self.at} left")
        self.at += count
        return self.data[self.at - count : self.at]

    def floats(self, count: int) -> list[float]:
        values = struct.unpack(f"<{count}f", self.take(4 * count))
        return [finite(value) for value in values]

    def end(self) -> None:
        if self.at < len(self.data):
            raise Refused("malformed", f"{len(self.data) - self.at} bytes too many")


def finite(value: float) -> float:
    """The float32 nearest to a value (BF-043)."""
    try:
        rounded = struct.unpack("<f", struct.pack("<f", value))[0]
    except OverflowError:
        rounded = float("inf")
    if not isfinite(rounded):
        raise Refused("not-finite", f"{value}")
    return rounded


Coder = Callable[[Bytes, int, int], list[int]]
Codec = Callable[[Bytes, int, int], list[float]]
Group = Callable[[Bytes, list[int]], list[list[float]]]

# --- msgpack, as far as a header needs it ---


def msgpack(source: Bytes) -> Any:
    """One value: nil, a boolean, a number, text, bytes, a list or a map."""
    kind = source.take(1)[0]
    if kind < 0x80 or kind >= 0xE0:
        return kind if kind < 0x80 else kind - 256
    if kind < 0x90:
        return msgpack_map(source, kind & 15)
    if kind < 0xA0:
        return [msgpack(source) for _ in range(kind & 15)]
    if kind < 0xC0:
        return msgpack_text(source, kind & 31)
    fixed = {0xC0: None, 0xC2: False, 0xC3: True}
    if kind in fixed:
        return fixed[kind]
    numbers = {0xCA: ">f", 0xCB: ">d", 0xCC: ">B", 0xCD: ">H", 0xCE: ">I", 0xCF: ">Q"}
    numbers |= {0xD0: ">b", 0xD1: ">h", 0xD2: ">i", 0xD3: ">q"}
    if kind in numbers:
        return big_endian(source, numbers[kind])
    lengths = {0xC4: ">B", 0xC5: ">H", 0xC6: ">I", 0xD9: ">B", 0xDA: ">H", 0xDB: ">I", 0xDC: ">H", 0xDD: ">I"}
    lengths |= {0xDE: ">H", 0xDF: ">I"}
    if kind not in lengths:
        raise Refused("malformed", f"msgpack byte {kind:02x}")
    length = big_endian(source, lengths[kind])
    if kind <= 0xC6:
        return source.take(length)
    if kind <= 0xDB:
        return msgpack_text(source, length)
    return msgpack_map(source, length) if kind >= 0xDE else [msgpack(source) for _ in range(length)]


def big_endian(source: Bytes, layout: str) -> Any:
    return struct.unpack(layout, source.take(struct.calcsize(layout)))[0]


def msgpack_text(source: Bytes, length: int) -> str:
    try:
        return source.take(length).decode()
    except UnicodeDecodeError as error:
        raise Refused("malformed", str(error)) from error


def msgpack_map(source: Bytes, length: int) -> dict[Any, Any]:
    result = {}
    for _ in range(length):
        key = msgpack(source)
        if not isinstance(key, int | str | bytes):
            raise Refused("malformed", f"a map with key {key!r}")
        result[key] = msgpack(source)
    return result


# --- coders: codes below K ---


def varint(source: Bytes, limit: int) -> int:
    """BF-073."""
    number = shift = 0
    while True:
        byte = source.take(1)[0]
        number |= (byte & 127) << shift
        if number > limit or shift > 63:
            raise Refused("malformed", f"number {number} above {limit}")
        if byte < 128:
            break
        shift += 7
    if byte == 0 and shift:
        raise Refused("malformed", f"number {number} longer than needed")
    return number


def bits_of(data: bytes) -> list[int]:
    """Split a stream into bits, least significant first."""
    return [byte >> bit & 1 for byte in data for bit in range(8)]


def stream_of_bits(source: Bytes, count: int) -> list[int]:
    """Read `count` bits; the padding after them must be zero (BF-050)."""
    bits = bits_of(source.take(-(-count // 8)))
    if any(bits[count:]):
        raise Refused("malformed", "bits set behind the last one")
    return bits[:count]


def packed(source: Bytes, count: int, bits: int) -> list[int]:
    """BF-050, by the number of bits."""
    stream = stream_of_bits(source, count * bits)
    return [sum(stream[i + j] << j for j in range(bits)) for i in range(0, count * bits, bits)]


def bitpack(source: Bytes, count: int, symbols: int) -> list[int]:
    """BF-050, by the number of symbols."""
    codes = packed(source, count, max(1, (symbols - 1).bit_length()))
    if any(code >= symbols for code in codes):
        raise Refused("malformed", f"a code of {symbols} or more")
    return codes


def golomb(source: Bytes, count: int, symbols: int) -> list[int]:
    """BF-070."""
    number = varint(source, count)
    if number == 0:
        return [0] * count
    low_bits = source.take(1)[0]
    if low_bits > 31:
        raise Refused("malformed", f"{low_bits} low bits")
    gaps = golomb_heads(source, count, number)
    low = stream_of_bits(source, number * low_bits)
    gaps = [
        (head << low_bits) + sum(low[bit * number + i] << bit for bit in range(low_bits)) for i, head in enumerate(gaps)
    ]
    values = [1] * number
    if symbols > 2:
        values = [code + 1 for code in bitpack(source, number, symbols - 1)]
    codes, position = [0] * count, -1
    for gap, value in zip(gaps, values, strict=True):
        position += gap + 1
        if position >= count:
            raise Refused("malformed", f"a code at {position} of {count}")
        codes[position] = value
    return codes


def golomb_heads(source: Bytes, count: int, number: int) -> list[int]:
    """Read the run of ones for each gap, which ends with a zero."""
    data = source.take(varint(source, (2 * count + 7) // 8))
    heads, ones = [], 0
    for place, bit in enumerate(bits_of(data)):
        if bit:
            ones += 1
            continue
        heads.append(ones)
        ones = 0
        if len(heads) == number:
            if any(bits_of(data)[place + 1 :]) or (place // 8 + 1) != len(data):
                raise Refused("malformed", "more behind the last gap")
            return heads
    raise Refused("malformed", f"{len(heads)} gaps of {number}")


def huffman(source: Bytes, count: int, symbols: int) -> list[int]:
    """BF-071."""
    table = source.take(-(-symbols // 2))
    lengths = [half for byte in table for half in (byte & 15, byte >> 4)]
    if any(lengths[symbols:]):
        raise Refused("malformed", "a length behind the last symbol")
    lengths = lengths[:symbols]
    there = [symbol for symbol in range(symbols) if lengths[symbol]]
    if count == 0 and there:
        raise Refused("malformed", f"{len(there)} symbols for no codes")
    if count == 0:
        return []
    if any(lengths[symbol] == 15 for symbol in there):
        if len(there) > 1:
            raise Refused("malformed", "one that is alone, and others")
        return there * count
    if sum(2 ** (14 - lengths[symbol]) for symbol in there) != 2**14:
        raise Refused("malformed", "no complete code")
    return huffman_codes(source, count, words_of(lengths))


def words_of(lengths: list[int]) -> Words:
    """(length, word) → symbol."""
    words, word = {}, 0
    for length in range(1, 15):
        word <<= 1
        for symbol, its_length in enumerate(lengths):
            if its_length == length:
                words[length, word] = symbol
                word += 1
    return words


def huffman_codes(source: Bytes, count: int, words: Words) -> list[int]:
    data = source.take(varint(source, (14 * count + 7) // 8))
    stream = [byte >> bit & 1 for byte in data for bit in range(7, -1, -1)]
    codes, length, word = [], 0, 0
    for place, bit in enumerate(stream):
        length, word = length + 1, word << 1 | bit
        if (length, word) in words:
            codes.append(words[length, word])
            length = word = 0
            if len(codes) == count:
                if any(stream[place + 1 :]) or place // 8 + 1 != len(data):
                    raise Refused("malformed", "more behind the last word")
                return codes
    raise Refused("malformed", f"{len(codes)} words of {count}")


class Interval:
    """The interval of BF-072. Python's integers are truncated to 64 bits."""

    def __init__(self, source: Bytes, count: int) -> None:
        number = varint(source, count + 2)
        self.words = list(struct.unpack(f"<{number}I", source.take(4 * number)))
        if self.words and self.words[-1] == 0:
            raise Refused("malformed", "the last word is zero")
        self.low, self.size, self.read = 0, WORD, 2
        self.point = word_at(self.words, 0) << 32 | word_at(self.words, 1)

    def next(self, frequencies: list[int]) -> int:
        starts = [0, *accumulate(frequencies[:-1])]
        step = self.size >> 24
        place = ((self.point - self.low) & WORD) // step
        if place >= 2**24:
            raise Refused("malformed", "a point outside of every symbol")
        symbol = bisect_right(starts, place) - 1
        self.low, self.size = (self.low + step * starts[symbol]) & WORD, step * frequencies[symbol]
        if self.size < 2**32:
            self.low, self.size = self.low << 32 & WORD, self.size << 32
            self.point = (self.point << 32 & WORD) | word_at(self.words, self.read)
            self.read += 1
        return symbol

    def end(self) -> None:
        if self.read < len(self.words) or (self.size != WORD and (self.point - self.low) & WORD >= 2**33 - 1):
            raise Refused("malformed", "more behind the last code")


class Model:
    """Predicts the next code from the earlier ones, block by block (BF-072)."""

    def __init__(self, symbols: int) -> None:
        self.symbols, self.seen, self.left, self.block = symbols, Counter[int](), 0, 8

    def next(self, interval: Interval) -> int:
        if not self.left:
            self.left = self.block = min(2 * self.block, 65536)
            self.frequencies = frequencies_of(self.seen, self.symbols)
        symbol = interval.next(self.frequencies)
        self.seen[symbol] += 1
        self.left -= 1
        return symbol


def range_coder(source: Bytes, count: int, symbols: int) -> list[int]:
    """BF-072."""
    interval, model = Interval(source, count), Model(symbols)
    codes = [model.next(interval) for _ in range(count)]
    interval.end()
    return codes


def context_coder(columns: int, source: Bytes, count: int, symbols: int) -> list[int]:
    """BF-100."""
    interval, models = Interval(source, count), {}
    codes, sums, row = [0] * count, [0] * (columns + 2), 0  # an empty column at both ends
    while row * columns < count:
        rows = range(row, row + max(1, row // 8))
        near = [4 * sums[j + 1] + sums[j] + sums[j + 2] for j in range(columns)]
        contexts = [(64 * number // (row + 1)).bit_length() for number in near]
        for context in sorted(set(contexts)):
            model = models.setdefault(context, Model(symbols))
            for at in (i * columns + j for i in rows for j in range(columns) if contexts[j] == context):
                if at < count:
                    codes[at] = model.next(interval)
        for j in range(columns):
            sums[j + 1] += sum(codes[i * columns + j] != 0 for i in rows if i * columns + j < count)
        row = rows.stop
    interval.end()
    return codes


def word_at(words: Sequence[int], place: int) -> int:
    return words[place] if place < len(words) else 0


def frequencies_of(seen: Counter[int], symbols: int) -> list[int]:
    weights = [2 * seen[symbol] + 1 for symbol in range(symbols)]
    total = sum(weights)
    result = [1 + weight * (2**24 - symbols) // total for weight in weights]
    result[result.index(max(result))] += 2**24 - sum(result)
    return result


CODERS = {"bitpack": bitpack, "golomb": golomb, "huffman": huffman, "rc": range_coder}

# --- tensors ---


def word(seed: int, number: int) -> int:
    """Word `number` of the stream of a seed (BF-059)."""
    x = (seed + (number + 1) * 0x9E3779B97F4A7C15) & WORD
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 & WORD
    x = (x ^ x >> 27) * 0x94D049BB133111EB & WORD
    return x ^ x >> 31


def fp32(source: Bytes, count: int, seed: int) -> list[float]:
    """BF-051."""
    return source.floats(count)


def uniform(bits: int, coder: Coder, source: Bytes, count: int, seed: int) -> list[float]:
    """BF-052."""
    low, high = source.floats(2)
    codes = coder(source, count, 2**bits)
    return on_range(codes, low, high, 2**bits - 1)


def on_range(codes: Iterable[int], low: float, high: float, top: int) -> list[float]:
    if low > high:
        raise Refused("malformed", f"minimum {low} above maximum {high}")
    return [finite(low + code * ((high - low) / top)) for code in codes]


def step(coder: Coder, source: Bytes, count: int, seed: int) -> list[float]:
    """BF-076. Products of a float32 and 25 bits are exact in Python's floats, so `finite` is the only rounding."""
    (size,) = source.floats(1)
    low, top = struct.unpack("<iB", source.take(5))
    if size <= 0 or low < -(2**24) or low + top > 2**24:
        raise Refused("malformed", f"levels {low} to {low + top} of step {size}")
    levels = [finite(level * size) for level in range(low, low + top + 1)]
    return [levels[code] for code in coder(source, count, top + 1)] if top else levels * count


def sign(source: Bytes, count: int, seed: int) -> list[float]:
    """BF-053 and BF-057."""
    (scale,) = source.floats(1)
    if scale < 0:
        raise Refused("malformed", f"scale {scale}")
    return [scale if bit else -scale for bit in packed(source, count, 1)]


def half(source: Bytes, count: int, seed: int) -> list[float]:
    """BF-054."""
    (exponent,) = struct.unpack("<b", source.take(1))
    return scaled(struct.unpack(f"<{count}e", source.take(2 * count)), exponent)


def scaled(halves: Sequence[float], exponent: int) -> list[float]:
    if not -120 <= exponent <= 113:
        raise Refused("malformed", f"exponent {exponent}")
    return [finite(value * 2.0**exponent) for value in halves]


def blocks_of(count: int) -> list[int]:
    """Sizes of the blocks of a tensor (BF-059)."""
    padded = -(-count // 64) * 64
    sizes = [4096] * (padded // 4096)
    return sizes + [size for size in (2048, 1024, 512, 256, 128, 64) if padded % 4096 & size]


UNIT_AND_LEVELS = {
    1: (0.7979, 1),
    2: (0.0016, 283, 944),
    3: (0.0001, 2451, 7560, 13439, 21520),
    4: (0.0001, 1284, 3881, 6568, 9424, 12562, 16181, 20690, 27326),
}


def eden(rate: float, coder: Coder, source: Bytes, count: int, seed: int) -> list[float]:
    """BF-058."""
    sizes = blocks_of(count)
    scales = source.floats(len(sizes))
    if any(not 0 <= scale <= 1e34 for scale in scales):
        raise Refused("malformed", "a scale outside of 0 to 10^34")
    sent = [ceil(rate * size) if rate < 1 else size for size in sizes]
    unit, *positive = UNIT_AND_LEVELS[ceil(rate)]
    levels = [-level for level in reversed(positive)] + positive
    codes = coder(source, sum(sent), len(levels))
    values, start, used = [], 0, 0
    for size, number, scale in zip(sizes, sent, scales, strict=True):
        rotated = [0.0] * size
        for place, code in zip(chosen(seed, start, size, number, sum(sizes)), codes[used:], strict=False):
            rotated[place] = levels[code]
        factor = finite(finite(scale * finite(unit)) / sqrt(size))
        values += [factor * total for total in summed(rotated, seed, start)]
        start, used = start + size, used + number
    return [finite(value) for value in values[:count]]


def chosen(seed: int, start: int, size: int, number: int, padded: int) -> Sequence[int]:
    """The positions in a block that have codes."""
    if number == size:
        return range(size)
    return sorted(sorted(range(size), key=lambda i: (word(seed, padded // 64 + start + i), i))[:number])


def unrotated(values: list[float], seed: int, start: int) -> list[float]:
    """D·H·ŷ/√d of one block that begins at value `start` of the padded tensor (BF-059)."""
    return [total / sqrt(len(values)) for total in summed(values, seed, start)]


def summed(values: list[float], seed: int, start: int) -> list[float]:
    """D·H·ŷ."""
    size, half_size = len(values), 1
    while half_size < size:
        for i in range(0, size, 2 * half_size):
            for j in range(i, i + half_size):
                a, b = values[j], values[j + half_size]
                values[j], values[j + half_size] = a + b, a - b
        half_size *= 2
    words = [word(seed, (start + i) // 64) for i in range(0, size, 64)]
    return [-v if words[i // 64] >> i % 64 & 1 else v for i, v in enumerate(values)]


def sparse(coder: Coder, inner: Codec, source: Bytes, count: int, seed: int) -> list[float]:
    """BF-074."""
    kept = coder(source, count, 2)
    values = iter(inner(source, sum(kept), seed) if any(kept) else [])
    return [next(values) if one else 0.0 for one in kept]


def fedzip(clusters: int, coder: Coder, source: Bytes, count: int, seed: int) -> list[float]:
    """BF-075."""
    centroids = source.floats(clusters)
    return [centroids[code] for code in coder(source, count, clusters)]


def klt(columns: int, source: Bytes, count: int, seed: int) -> list[float]:
    """BF-102."""
    rows = count // columns
    smaller, larger = min(rows, columns), max(rows, columns)
    (number,) = source.take(1)
    if number > smaller:
        raise Refused("malformed", f"{number} directions of {smaller}")
    if not number:
        return [0.0] * count
    (step,) = source.floats(1)
    tops = source.take(number + 1)
    if step <= 0 or not all(1 <= top <= 127 for top in tops):
        raise Refused("malformed", f"step {step}, numbers up to {list(tops)}")
    sizes = [number * smaller, *[larger] * number]
    interval, parts = Interval(source, sum(sizes)), []
    for top, size in zip(tops, sizes, strict=True):
        model = Model(2 * top + 1)
        parts.append([model.next(interval) - top for _ in range(size)])
    interval.end()
    directions = [parts[0][start : start + smaller] for start in range(0, number * smaller, smaller)]

    def value(i: int, j: int) -> float:
        pairs = zip(directions, parts[1:], strict=True)
        return finite(step * sum(q[i] * c[j] for q, c in pairs))

    return [value(i, j) if rows <= columns else value(j, i) for i in range(rows) for j in range(columns)]


# --- recipes ---

NUMBER = r"\d?\.?\d{1,8}"
RECIPE = re.compile(
    rf"(?:(?P<keep>ef|dgc)\+)?"
    rf"(?:(?P<scope>global)\+)?"
    rf"(?:(?P<sparse>topk|stc):(?P<share>{NUMBER})(?=\+|$)\+?)?"
    rf"(?P<quantizer>fp32|half|uniform|step|sign|stosign|eden|fedzip|klt)?"
    rf"(?::(?P<rate>{NUMBER})|:z=(?P<z>{NUMBER}),k=(?P<k>\d{{1,2}}))?"
    rf"(?:(?:^|\+|(?<=\+))(?P<coder>huffman|rc|context))?",
    re.ASCII,
)


PLUGIN = re.compile(r"(?:ef\+)?(plugin:[a-z][a-z0-9_-]{0,31})")
PLUGINS: dict[str, Callable[[bytes], list[float]]] = {
    "plugin:int8": lambda data: [float(byte - 256 * (byte > 127)) for byte in data]
}
"""The plug-in that the vectors assume."""


def plugin(name: str, source: Bytes, count: int, _seed: int) -> list[float]:
    """BF-270."""
    data = bytes(source.take(varint(source, 2**32 - 1)))
    if name not in PLUGINS:
        raise Refused("unsupported", name)
    values = PLUGINS[name](data)
    if len(values) != count:
        raise Refused("malformed", f"{name} returned {len(values)} values")
    return values


def codec_of(recipe: str, columns: int = 1) -> Codec:
    """Return a decoder (source, count, seed) → values, for weights with this many values per output (BF-056)."""
    if named := PLUGIN.fullmatch(recipe):
        return partial(plugin, named[1])
    found = RECIPE.fullmatch(recipe)
    if found is None or not fits(found):
        raise Refused("unsupported", f"recipe {recipe!r}")
    if canonical(found) != recipe:
        raise Refused("malformed", f"recipe {recipe!r}: expected {canonical(found)!r}")
    coder = CODERS["rc" if found["coder"] == "context" else found["coder"]] if found["coder"] else None
    inner = partial(klt, columns) if found["quantizer"] == "klt" else quantizer_of(found, coder)
    if found["sparse"]:
        positions = {"rc": range_coder, "context": partial(context_coder, columns)}.get(found["coder"], golomb)
        return partial(sparse, positions, inner)
    return inner


def quantizer_name(found: re.Match[str]) -> str:
    return found["quantizer"] or {"stc": "sign", "topk": "half"}.get(found["sparse"], "")


def fits(found: re.Match[str]) -> bool:
    """Whether the stages are compatible and their parameters are in range."""
    name, rate, sparse_one = quantizer_name(found), float(found["rate"] or 0), bool(found["sparse"])
    numbers = {
        "uniform": rate in range(1, 9),
        "step": 0 < rate <= 10,
        "klt": 0 < rate <= 10,
        "eden": rate in range(1, 5) or 0 < rate < 1,
        "fedzip": found["z"] is not None and 0 < float(found["z"]) <= 1 and 2 <= int(found["k"]) <= 16,
    }.get(name, found["rate"] is None)
    alone = name in {"uniform", "step", "fedzip"} or (name == "eden" and rate > 1)
    return (
        bool(name)
        and numbers
        and (found["z"] is None or name == "fedzip")
        and (not sparse_one or (0 < float(found["share"]) < 1 and name in {"fp32", "half", "uniform", "sign"}))
        and (found["sparse"] != "stc" or found["quantizer"] is None)
        and (sparse_one or (found["keep"] != "dgc" and not found["scope"]))
        and (sparse_one or found["coder"] != "context")
        and (not found["coder"] or alone or (found["coder"] in {"rc", "context"} and sparse_one))
    )


def canonical(found: re.Match[str]) -> str:
    """Return the canonical spelling."""
    name, stages = quantizer_name(found), [found["keep"], found["scope"]]
    if found["sparse"] and name == "sign":
        stages += [f"stc:{decimal(found['share'])}"]
    elif found["sparse"]:
        stages += [f"topk:{decimal(found['share'])}", "" if name == "half" else name_with_number(found, name)]
    else:
        stages += [name_with_number(found, name)]
    return "+".join(stage for stage in [*stages, found["coder"]] if stage)


def name_with_number(found: re.Match[str], name: str) -> str:
    if found["rate"]:
        return f"{name}:{decimal(found['rate'])}"
    return f"{name}:z={decimal(found['z'])},k={int(found['k'])}" if found["z"] else name


def decimal(text: str) -> str:
    """Format a number without trailing zeros."""
    whole, _, part = text.partition(".")
    part = part.rstrip("0")
    return (whole.lstrip("0") or "0") + ("." + part if part else "")


def is_plain(recipe: str) -> bool:
    """Whether small tensors are float32 as well (BF-055)."""
    return recipe.removeprefix("ef+") == "fp32"


def quantizer_of(found: re.Match[str], coder: Coder | None) -> Codec:
    match quantizer_name(found):
        case "fp32":
            return fp32
        case "half":
            return half
        case "uniform":
            return partial(uniform, int(found["rate"]), coder or bitpack)
        case "step":
            return partial(step, coder or bitpack)
        case "eden":
            return partial(eden, float(found["rate"]), coder or bitpack)
        case "fedzip":
            return partial(fedzip, int(found["k"]), coder or golomb)
    return sign


# --- payloads ---


def header(source: Bytes) -> tuple[str, str, list[str], int, int, int]:
    """Architecture, recipe, precisions, content, pictures, seed (BF-040)."""
    if source.take(2) != b"BF":
        raise Refused("malformed", "no payload")
    if source.take(1) != b"\x01":
        raise Refused("unsupported", "another version")
    (length,) = struct.unpack("<H", source.take(2))
    if length > 512:
        raise Refused("malformed", f"a header of {length} bytes")
    inside = Bytes(source.take(length))
    try:
        values = msgpack(inside)
        inside.end()
    except Refused as error:
        raise Refused("malformed", f"header: {error}") from error
    if not isinstance(values, dict):
        raise Refused("malformed", "the header is no map")
    architecture, recipe, precision = (of_type(values, key, str) for key in (1, 2, 3))
    content, pictures = of_type(values, 4, int), of_type(values, 5, int)
    seed = of_type({6: 0, **values}, 6, int)
    if not (content in {0, 1, 2, 4, 5, 6} and 0 <= pictures <= 2**32 and 0 <= seed < 2**32):
        raise Refused("malformed", f"header {values}")
    return architecture, recipe, precision.split("+"), content, pictures, seed


def of_type(values: dict[Any, Any], key: int, kind: type[T]) -> T:
    if type(values.get(key)) is not kind:
        raise Refused("malformed", f"header key {key}: {values.get(key)!r}")
    return values[key]


MOMENTS = {"mean", "variance"}
EDGES = r"[1-9]\d{0,2}x[1-9]\d{0,4}x[1-9]\d{0,4}"
LEVEL = r"-?\d+(?:\.\d+)?(?:e[+-]\d\d)?"
ARCHITECTURE = re.compile(
    rf"[a-z0-9-]+:width=(?:[1-9]|\d\.\d{{0,5}}[1-9])(?:,stem=\dx\d)?,input={EDGES},classes=[1-9]\d{{0,5}}"
    r"(?:,zero=[1-9]\d{0,2})?(?:,crop=[1-9]\d{0,2})?(?:,norm=group)?(?:,codes=nested)?"
    rf"(?:,levels={LEVEL}\.\.{LEVEL})?(?:,filters=centres)?",
    re.ASCII,
)
PRECISION = re.compile(r"fp32|W(\d{1,2})A(\d{1,2})", re.ASCII)


def table_of(architecture: str, tables: dict[str, Table]) -> Table:
    """The rows of a network (BF-060)."""
    if ARCHITECTURE.fullmatch(architecture) is None:
        raise Refused("malformed", f"architecture {architecture!r}")
    if architecture not in tables:
        raise Refused("unsupported", f"architecture {architecture!r}: no table")
    return tables[architecture]


def rows_of(table: Table, precisions: list[str], content: int, pictures: int) -> list[Row]:
    """[name, shape, role] of the tensors that are sent, in the order of section 6 (BF-044, BF-061, BF-064, BF-065)."""
    if len(precisions) > 8:
        raise Refused("unsupported", f"{len(precisions)} precisions")
    for precision in precisions:
        check_precision(precision, precisions)
    rows: list[Row] = [] if content == 2 else list(table["shared"])
    if content == 4:
        return head_of(rows)
    if content == 5:
        return [row for row in rows if row[2] not in MOMENTS]
    for number, precision in enumerate(precisions):
        if precision not in table["profiles"]:
            raise Refused("unsupported", f"precision {precision!r}: no table")
        prefix = f"{precision}/" if number else ""
        rows += [(prefix + name, shape, role) for name, shape, role in table["profiles"][precision]]
    return rows if content == 0 or pictures else [row for row in rows if row[2] not in MOMENTS]


def head_of(rows: list[Row]) -> list[Row]:
    """The classifier's weight and bias (BF-088)."""
    owner = next(name for name, _, role in reversed(rows) if role == "weight").removesuffix("weight")
    return [row for row in rows if row[0] in {owner + "weight", owner + "bias"}]


def check_precision(precision: str, precisions: list[str]) -> None:
    """BF-041, BF-062, BF-064."""
    found = PRECISION.fullmatch(precision)
    if found is None:
        raise Refused("unsupported", f"precision {precision!r}")
    if any(digits and digits[0] == "0" for digits in found.groups()) or precision == "W32A32":
        raise Refused("malformed", f"precision {precision!r}: not canonical")
    if precisions.count(precision) > 1:
        raise Refused("malformed", f"precision {precision!r} twice")
    if precision != "fp32" and not (int(found[1]) in {*range(1, 9), 16, 32} and int(found[2]) in {1, 2, 3, 4, 8, 32}):
        raise Refused("unsupported", f"precision {precision!r}")


def payload(data: bytes, tables: dict[str, Table]) -> Tensors:
    """Every tensor by name, as a list of float32 values.

    Args:
        data: the payload.
        tables: architecture → {"shared": rows, "profiles": {precision: rows}}, from the kit's networks.
    """
    source = Bytes(data)
    architecture, recipe, precisions, content, pictures, seed = header(source)
    if content in {5, 6}:
        raise Refused("malformed", "votes, which have no values")
    rows = rows_of(table_of(architecture, tables), precisions, content, pictures)
    weights = [row for row in rows if row[2] == "weight"]
    others = [row for row in rows if row[2] != "weight"]
    moments = [row for row in others if content == 0 or row[2] in MOMENTS]
    deltas = [row for row in others if row not in moments]
    plain = is_plain(recipe)
    result: Tensors = {}
    for number, (name, shape, _) in enumerate(weights):
        result[name] = codec_of(recipe, prod(shape[1:]))(source, prod(shape), word(seed, number))
    together(source, deltas, floats_together if plain else ranges_together, result)
    together(source, moments, floats_together if plain else halves_together, result)
    source.end()
    for name, _, role in rows:
        if role == "variance" and min(result[name]) < 0:
            raise Refused("malformed", f"{name} below zero")
    return {name: result[name] for name, _, _ in rows}


def votes(data: bytes, tables: dict[str, Table]) -> list[int]:
    """The bits of a payload of votes (BF-114)."""
    source = Bytes(data)
    architecture, recipe, precisions, content, pictures, seed = header(source)
    if content not in {5, 6} or (recipe, pictures, seed) != ("stosign", 0, 0):
        raise Refused("malformed", "no header of votes")
    rows = rows_of(table_of(architecture, tables), precisions, {5: 5, 6: 4}[content], pictures)
    bits = packed(source, sum(prod(shape) for _, shape, _ in rows), 1)
    source.end()
    return bits


def masked(votes: list[int], bits: int, streams: list[bytes]) -> bytes:
    """Pack votes or other numbers into lanes of this many bits, masked with the keystreams of their seeds (BF-120)."""
    in_word = 64 // bits
    words = 8 * -(-len(votes) // (8 * in_word))
    result = b""
    for word in range(words):
        total = 0
        for lane in range(in_word):
            place, shift = word + lane * words, lane * bits
            number = votes[place] if place < len(votes) else 0
            for stream in streams:
                number += int.from_bytes(stream[8 * word : 8 * word + 8], "little") >> shift
            total |= number % 2**bits << shift
        result += total.to_bytes(8, "little")
    return result


def leanings(values: list[float], clip: float, step: float) -> list[int]:
    """The k of BF-115."""
    factor = min(1, clip / (sqrt(sum(value**2 for value in values)) or clip)) * 2**15 / step
    while True:
        result = [max(-(2**13), min(2**13, int(value * factor))) for value in values]
        if sum(k**2 for k in result) <= int((clip / step * 2**15) ** 2):
            return result
        factor *= 1 - 2**-20


def together(source: Bytes, rows: list[Row], read: Group, result: Tensors) -> None:
    """Decode small tensors that are stored together (BF-055)."""
    sizes = [prod(shape) for _, shape, _ in rows]
    for (name, _, _), values in zip(rows, read(source, sizes), strict=True):
        result[name] = values


def floats_together(source: Bytes, sizes: list[int]) -> list[list[float]]:
    return [source.floats(size) for size in sizes]


def ranges_together(source: Bytes, sizes: list[int]) -> list[list[float]]:
    ranges = [source.floats(2) for _ in sizes]
    return [on_range(source.take(size), *bounds, 255) for size, bounds in zip(sizes, ranges, strict=True)]


def halves_together(source: Bytes, sizes: list[int]) -> list[list[float]]:
    exponents = struct.unpack(f"<{len(sizes)}b", source.take(len(sizes)))
    halves = [struct.unpack(f"<{size}e", source.take(2 * size)) for size in sizes]
    return [scaled(values, exponent) for values, exponent in zip(halves, exponents, strict=True)]


# --- states ---


def stepped(before: list[float], changes: list[float]) -> list[float]:
    """Add a tensor's changes. If they are fewer, each goes to the middle of a square of weights (BF-300, BF-302)."""
    area = len(before) // len(changes)
    after = list(before)
    after[area // 2 :: area] = sums(before[area // 2 :: area], changes)
    return after


def state_after(state: bytes, step: bytes, tables: dict[str, Table]) -> bytes:
    """Apply a step to the previous state, if there is one (BF-029)."""
    architecture, _, precisions, content, _, _ = header(Bytes(step))
    after = payload(step, tables)
    if content == 1:
        of_step = architecture
        architecture, _, held_precisions, _, _, _ = header(Bytes(state))
        if of_step not in {architecture, f"{architecture},filters=centres"} or held_precisions != precisions:
            raise Refused("malformed", "a step of another model")
        before = payload(state, tables)
        rows = rows_of(table_of(architecture, tables), precisions, content, 0)
        after = before | after | {name: stepped(before[name], after[name]) for name, _, _ in rows}
    elif content != 0:
        raise Refused("malformed", f"a step of content {content}")
    rows = rows_of(table_of(architecture, tables), precisions, 0, 0)
    texts = enumerate((architecture, "fp32", "+".join(precisions)), start=1)
    head = b"\x86" + b"".join(bytes([key]) + text(value) for key, value in texts) + bytes([4, 0, 5, 0, 6, 0])
    in_order = sorted(rows, key=lambda row: row[2] != "weight")
    body = b"".join(struct.pack(f"<{len(after[name])}f", *after[name]) for name, _, _ in in_order)
    return b"BF\x01" + struct.pack("<H", len(head)) + head + body


def sums(one: list[float], two: list[float]) -> list[float]:
    return [finite(a + b) for a, b in zip(one, two, strict=True)]


def text(value: str) -> bytes:
    """Encode up to 255 bytes of text in msgpack's shortest form."""
    data = value.encode()
    return (bytes([0xA0 | len(data)]) if len(data) < 32 else bytes([0xD9, len(data)])) + data


# --- solving the classifier ---


def seen(picture: tuple[int, int], size: tuple[int, int], crop: int) -> tuple[float, float, float, float]:
    """The crop (left, top, right, bottom) that a W by H network sees of a w by h picture (BF-135)."""
    (w, h), (width, height) = picture, size
    if not crop:
        return 0, 0, w, h
    scale = min(w / width, h / height) * crop / 100
    left, top = (w - width * scale) / 2, (h - height * scale) / 2
    return left, top, w - left, h - top


def fold_of(pixels: bytes) -> int:
    """BF-128."""
    return sha256(pixels).digest()[0] % 8


class Sums:
    """Sums over pictures (BF-129).

    Attributes:
        products: P_ij for j ≥ i, row by row.
        rows: (class, fold) → pictures, and the sum of each feature.
    """

    def __init__(self, backbone: bytes, source: bytes, features: int) -> None:
        self.backbone, self.source, self.features = backbone, source, features
        self.products = [0] * (features * (features + 1) // 2)
        self.rows: dict[tuple[int, int], tuple[int, list[int]]] = {}

    def add(self, codes: Sequence[int], label: int, fold: int) -> None:
        """Add a picture (BF-128)."""
        x = [(code + 4) // 8 for code in codes]
        pairs = (one * two for i, one in enumerate(x) for two in x[i:])
        self.products = [total + product for total, product in zip(self.products, pairs, strict=True)]
        count, before = self.rows.get((label, fold), (0, [0] * self.features))
        self.rows[label, fold] = count + 1, [total + value for total, value in zip(before, x, strict=True)]

    def to_bytes(self) -> bytes:
        kinds = sorted(self.rows)
        rows = [{1: label, 2: fold, 3: self.rows[label, fold][0]} for label, fold in kinds]
        head = packed_value({1: self.backbone, 2: self.source, 3: self.features, 4: rows})
        numbers = self.products + [value for kind in kinds for value in self.rows[kind][1]]
        data = struct.pack(f"<{len(numbers)}q", *numbers)
        planes = b"".join(data[place::8] for place in range(8))
        return b"BFFS\x01" + struct.pack("<I", len(head)) + head + zlib.compress(planes)

    @classmethod
    def read(cls, data: bytes) -> "Sums":
        """BF-129, BF-130."""
        values, stream = header_and_stream(data, b"BFFS")
        result, rows = cls.headed(values)
        if not rows:
            raise Refused("malformed", "no rows")
        numbers = from_planes(stream, len(result.products) + len(rows) * result.features)
        result.products = numbers[: len(result.products)]
        for row, (label, fold, pictures) in enumerate(rows):
            first = len(result.products) + row * result.features
            result.rows[label, fold] = pictures, numbers[first : first + result.features]
        result.check()
        return result

    @classmethod
    def headed(cls, values: dict[Any, Any]) -> tuple["Sums", list[tuple[int, int, int]]]:
        """Read the header of sums: class, fold and picture count of each row, without the values."""
        backbone, source = of_type(values, 1, bytes), of_type(values, 2, bytes)
        features, rows = of_type(values, 3, int), rows_of_sums(of_type(values, 4, list))
        kinds = [row[:2] for row in rows]
        if len(backbone) > 32 or len(source) > 32 or not 1 <= features <= 4096:
            raise Refused("malformed", f"header {values}")
        if kinds != sorted(set(kinds)):
            raise Refused("malformed", "rows in another order")
        return cls(backbone, source, features), rows

    def digest(self) -> bytes:
        """BF-290."""
        numbers = [*self.products]
        for kind, (pictures, totals) in sorted(self.rows.items()):
            numbers += [*kind, pictures, *totals]
        return sha256(b"".join(struct.pack("<I", number % 2**32) for number in numbers)).digest()

    def patched(self, patch: bytes) -> "Sums":
        """BF-290, BF-291."""
        values, stream = header_and_stream(patch, b"BFFP")
        result, rows = self.headed(values)
        size, places = result.features, of_type(values, 21, list)
        if size != self.features or len(places) > 512 or not all(place in range(size) for place in places):
            raise Refused("malformed", f"places {places} of {size}")
        numbers = signed_from_planes(stream, (len(places) + len(rows)) * size)
        lines = [numbers[first : first + size] for first in range(0, len(numbers), size)]
        change = from_columns(size, places, lines[: len(places)])
        result.products = [before + more for before, more in zip(self.products, change, strict=True)]
        removed = {row[:2] for row in rows_of_sums(of_type(values, 22, list))}
        result.rows = {kind: row for kind, row in self.rows.items() if kind not in removed}
        for (label, fold, pictures), line in zip(rows, lines[len(places) :], strict=True):
            _, totals = result.rows.get((label, fold), (0, [0] * size))
            result.rows[label, fold] = pictures, [total + more for total, more in zip(totals, line, strict=True)]
        if not result.rows:
            raise Refused("malformed", "no rows")
        if result.digest() != values.get(12):
            raise Refused("wrong-digest", result.digest().hex())
        return result

    def check(self) -> None:
        """Reject sums that no set of pictures could produce."""
        for pictures, sums_of_row in self.rows.values():
            if min(sums_of_row) < 0 or max(sums_of_row) > 32 * pictures:
                raise Refused("malformed", "a sum out of bounds")
        n, totals = sum(row[0] for row in self.rows.values()), [0] * self.features
        for _, values in self.rows.values():
            totals = [total + value for total, value in zip(totals, values, strict=True)]
        numbers, matrix = iter(self.products), [[0.0] * self.features for _ in totals]
        for i, total in enumerate(totals):
            for j in range(i, self.features):
                product = next(numbers)
                if product < 0 or (i == j and not total <= product <= 32 * total):
                    raise Refused("malformed", f"product {product} of features {i} and {j}")
                matrix[i][j] = matrix[j][i] = product - total * totals[j] / n
        squares = sum(matrix[i][i] + total * total / n for i, total in enumerate(totals))
        if any(map(any, matrix)) and not is_positive(matrix, 1e-6 * squares):
            raise Refused("malformed", "a variance below zero")


def header_and_stream(data: bytes, magic: bytes) -> tuple[dict[Any, Any], bytes]:
    """The layout of BF-129."""
    source = Bytes(data)
    start(source, magic)
    (length,) = struct.unpack("<I", source.take(4))
    if length > 2**20:
        raise Refused("malformed", f"a header of {length} bytes")
    return map_of(source.take(length)), data[source.at :]


def rows_of_sums(maps: list[Any]) -> list[tuple[int, int, int]]:
    rows = []
    for row in maps:
        if not isinstance(row, dict):
            raise Refused("malformed", f"row {row!r}")
        label, fold, pictures = (of_type(row, key, int) for key in (1, 2, 3))
        rows.append((label, fold, pictures))
        if not (0 <= label < 10_000 and 0 <= fold < 8 and 1 <= pictures <= 2**31):
            raise Refused("malformed", f"row {row}")
    return rows


def from_planes(stream: bytes, count: int) -> list[int]:
    planes = unpacked(stream, 8 * count)
    return [int.from_bytes(planes[at::count], "little", signed=True) for at in range(count)]


def signed_from_planes(stream: bytes, count: int) -> list[int]:
    """BF-290."""
    codes = (number & WORD for number in from_planes(stream, count))
    return [-(code + 1) // 2 if code % 2 else code // 2 for code in codes]


def from_columns(size: int, places: list[int], columns: list[list[int]]) -> list[int]:
    """The upper triangle of D (BF-291)."""
    p = 4_194_301
    d = [[0] * size for _ in range(size)]
    for at, (j, column) in enumerate(zip(places, columns, strict=True)):
        e = [0 if i in places[:at] else (column[i] - d[i][j]) % p for i in range(size)]
        if not e[j] or max(map(abs, column)) > p // 2:
            raise Refused("malformed", f"column {j}")
        inverse = pow(e[j], -1, p)
        for i, k in product(range(size), repeat=2):
            d[i][k] += e[i] * e[k] * inverse
    return [(value + p // 2) % p - p // 2 for i, row in enumerate(d) for value in row[i:]]


def masked_sums(found: Sums, classes: int, streams: list[bytes]) -> bytes:
    """Decode masked sums over pictures of this many classes (BF-136)."""
    numbers = [*found.products]
    for kind in product(range(classes), range(8)):
        pictures, values = found.rows.get(kind, (0, [0] * found.features))
        numbers += [*values, pictures]
    head = packed_value({1: found.backbone, 2: found.source, 3: found.features, 4: classes})
    return b"BFMS\x01" + struct.pack("<I", len(head)) + head + masked(numbers, 32, streams)


def lanes_of_sums(data: bytes) -> bytes:
    """What follows the header of masked sums (BF-136)."""
    source = Bytes(data)
    start(source, b"BFMS")
    (length,) = struct.unpack("<I", source.take(4))
    if length > 512:
        raise Refused("malformed", f"a header of {length} bytes")
    values = map_of(source.take(length))
    backbone, state = of_type(values, 1, bytes), of_type(values, 2, bytes)
    features, classes = of_type(values, 3, int), of_type(values, 4, int)
    if len(backbone) > 32 or len(state) > 32 or not 1 <= features <= 4096 or not 1 <= classes <= 10_000:
        raise Refused("malformed", f"header {values}")
    numbers = features * (features + 1) // 2 + classes * 8 * (features + 1)
    lanes = source.take(64 * -(-numbers // 16))
    source.end()
    return lanes


def terms_of_sums(architecture: str, classes: list[str], backbone: bytes) -> bytes:
    """The terms of BF-137, for up to 15 classes."""
    names = bytes([0x90 | len(classes)]) + b"".join(map(text, classes))
    return sha256(b"\x93" + text(architecture) + names + b"\xc4\x20" + backbone).digest()


def is_positive(matrix: list[list[float]], least: float) -> bool:
    """Whether no eigenvalue is below -least, by Gaussian elimination."""
    left = [[*row] for row in matrix]
    for i, row in enumerate(left):
        row[i] += least
    for i, row in enumerate(left):
        if row[i] <= 0:
            return False
        for lower in left[i + 1 :]:
            factor = lower[i] / row[i]
            for j in range(i, len(row)):
                lower[j] -= factor * row[j]
    return True


def map_of(head: bytes) -> dict[Any, Any]:
    """Read a header that consists of one msgpack map."""
    try:
        inside = Bytes(head)
        values = msgpack(inside)
        inside.end()
    except Refused as error:
        raise Refused("malformed", f"header: {error}") from error
    if not isinstance(values, dict):
        raise Refused("malformed", "the header is no map")
    return values


def start(source: Bytes, magic: bytes) -> None:
    """Four letters and the version."""
    if source.take(4) != magic:
        raise Refused("malformed", f"not {magic!r}")
    if source.take(1) != b"\x01":
        raise Refused("unsupported", "another version")


def unpacked(data: bytes, length: int) -> bytes:
    """Decompress a zlib stream of this many bytes."""
    stream = zlib.decompressobj()
    try:
        result = stream.decompress(data, length + 1)
    except zlib.error as error:
        raise Refused("malformed", str(error)) from error
    if len(result) <= length and not stream.eof:
        raise Refused("incomplete", f"{length} bytes wanted, {len(result)} there")
    if len(result) != length or stream.unused_data:
        raise Refused("malformed", f"{len(result)} bytes of {length}, {len(stream.unused_data)} behind them")
    return result


def packed_value(value: Any) -> bytes:
    """Numbers, bytes, lists and maps in msgpack."""
    if isinstance(value, int):
        return bytes([value]) if value < 128 else b"\xce" + struct.pack(">I", value)
    if isinstance(value, bytes):
        return bytes([0xC4, len(value)]) + value
    if isinstance(value, list):
        return b"\xdd" + struct.pack(">I", len(value)) + b"".join(map(packed_value, value))
    return bytes([0x80 | len(value)]) + b"".join(packed_value(key) + packed_value(item) for key, item in value.items())


def held_out(data: bytes) -> tuple[list[int], list[list[list[float]]]]:
    """The classes, and for each fold and class its weights and bias (BF-132)."""
    source = Bytes(data)
    start(source, b"BFHO")
    features, count = struct.unpack("<HH", source.take(4))
    if not 1 <= features <= 4096 or not 1 <= count <= 10_000:
        raise Refused("malformed", f"{features} features, {count} classes")
    classes = list(struct.unpack(f"<{count}H", source.take(2 * count)))
    layers = [
        [list(struct.unpack(f"<{features + 1}e", source.take(2 * features + 2))) for _ in classes] for _ in range(8)
    ]
    source.end()
    if classes != sorted(set(classes)) or classes[-1] >= 10_000:
        raise Refused("malformed", f"classes {classes}")
    if not all(isfinite(value) for layer in layers for row in layer for value in row):
        raise Refused("not-finite", "a weight")
    return classes, layers


def patched_held_out(base: bytes, patch: bytes) -> bytes:
    """BF-293."""
    values, stream = header_and_stream(patch, b"BFHP")
    width, classes = of_type(values, 2, int) + 1, of_type(values, 3, list)
    if of_type(values, 1, bytes) not in {b"", sha256(base).digest()}:
        raise Refused("wrong-base", values[1].hex())
    known, layers = held_out(base) if values[1] else ([], [])
    rank, outputs = values.get(4, 0), 8 * len(classes)
    lengths = [width] * (1 + rank) + [outputs] * (rank + width)
    numbers = iter(signed_from_planes(stream, sum(lengths)))
    n, *lines = ([next(numbers) for _ in range(length)] for length in lengths)
    u, v, d = lines[:rank], lines[rank : 2 * rank], lines[2 * rank :]
    if not all(0 <= exponent <= 39 for exponent in n) or any(abs(factor) > 2**20 for line in u + v for factor in line):
        raise Refused("malformed", "an exponent or a factor")
    result = b"BFHO\x01" + struct.pack(f"<HH{len(classes)}H", width - 1, len(classes), *classes)
    for fold, (k, label), i in product(range(8), enumerate(classes), range(width)):
        m = 8 * k + fold
        step = 2.0 ** (n[i] - 24)
        before = layers[fold][known.index(label)][i] if label in known else 0
        value = step * (int(before // step) + (128 + sum(u[r][i] * v[r][m] for r in range(rank))) // 256 + d[i][m])
        if abs(value) > 65504 or struct.unpack("<e", struct.pack("<e", value)) != (value,):
            raise Refused("malformed", f"{value} is no float16")
        result += struct.pack("<e", value)
    return result


def answer(classes: list[int], layer: list[list[float]], features: list[float]) -> int:
    """BF-133."""
    scores = [row[-1] + sum(w * x for w, x in zip(row, features, strict=False)) for row in layer]
    return classes[scores.index(max(scores))]


# --- names of classes ---


def places(found: list[str], classes: list[str]) -> list[int | None]:
    """Find the position of each of a device's class names in the fleet's list (BF-106)."""
    here, listed = [simplified(name) for name in found], [simplified(name) for name in classes]
    exact = [unicodedata.normalize("NFC", name) for name in classes]
    result: list[int | None] = []
    for name, plain in zip(found, here, strict=True):
        if unicodedata.normalize("NFC", name) in exact:
            result.append(exact.index(unicodedata.normalize("NFC", name)))
        elif here.count(plain) == listed.count(plain) == 1:
            result.append(listed.index(plain))
        else:
            result.append(None)
    digits = re.compile("[0-9]{1,18}")
    nowhere = any(digits.fullmatch(name) for name, place in zip(found, result, strict=True) if place is None)
    unused = any(digits.fullmatch(name) for place, name in enumerate(classes) if place not in result)
    if nowhere and unused:
        return [None if digits.fullmatch(name) else place for name, place in zip(found, result, strict=True)]
    return result


def simplified(name: str) -> str:
    kept = (one for one in name if one.isspace() or unicodedata.category(one) not in {"Cc", "Cf"})
    plain = unicodedata.normalize("NFC", "".join(kept).strip().lower())
    if re.fullmatch("[0-9]{1,18}", plain):
        return str(int(plain))
    return plain[:1] + re.sub(r"[\s_-]+", " ", plain[1:])


# --- weight patches ---

WIDTHS = (1, 2, 4, 8)


def patched(data: bytes, initializers: dict[str, bytes]) -> bytes:
    """Apply a weight patch to the raw data of its source's initializers (BF-261)."""
    source = Bytes(data)
    start(source, b"BFWP")
    source.take(varint(source, 255))
    result = inflated(source)
    while source.at < len(data):
        result += matrix(source, initializers) + inflated(source)
    return result


def inflated(source: Bytes) -> bytes:
    try:
        return zlib.decompress(source.take(varint(source, 2**31)))
    except zlib.error as error:
        raise Refused("malformed", str(error)) from error


def matrix(source: Bytes, initializers: dict[str, bytes]) -> bytes:
    """BF-261, BF-262."""
    rows = varint(source, 65_536)
    columns = varint(source, 65_536)
    count = rows * columns
    bits, flip, source_bits, spread, offset = struct.unpack("<BBBBq", source.take(12))
    if not count or bits not in WIDTHS or abs(offset) > 2**62:
        raise Refused("malformed", f"{count} numbers of {bits} bits, offset {offset}")
    name = source.take(varint(source, 255)).decode()
    slopes = struct.unpack(f"<{rows}i", Bytes(inflated(source)).take(4 * rows))
    errors = packed(Bytes(inflated(source)), count, bits)
    values = counterparts(initializers, name, count, source_bits)
    result = 0
    for i, (value, error) in enumerate(zip(values, errors, strict=True)):
        slope = slopes[i // columns]
        dither = 2 * word(0, i // 8).to_bytes(8, "little")[i % 8] - 255
        predicted = (2**16 * slope * value + abs(slope) * spread * dither + offset) // 2**32
        level = min(max(predicted, 0), 2**bits - 1) + error
        result |= (level ^ flip) % 2**bits << i * bits
    return result.to_bytes(-(-count * bits // 8), "little")


def counterparts(initializers: dict[str, bytes], name: str, count: int, bits: int) -> list[int]:
    """The numbers v of BF-262."""
    if not name:
        return [0] * count
    if name not in initializers or bits not in WIDTHS:
        raise Refused("malformed", f"no initializer {name} of {bits} bits")
    stored = packed(Bytes(initializers[name]), count, bits)
    if bits <= 2:
        return [2 * each - (2**bits - 1) for each in stored]
    return [each - 2**bits if each >> bits - 1 else each for each in stored]

"""Class names: which are the same, which question each answers, and which are no class at all.

`class_key` compares names within one source, and `match` those of a device and its fleet.
People type folder names by hand, on different systems. Names that differ only in case, accent encoding, spaces or
leading zeros match automatically (SPEC.md, BF-106). A person must resolve all others, because a wrong label would
corrupt the weights.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final
from unicodedata import category, normalize

from bitfleet.protocol.text import printable
from bitfleet.protocol.wire.messages import MAX_CLASS_NAME, MAX_CLASSES

MAX_BYTES: Final = 50_000
"""The limit on the packed size of all names. A message holds 65,536 bytes. The numbers 0 to 9999 fit."""
_NAMES_PER_QUESTION: Final = 3
"""The maximum number of names in one question."""
_MAX_DIGITS: Final = 18
"""Longer digit strings are treated as codes, not numbers. Python rejects integers with thousands of digits."""
_NOT_SHOWN: Final = frozenset({"Cc", "Cf"})
"""Control and format characters."""
_LETTER_FORMS: Final = re.compile(r"[\xb5\ufb00-\uffef]+")
"""The micro sign, ligatures, and wide or narrow letters. NFKC would also turn 10² into 102."""
_UNDECODED: Final = re.compile(r"[\ud800-\udfff]")
"""How Python represents the bytes of a file name that are not UTF-8."""


@dataclass(frozen=True, slots=True)
class Match:
    """The result of matching a device's classes against the fleet's list.

    Attributes:
        index: position in the list, by the device's name.
        unknown: names that are not in the list, or are ambiguous.
        lacking: names in the list that the device does not have.
    """

    index: dict[str, int]
    unknown: tuple[str, ...]
    lacking: tuple[str, ...]


@lru_cache(maxsize=256)
def match(found: tuple[str, ...], fleet: tuple[str, ...]) -> Match:
    """Look up a device's names in the fleet's list. Neither list may contain duplicates."""
    matched = _matched(same_names(found, fleet), found, fleet)
    if any(map(is_number, matched.unknown)) and any(map(is_number, matched.lacking)):
        # If the device has 1 to 10 and the list has 0 to 9, then 3 could mean 3 or 2.
        certain = {name: at for name, at in matched.index.items() if not is_number(name)}
        matched = _matched(certain, found, fleet)
    return matched


def _matched(index: dict[str, int], found: Sequence[str], fleet: Sequence[str]) -> Match:
    there = set(index.values())
    unknown = tuple(name for name in found if name not in index)
    return Match(index, unknown, tuple(name for at, name in enumerate(fleet) if at not in there))


@lru_cache(maxsize=256)
def same_names(found: tuple[str, ...], fleet: tuple[str, ...]) -> dict[str, int]:
    """Map each name to its position in `fleet`, if it matches exactly or is the only similar name."""
    exact = {_as_sent(name): at for at, name in enumerate(fleet)}
    listed = Counter(map(simplified, fleet))
    here = Counter(map(simplified, found))
    similar = {simplified(name): at for at, name in enumerate(fleet)}
    index = {}
    for name in found:
        plain = simplified(name)
        if _as_sent(name) in exact:
            index[name] = exact[_as_sent(name)]
        elif listed[plain] == here[plain] == 1:
            index[name] = similar[plain]
    return index


@lru_cache(maxsize=1 << 14)
def simplified(name: str) -> str:
    """Normalise a name so that equivalent spellings compare equal.

    The first character and any trailing sign are kept, so that −5 differs from 5 and A- from A.
    """
    text = _as_sent(name)
    if not text.isprintable():
        text = "".join(one for one in text if one.isspace() or category(one) not in _NOT_SHOWN)
    text = normalize("NFC", text.strip().lower())
    if is_number(text):
        return text.lstrip("0") or "0"
    return text[:1] + re.sub(r"[\s_-]+", " ", text[1:])


@lru_cache(maxsize=1 << 14)
def class_key(name: str) -> str:
    """Return what all spellings of a class have in common, in the folders and tables of one source.

    Unlike `simplified`, it ignores a final full stop and the width of letters, and keeps the case of a single letter,
    which matters in a set of handwriting. The name must be `is_text`.
    """
    text = _LETTER_FORMS.sub(lambda found: normalize("NFKC", found[0]), name)
    text = composed(text).strip().removesuffix(".")
    return text if len(text) == 1 and text.isalpha() else simplified(text)


def spelled_as(name: str, spellings: Sequence[str]) -> str | None:
    """Return the one of `spellings` that is the same class as `name`, preferably with the same characters."""
    key = class_key(name)
    same = [other for other in spellings if class_key(other) == key]
    return min(same, key=lambda other: (other != name, composed(other) != composed(name)), default=None)


def composed(name: str) -> str:
    """Return the name that a folder or a cell stands for. macOS may store an accent as a character of its own."""
    return normalize("NFC", name)


def is_text(name: str) -> bool:
    """False for the name of a folder that is not UTF-8. Different ones would be sent as the same question marks."""
    return _UNDECODED.search(name) is None


def is_number(name: str) -> bool:
    return name.isascii() and name.isdigit() and len(name) <= _MAX_DIGITS


def positions(classes: int) -> tuple[str, ...]:
    """Return names for classes that are only numbered: "0", "1" and so on."""
    return tuple(map(str, range(classes)))


def vacant(position: int) -> str:
    """Return the placeholder for the name of a removed class."""
    return f"(removed {position})"


def _as_sent(name: str) -> str:
    """Normalise to NFC. As on the wire, bytes of a file name that are not UTF-8 become question marks."""
    return composed(name.encode(errors="replace").decode())


def sendable(names: Iterable[str]) -> tuple[str, ...]:
    """Return as many names as fit in a message, each truncated to the length limit."""
    result = list[str]()
    left = MAX_BYTES
    for name in names:
        cut = name[:MAX_CLASS_NAME]
        left -= packed_bytes(cut)
        if left < 0 or len(result) == MAX_CLASSES:
            break
        result.append(cut)
    return tuple(result)


def packed_bytes(name: str) -> int:
    """Return an upper bound on the size of a name in a message."""
    size = len(name.encode(errors="replace"))
    return size + (1 if size < 32 else 3)


def class_list_error(names: Sequence[str], classes: int, *, spare: bool = False) -> str:
    """Explain why these names do not suit a network with this many classes. Return an empty string if they do.

    With `spare` outputs there may be fewer names, but at least two.
    """
    if spare and len(names) == 1:
        return f"{quoted(names[0])} is the only class: expected at least two"
    if len(names) > classes or (len(names) < classes and not spare):
        return f"{len(names)} names for a network with {classes} classes"
    for name in names:
        if not name.strip() or len(name) > MAX_CLASS_NAME or printable(name) != name:
            return f"{quoted(name)}: expected a name of 1 to {MAX_CLASS_NAME} visible characters"
    if twice := [name for name, count in Counter(map(_as_sent, names)).items() if count > 1]:
        return f"{quoted(twice[0])} appears twice: expected different names"
    if len(sendable(names)) < len(names):
        return f"names of more than {MAX_BYTES:,} bytes in total: expected shorter ones, for example numbers"
    return ""


@lru_cache(maxsize=256)
def ask_about_unknown(found: tuple[str, ...], fleet: tuple[str, ...]) -> str:
    """Word a question about the device's unknown class names. Return an empty string if there are none."""
    unknown = match(found, fleet).unknown
    if not unknown:
        return ""
    if all(map(is_number, (*unknown, *fleet))):
        return (
            f"classes are numbered {_span(found)} here and {_span(fleet)} in the fleet: which number is which class?"
            " Rename the folders on this device to match the fleet."
        )
    asked = "; ".join(_question_about(name, fleet) for name in unknown[:_NAMES_PER_QUESTION])
    more = f" ({len(unknown) - _NAMES_PER_QUESTION} more are unknown.)" if len(unknown) > _NAMES_PER_QUESTION else ""
    return f"{asked}{more} Rename the folder to match the fleet's class, or remove it."


def _question_about(name: str, fleet: Sequence[str]) -> str:
    near = nearest(name, fleet)
    if near:
        return f"is class {quoted(name, beside=near)} the fleet's {quoted(near)}?"
    return f"which class of the fleet is {quoted(name)}: {listed(fleet)}?"


def nearest(name: str, others: Iterable[str]) -> str:
    """Return the name in `others` that `name` is probably a typo of, or an empty string."""
    from difflib import get_close_matches  # noqa: PLC0415 (only for questions)

    plain = {simplified(other): other for other in others}
    return next((plain[found] for found in get_close_matches(simplified(name), plain, 1)), "")


def quoted(name: str, beside: str = "") -> str:
    """Quote a name for a message. Escape non-ASCII letters if they could be mistaken for those in `beside`."""
    shown = printable(name)
    if beside.isascii() and not name.isascii() and len(name) == len(beside):
        shown = name.encode("unicode_escape").decode()
    return f"'{shown[:80]}'"


def listed(names: Sequence[str], most: int = 12) -> str:
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(map(quoted, names[:most])) + more


def _span(names: Iterable[str]) -> str:
    numbers = sorted(int(name) for name in names if is_number(name))
    return f"{numbers[0]} to {numbers[-1]}"


# --- Questions ---
# Questions, which are sets of classes that exclude each other (BF-170).
#
# A class named `gate = open` is an answer to the question `gate`. All other classes answer the unnamed question. The
# fleet solves one column for each class anyway, so a question's classifier is a selection of columns.

QUESTION_SEPARATOR: Final = " = "
"""Every file system allows it in a folder's name."""
SAME_CLASSES: Final = "same_classes"
"""The key in a model file's metadata that says which outputs were merged into others, or removed."""
REMOVED: Final = -1


def qualified_name(question: str, answer: str) -> str:
    return f"{question}{QUESTION_SEPARATOR}{answer}" if question and answer else answer


def split_question(name: str) -> tuple[str, str]:
    """Return the question and the answer in a class name."""
    question, _, answer = name.partition(QUESTION_SEPARATOR)
    return (question, answer) if question and answer else ("", name)


def question_of(name: str) -> str:
    """Return a class's question, in a form that is the same for all its spellings."""
    return simplified(split_question(name)[0])


def labels_by_question(names: Sequence[str]) -> list[list[int]]:
    """Group the positions in a class list."""
    found: dict[str, list[int]] = {}
    for label, name in enumerate(names):
        found.setdefault(question_of(name), []).append(label)
    return list(found.values())


def encode_same(same: Mapping[int, int]) -> dict[str, str]:
    """Return the metadata that maps positions to those of their classes, or to `REMOVED`."""
    return {SAME_CLASSES: " ".join(f"{at}:{to}" for at, to in sorted(same.items()))} if same else {}


def decode_same(facts: Mapping[str, str]) -> dict[int, int]:
    """Undo `encode_same`. Empty if the metadata is unusable."""
    try:
        return {int(at): int(to) for at, to in (pair.split(":") for pair in facts.get(SAME_CLASSES, "").split())}
    except ValueError:
        return {}


# --- Folders of unsorted pictures ---
# The usual names for a folder of pictures that nobody has labelled yet, and the names that cameras give theirs.
#
# As a class, such a folder would take pictures from all others. But `unsorted` may also be a kind of waste, and `inbox`
# a place, so these names are classes in a fleet that has them already, or whose operator adds them.
#
# A name such as `100GEDSC` or `100_EURO` is ambiguous. It is a class only among the first classes of a fleet or model.
# One that has classes without it may have left it out, so the list of known cameras can change without adding a class.

_VERBS: Final = "sort|label|classify|categori[sz]e|tag|review|check|annotate"
_PARTICIPLES: Final = "sorted|labell?ed|classified|categori[sz]ed|tagged|reviewed|annotated"
_NOUNS: Final = "pictures|pics|photos|images"
_UNSORTED_NAMES: Final = (
    "inbox|todo|newfolder|untitledfolder",
    f"(to|needs)({_VERBS})",
    f"(un|not|notyet|tobe)({_PARTICIPLES})",
    f"({_VERBS})(me|later)",
    f"new({_NOUNS})",
)
_UNSORTED: Final = re.compile(f"({_NOUNS})?({'|'.join(_UNSORTED_NAMES)})({_NOUNS})?")
CARD_FOLDER: Final = "dcim"
_NUMBERED: Final = re.compile(r"[1-9]\d\d[A-Z_][0-9A-Z_]{4}")
"""The folders inside it, such as `100MEDIA` and `101_BTCF`, by the Design rule for Camera File system (DCF)."""
_MAKER_ENDINGS: Final = (
    "MEDIA|PHOTO|IMAGE|MOVIE|VIDEO|DSCIM|SHARE|CLOUD",
    "ANDRO|APPLE|CANON|CASIO|GOPRO|KODAK|LEICA|MSDCF|NIKON|OLYMP|OMSYS|PENTX|RICOH|SANYO|SIGMA|_FUJI|_PANA",
    "CUDDE|HUNTI|RECNX|STLTH|SPYPT|_BTCF|_WSCT|[A-Z_]{2}CAM|WGICM",  # trail cameras
    r"EK\d{3}|EOS\w\w|D\d{4}|N[CDZ][\dDZ_][\d_]{2}|_\d{4}",  # a model's number, or a date
)
_OF_MAKER: Final = re.compile(rf"[1-9]\d\d({'|'.join(_MAKER_ENDINGS)})")
"""Those that cameras are known to make. Classes such as `100_EURO` and `500GRAMS` follow the rule too."""


def is_camera_folder(name: str) -> bool:
    """Whether a camera may have made it. That is enough for a subfolder, but not to give up a class."""
    return _is_on_card(name, _NUMBERED)


def _is_on_card(name: str, numbered: re.Pattern[str]) -> bool:
    """Also matches the copies that file managers make, such as `DCIM 2` and `100MEDIA (1)`."""
    original = re.sub(r"[ _-]+\(?\d+\)?$", "", name)
    return original.lower() == CARD_FOLDER or any(map(numbered.fullmatch, (name, original)))


def is_unsorted(name: str) -> bool:
    """Only letters count, so that `_To-Sort`, `00 inbox` and `New folder (2)` match too."""
    letters = "".join(filter(str.isalpha, simplified(name)))
    return _is_on_card(name, _OF_MAKER) or _UNSORTED.fullmatch(letters) is not None


def is_ambiguous(name: str) -> bool:
    """Whether it follows the rule for a camera's folders, although no known camera uses it."""
    return is_camera_folder(name) and not is_unsorted(name)


def is_left_unlabelled(name: str, fleet: Sequence[str]) -> bool:
    """Whether a folder's pictures count as unlabelled for a fleet or model with these class names, if it has any."""
    is_doubtful = is_unsorted(name) or (len(fleet) > 0 and is_ambiguous(name))
    return is_doubtful and not same_names((name,), tuple(fleet))

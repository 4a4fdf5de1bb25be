"""The usual names for a folder of pictures that nobody has labelled yet, and the names that cameras give theirs.

As a class, such a folder would take pictures from all others. But `unsorted` may also be a kind of waste, and `inbox` a
place, so these names are classes in a fleet that has them already, or whose operator adds them.

A name such as `100GEDSC` or `100_EURO` is ambiguous. It is a class only among the first classes of a fleet or model.
One that has classes without it may have left it out, so the list of known cameras can change without adding a class.
"""

import re
from collections.abc import Sequence
from typing import Final

from bitfleet.protocol.classifier.class_names import same_names, simplified

_VERBS: Final = "sort|label|classify|categori[sz]e|tag|review|check|annotate"
_PARTICIPLES: Final = "sorted|labell?ed|classified|categori[sz]ed|tagged|reviewed|annotated"
_NOUNS: Final = "pictures|pics|photos|images"
_NAMES: Final = (
    "inbox|todo|newfolder|untitledfolder",
    f"(to|needs)({_VERBS})",
    f"(un|not|notyet|tobe)({_PARTICIPLES})",
    f"({_VERBS})(me|later)",
    f"new({_NOUNS})",
)
_UNSORTED: Final = re.compile(f"({_NOUNS})?({'|'.join(_NAMES)})({_NOUNS})?")
CARD_FOLDER: Final = "dcim"
_NUMBERED: Final = re.compile(r"[1-9]\d\d[A-Z_][0-9A-Z_]{4}")
"""The folders inside it, such as `100MEDIA` and `101_BTCF`, by the Design rule for Camera File system (DCF)."""
_ENDINGS: Final = (
    "MEDIA|PHOTO|IMAGE|MOVIE|VIDEO|DSCIM|SHARE|CLOUD",
    "ANDRO|APPLE|CANON|CASIO|GOPRO|KODAK|LEICA|MSDCF|NIKON|OLYMP|OMSYS|PENTX|RICOH|SANYO|SIGMA|_FUJI|_PANA",
    "CUDDE|HUNTI|RECNX|STLTH|SPYPT|_BTCF|_WSCT|[A-Z_]{2}CAM|WGICM",  # trail cameras
    r"EK\d{3}|EOS\w\w|D\d{4}|N[CDZ][\dDZ_][\d_]{2}|_\d{4}",  # a model's number, or a date
)
_OF_MAKER: Final = re.compile(rf"[1-9]\d\d({'|'.join(_ENDINGS)})")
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

"""The table `[camera]` of the agent's settings. See docs/guides/cameras.md."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import quote, unquote, urlsplit

from bitfleet.common.urls import ESCAPES, PIN, broker_parts, split, without_pin
from bitfleet.edge.settings.checks import Checks, ConfigError, checked, flag, integer, real, words
from bitfleet.protocol.classifier.class_names import quoted, simplified
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.text import printable

Box = tuple[float, float, float, float]
"""Left, top, right and bottom, as fractions of the picture."""

ALL: Final = (0.0, 0.0, 1.0, 1.0)
MAX_CAMERAS: Final = 4
"""Each decodes its own stream, which takes 10 to 25 MB."""
MAX_REGIONS: Final = 8
"""Each region costs one inference per change."""
MIN_SIDE: Final = 0.02
MAX_REGION_NAME: Final = 40
SYSTEM_PREFIXES: Final = (".", "@", "#", "$")
"""Folders that begin like this are hidden or belong to network storage, so no question may."""
MQTT: Final = ("mqtt", "mqtts")
HTTP: Final = ("http", "https")
SCHEMES: Final = (*MQTT, *HTTP, "rtsp", "rtsps")
NAMED: Final = ("auto", "pi", "jetson")
SENSOR_W: Final = 1.25
"""Raspberry Pi rates its Camera Module at 250 mA."""
WARM_UP_S: Final = 2.0
"""A camera's first frames are too dark or too bright, so they are dropped."""
_WITHOUT_SCHEME: Final = r"[^/]*:[^/]*@|\d+(\.\d+){3}(:\d+)?(/|$)|[\w.-]+:\d+(/|$)"
"""An address like `admin:secret@camera` or `10.0.0.5:554/stream`, which would be taken for a folder."""


@dataclass(frozen=True, slots=True)
class Region:
    """A part of a camera's picture, and the question that is asked about it. Both may be the unnamed one.

    With `zoom`, the classifier sees only the part that has changed (`edge.camera.changes`).
    """

    box: Box = ALL
    question: str = ""
    camera: str = ""
    zoom: bool = False


WHOLE: Final[Mapping[str, Region]] = {"": Region()}


@dataclass(frozen=True, slots=True)
class Rule:
    """Runs a command or posts to a URL when an answer has lasted `for_s`. An empty `seen` or `region` matches any."""

    seen: str = ""
    region: str = ""
    for_s: float = 0.0
    run: tuple[str, ...] = ()
    post: str = ""
    picture: bool = False


@dataclass(frozen=True, slots=True)
class CameraConfig:
    """All settings, named after their keys in the table. `parse` also accepts the result of `asdict`."""

    source: str = "auto"
    command: tuple[str, ...] = ()
    frames: str = "640x480:rgb24"
    every_s: float = 1.0
    rotate: int = 0
    flip: str = "none"
    view: str = "auto"
    decode_all: bool = False
    region: Mapping[str, Region] = field(default_factory=lambda: WHOLE)
    more: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    keep_bytes: int = 2_000_000_000
    share_unlabelled: bool = False
    history_days: int = 14
    mqtt: str = ""
    mqtt_pictures: bool = False
    discovery_prefix: str = "homeassistant"
    when: tuple[Rule, ...] = ()
    page_host: str = "127.0.0.1"
    page_port: int = 8710
    page_tls: str = "auto"
    page_names: tuple[str, ...] = ()
    page_key_sha256: str = ""
    network: str = ""
    sensor_w: float = SENSOR_W
    warm_up_s: float = WARM_UP_S

    @classmethod
    def parse(cls, table: Any) -> Self:
        """Check a table. Raises ValueError if it is not one, and ConfigError for an invalid key or value."""
        found = cls(**checked(_table(table), _CHECKS, "camera."))
        if lost := [name for name in found.region if name not in found.regions]:
            raise ConfigError(f"camera.region: the camera of {quoted(lost[0])} is not in camera.more")
        return found

    @property
    def cameras(self) -> dict[str, "CameraConfig"]:
        """The settings of each camera's source. The first camera has no name."""
        tables = {"": {key: getattr(self, key) for key in _SOURCE_CHECKS}, **self.more}
        return {name: CameraConfig(**table) for name, table in tables.items()}

    @property
    def regions(self) -> dict[str, Region]:
        """The regions of the cameras that exist. A camera without any is one region."""
        cameras = "", *self.more
        found = {name: region for name, region in self.region.items() if region.camera in cameras}
        seen = {region.camera for region in found.values()}
        return found | {name: Region(camera=name) for name in cameras if name not in seen and name not in found}

    @property
    def is_local(self) -> bool:
        return ip_address(self.page_host).is_loopback

    @property
    def has_tls(self) -> bool:
        return self.page_tls == "on" or (self.page_tls == "auto" and not self.is_local)


def regions(value: Any) -> Mapping[str, Region]:
    """Check one box, or a table of named regions. Raises ValueError or ConfigError."""
    named = _named(value if isinstance(value, dict) else {"": value}, MAX_REGIONS, "region")
    return {name: _region(each) for name, each in named.items()} or WHOLE


def cameras(value: Any) -> Mapping[str, Mapping[str, Any]]:
    """Check the table of further cameras. Raises ValueError or ConfigError."""
    named = _named(_table(value), MAX_CAMERAS - 1, "further camera")
    found = {name: checked(_table(each), _SOURCE_CHECKS, f"camera.more.{name}.") for name, each in named.items()}
    if not all(name and table.keys() & {"source", "command"} for name, table in found.items()):
        raise ValueError("expected a name, and a source or a command, for each camera")
    return found


def question(value: Any) -> str:
    """Check a question's name, which becomes part of folder names. Raises ValueError."""
    name = " ".join(_text(value).split())
    if len(name) > MAX_REGION_NAME or name.startswith(SYSTEM_PREFIXES) or re.search(r"[/\\=]", name):
        raise ValueError(f"expected a question of up to {MAX_REGION_NAME} characters that can name a folder, without =")
    return name


def _named(tables: dict[str, Any], most: int, kind: str) -> dict[str, Any]:
    if len(tables) > most:
        raise ValueError(f"expected at most {most} {kind}s")
    if any(len(name) > MAX_REGION_NAME or printable(name) != name for name in tables):
        raise ValueError(f"expected names of up to {MAX_REGION_NAME} visible characters")
    if len(set(map(simplified, tables))) < len(tables):
        raise ValueError(f"expected a different name for each {kind}")
    return tables


def _region(value: Any) -> Region:
    if not isinstance(value, dict):
        return Region(_box(value))
    checks: Checks = {"box": _box, "question": question, "camera": _text, "zoom": flag}
    return Region(**checked(value, checks, "camera.region."))


def broker(value: Any) -> str:
    """Check the URL of an MQTT broker, or an empty string. Raises ValueError."""
    value = _url(_text(value))
    try:
        if value:
            broker_parts(value)
    except ValueError:
        raise ValueError(f"expected a URL like mqtt://user:password@homeassistant.local; {ESCAPES}") from None
    return str(value)


def _box(value: Any) -> Box:
    if not isinstance(value, list | tuple) or len(value) != 4:
        raise ValueError("expected [left, top, right, bottom], each from 0 to 1")
    left, top, right, bottom = map(real(0, 1, "fractions of the picture"), value)
    if round(min(right - left, bottom - top), 6) < MIN_SIDE:
        raise ValueError(f"expected a box that spans at least {MIN_SIDE:.0%} of the picture's width and height")
    return left, top, right, bottom


def _table(value: Any) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ValueError("expected a table")  # noqa: TRY004 (like any other invalid value)
    return value


def _text(value: Any) -> str:
    if not isinstance(value, str) or printable(value) != value:
        raise ValueError("expected text without control characters")
    return value


def _matching(pattern: str, expected: str) -> Any:
    def check(value: Any) -> str:
        if not re.fullmatch(pattern, _text(value), re.ASCII):
            raise ValueError(f"expected {expected}")
        return str(value)

    return check


def _url(url: str) -> str:
    """Check a URL's fingerprint, and escape the characters of its login that cannot be taken for anything else."""
    rest, fingerprint = without_pin(url)
    if rest != url and not (re.fullmatch("[0-9a-f]{64}", fingerprint) and re.match("(?i)(https?|rtsps|mqtts):", url)):
        raise ValueError(f"expected 64 hexadecimal digits after {PIN}, in a URL with https, rtsps or mqtts")
    if not (found := re.match(r"(\w+://)([^/?#]*)(@.*)", url)):
        return url
    is_escaped = not re.search("%(?![0-9A-Fa-f]{2})", found[2]) and "\ufffd" not in unquote(found[2])
    return found[1] + quote(found[2], safe=":%" if is_escaped else ":") + found[3]


def _has_host(url: str, schemes: tuple[str, ...]) -> bool:
    try:
        parts = split(url)
    except ValueError:
        return False
    return parts.scheme in schemes and bool(parts.hostname) and parts.port != 0


def program_name(command: Sequence[str]) -> str:
    """Name a command's program. Somebody may have put the whole command line, with a password, into its first word."""
    return re.split(r"[\s:?=]", command[0])[0]


def _source(value: Any) -> str:
    value = _url(_text(value))
    is_url = "://" in value or (re.match(_WITHOUT_SCHEME, value) and not Path(value).exists())
    if not value or (is_url and not _has_host(value, SCHEMES)):
        raise ValueError(
            f"expected auto, pi, jetson, a device, a folder, or a URL that starts with one of {', '.join(SCHEMES)};"
            f" {ESCAPES}"
        )
    if is_url and urlsplit(value).scheme in MQTT and not urlsplit(value).path.strip("/"):
        raise ValueError("expected a topic after the broker, like mqtt://10.0.0.2/frigate/door/cat/snapshot")
    return value.lower() if value.lower() in NAMED and not Path(value).is_dir() else str(value)


def _network(value: Any) -> str:
    if not _text(value):
        return ""
    from bitfleet.protocol.networks import PRETRAINED, pretrained_named  # noqa: PLC0415 (it loads NumPy)

    try:
        return pretrained_named(value).name
    except Unsupported:
        raise ValueError(f"expected {' or '.join(PRETRAINED)}") from None


def _rotation(value: Any) -> int:
    if type(value) is not int or value not in {0, 90, 180, 270}:
        raise ValueError("expected 0, 90, 180 or 270 degrees, clockwise")
    return value


def _switch(value: Any) -> str:
    return (
        ("on" if value else "off")
        if isinstance(value, bool)
        else str(_matching("auto|on|off", "auto, on or off")(value))
    )


def _post(value: Any) -> str:
    if (value := _url(_text(value))) and not _has_host(value, HTTP):
        raise ValueError(f"expected a URL like http://10.0.0.2:8123/api/webhook/cat; {ESCAPES}")
    return str(value)


def _rules(value: Any) -> tuple[Rule, ...]:
    if not isinstance(value, list | tuple):
        raise ValueError("expected tables that start with [[camera.when]]")  # noqa: TRY004 (as above)
    rules = tuple(Rule(**checked(_table(table), _RULE_CHECKS, "camera.when.")) for table in value)
    if any(bool(rule.run) == bool(rule.post) for rule in rules):
        raise ValueError("expected either run or post in each table")
    return rules


_RULE_CHECKS: Final[Checks] = {
    "seen": _text,
    "region": _text,
    "for_s": real(0, 86_400, "s"),
    "run": words,
    "post": _post,
    "picture": flag,
}
_SOURCE_CHECKS: Final[Checks] = {
    "source": _source,
    "command": words,
    "frames": _text,
    "every_s": real(0.01, 3600, "s"),
    "rotate": _rotation,
    "flip": _matching("none|horizontal|vertical", "none, horizontal or vertical"),
    "view": _matching("auto|whole|middle", "auto, whole or middle"),
    "decode_all": flag,
    "sensor_w": real(0, 100, "W"),
    "warm_up_s": real(0, 30, "s"),
}
_CHECKS: Final[Checks] = {
    **_SOURCE_CHECKS,
    "region": regions,
    "more": cameras,
    "network": _network,
    "keep_bytes": integer(100_000, 1 << 50, "bytes"),
    "share_unlabelled": flag,
    "history_days": integer(0, 3650, "days"),
    "mqtt": broker,
    "mqtt_pictures": flag,
    "discovery_prefix": _matching(r"[\w-]+(/[\w-]+)*", "a topic like homeassistant"),
    "when": _rules,
    "page_host": lambda value: str(ip_address(_text(value))),
    "page_port": integer(0, 65_535, "(0 picks a free port)"),
    "page_tls": _switch,
    "page_names": lambda value: tuple(map(_matching(r"[\w.-]+", "host names"), words(value))),
    "page_key_sha256": _matching("([0-9a-f]{64})?", "64 hexadecimal digits"),
}

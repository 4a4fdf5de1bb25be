"""The agent's settings: a TOML file, overridden by options, checked once and frozen.

An invalid value stops the program with a message that gives the key, the value and what was expected. Unknown keys are
errors too, because a misspelled limit would otherwise be silently ignored.
"""

import re
import socket
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from bitfleet.common.hours import Hours
from bitfleet.common.spelling import spell
from bitfleet.common.text_files import NotText, read_settings_bytes, toml_of
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.edge.settings.checks import Checks, ConfigError, checked, flag, integer, real, words
from bitfleet.edge.storage.files import CAMERA_PICTURES, FORMAT, state_format
from bitfleet.protocol.costs.backends import PROVIDERS
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY, USUAL_INFERENCES, Budget
from bitfleet.protocol.errors import LocalProtocolError
from bitfleet.protocol.wire.membership import Identity
from bitfleet.protocol.wire.topics import check_name

GIGABYTE: Final = 1 << 30
AUTO: Final = "auto"
ENGINE: Final = "engine"
PYTORCH: Final = "pytorch"
TORCH_DEVICES: Final = {AUTO: "cuda", PYTORCH: "cpu", "cuda": "cuda"}
"""The other values of `trainer`, and where PyTorch then trains."""


@dataclass(frozen=True, slots=True)
class TrainerLimits:
    """Limits of the trainer process.

    Attributes:
        memory_bytes: the limit on writable memory; 0 for no limit.
        threads: the number of training threads; 0 to choose for each task.
        nice: added to the nice value, 0 to 19.
        linger_s: how long to wait for the next task. This saves starting the process again.
    """

    memory_bytes: int = 0
    threads: int = 1
    nice: int = 10
    linger_s: float = 60.0


@dataclass(frozen=True, slots=True)
class Config:
    """All settings, named after their keys in the file. See docs/reference/settings.md."""

    state_dir: Path
    device: str
    aggregator: str = ""
    token_file: Path | None = None
    data: Path | None = None
    classes: tuple[str, ...] | None = None
    budget_j_per_day: float = 0.0
    inferences_per_day: int = USUAL_INFERENCES
    max_latency_ms: float = 0.0
    threads: int = 0
    quiet_hours: Hours | None = None
    max_temperature_c: float = 80.0
    min_battery_percent: float = 20.0
    trainer_memory_bytes: int = 0
    trainer_threads: int = 0
    trainer_linger_s: float = 60.0
    outbox_quota_bytes: int = GIGABYTE
    meter: str = AUTO
    max_backoff_s: float = 60.0
    release_key: Path = Path("/etc/bitfleet/release.pub")
    training_budget_j_per_day: float = 0.0
    helpers: tuple[Identity, ...] = ()
    helper_least: int = 0
    helper_roster: Path | None = None
    personal: bool = True
    camera: CameraConfig | None = None
    provider: str = AUTO
    sleep_s: float = 0.0
    sync_s: float = 3600.0
    sleep_command: tuple[str, ...] = ()
    wake_j: float = 0.0
    battery: str = AUTO
    battery_command: tuple[str, ...] = ()
    metered_mb_per_month: float = 0.0
    budget: Budget | None = None
    off_w: float = 0.0
    trainer: str = ENGINE
    idle_w: float = 0.0

    @property
    def own_budget(self) -> Budget:
        """The budget of the settings. An operator's may replace it (`edge.system.budget`)."""
        budget = self.budget or Budget(joules=self.budget_j_per_day)
        return budget if budget.j_per_day else Budget(joules=MAINS_J_PER_DAY)

    @property
    def depends_on_bootloader(self) -> bool:
        """Whether the board sleeps with neither an add-on nor a power that its owner has measured."""
        return bool(self.sleep_s) and not (self.sleep_command or self.off_w)

    @property
    def token_path(self) -> Path:
        return self.token_file or self.state_dir / "token"

    @property
    def trainer_limits(self) -> TrainerLimits:
        return TrainerLimits(
            memory_bytes=self.trainer_memory_bytes, threads=self.trainer_threads, linger_s=self.trainer_linger_s
        )


def read_config(path: Path | None = None, overrides: Mapping[str, Any] | None = None) -> Config:
    """Read the settings from `path` and apply the overrides that are not None.

    Raises ConfigError for an invalid file, key or value, and if a newer version wrote the state folder.
    """
    values = read_toml(path) if path is not None else {}
    return usable_config(values | given_options(overrides or {}))


def given_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the options that were not given. In the result, None removes a value of the settings file."""
    given = {key: value for key, value in options.items() if value is not None}
    return {"budget_j_per_day": None} | given if "budget" in given else given


def usable_config(values: Mapping[str, Any]) -> Config:
    """Like `parse_config`, but also check that this machine and this version can follow the settings."""
    config = parse_config({key: value for key, value in values.items() if value is not None})
    if config.trainer_memory_bytes and sys.platform == "darwin":
        raise ConfigError("trainer_memory_bytes: expected 0 on macOS, which cannot limit the memory of a process")
    if (found := state_format(config.state_dir)) > FORMAT:
        raise ConfigError(
            f"{config.state_dir} has format {found}, from a newer version of bitfleet, and this one reads up to"
            f" {FORMAT}: install the newer version again, or use another state folder"
        )
    return config


def parse_config(values: Mapping[str, Any]) -> Config:
    """Check the keys and values of the settings, and fill in the defaults. Raises ConfigError."""
    if "token" in values:
        raise ConfigError("token: expected in a separate file (token_file), so that it can be erased after use")
    if "budget" in values and values.get("budget_j_per_day"):
        raise ConfigError("budget, budget_j_per_day: expected only one of them")
    defaults: dict[str, Any] = {"device": default_device()}
    if "state_dir" not in values:
        defaults["state_dir"] = default_state_dir()
    config = Config(**defaults | checked(values, _CHECKS))
    if config.camera is not None and config.data is None:
        return replace(config, data=config.state_dir / CAMERA_PICTURES)
    return config


def default_state_dir() -> Path:
    try:
        return Path.home() / ".local" / "state" / "bitfleet-edge"
    except RuntimeError:
        raise ConfigError("this user has no home folder: give --state, or set HOME") from None


def default_device(hostname: str | None = None) -> str:
    name = re.sub(r"[^a-z0-9]+", "-", (hostname or socket.gethostname()).lower()).strip("-")[:64]
    try:
        return check_name(name, "device")
    except LocalProtocolError:
        return "device"


def read_toml(path: Path) -> dict[str, Any]:
    """Read a settings file without validating it. Raises ConfigError if it is unreadable or not TOML."""
    try:
        return toml_of(read_settings_bytes(path))
    except OSError as error:
        raise ConfigError(f"config file {path}: {error.strerror}") from error
    except NotText as error:
        raise ConfigError(f"config file {path}: {error}") from error


def _path(value: Any) -> Path:
    if not isinstance(value, str | Path) or not str(value):
        raise ValueError("expected a path")
    try:
        return Path(value).expanduser().absolute()
    except RuntimeError as error:
        raise ValueError("expected a path; the user after ~ does not exist") from error


def _names(value: Any) -> tuple[str, ...]:
    names = tuple(value) if isinstance(value, list | tuple) else ()
    if len(names) < 2 or len(set(names)) < len(names) or not all(isinstance(name, str) and name for name in names):
        raise ValueError("expected a list of two or more different names")
    return names


def _identities(value: Any) -> tuple[Identity, ...]:
    if not isinstance(value, list | tuple) or not all(isinstance(line, str) for line in value):
        raise ValueError(f"expected a list of lines as '{spell('key')}' prints them on the helpers")
    return tuple(map(Identity.parse, value))


def _url(value: Any) -> str:
    parts = urlsplit(str(value))
    in_one_piece = str(value).isprintable() and len(str(value).split()) == 1  # urlsplit ignores line breaks
    if parts.scheme not in {"http", "https"} or not parts.hostname or not in_one_piece:
        raise ValueError("expected a URL like http://10.0.0.2:8700")
    return str(value).rstrip("/")


def _one_of(*names: str) -> Callable[[Any], str]:
    def check(value: Any) -> str:
        if value not in names:
            raise ValueError(f"expected one of {', '.join(names)}")
        return str(value)

    return check


def _battery(value: Any) -> str:
    found = re.fullmatch(r"\w[\w.:-]*|nut://(?:[\w.-]{1,63}|\[[\w:]+\])(?::(\d{1,5}))?/[\w.-]+", str(value), re.ASCII)
    if not isinstance(value, str) or found is None or int(found[1] or 0) > 65_535:
        raise ValueError("expected auto, none, a name in /sys/class/power_supply, or nut://HOST/NAME")
    return value


def _meter(value: Any) -> str:
    from bitfleet.edge.measure.meters.choose import parse_meter  # noqa: PLC0415 (slow to import, and `infer` needs no meter)

    parse_meter(str(value))
    return str(value)


_CHECKS: Final[Checks] = {
    "state_dir": _path,
    "device": lambda value: check_name(str(value), "device"),
    "aggregator": _url,
    "token_file": _path,
    "data": _path,
    "classes": _names,
    "budget_j_per_day": real(0, 1e12, "J/day"),
    "inferences_per_day": integer(0, 1 << 40, "a day"),
    "training_budget_j_per_day": real(0, 1e12, "J/day"),
    "max_latency_ms": real(0, 1e9, "ms"),
    "threads": integer(0, 256, "threads"),
    "quiet_hours": lambda value: Hours.parse(str(value)),
    "max_temperature_c": real(20, 150, "°C"),
    "min_battery_percent": real(0, 100, "%"),
    "trainer": _one_of(ENGINE, *TORCH_DEVICES),
    "trainer_memory_bytes": integer(0, 1 << 50, "bytes"),
    "trainer_threads": integer(0, 256, "threads"),
    "trainer_linger_s": real(0, 86_400, "s"),
    "outbox_quota_bytes": integer(1 << 20, 1 << 50, "bytes"),
    "meter": _meter,
    "max_backoff_s": real(1, 86_400, "s"),
    "release_key": _path,
    "helpers": _identities,
    "helper_least": lambda value: integer(0 if value == 0 else 2, 1 << 16, "devices, or 0 for no helper")(value),
    "helper_roster": _path,
    "personal": flag,
    "camera": CameraConfig.parse,
    "provider": _one_of(AUTO, *PROVIDERS),
    "sleep_s": lambda value: real(0 if value == 0 else 30, 86_400, "s, or 0 to stay on")(value),
    "sync_s": real(0, 7 * 86_400, "s"),
    "sleep_command": words,
    "wake_j": real(0, 1e6, "J"),
    "off_w": real(0, 100, "W"),
    "idle_w": real(0, 1000, "W"),
    "battery": _battery,
    "battery_command": words,
    "metered_mb_per_month": real(0, 1e9, "MB"),
    "budget": Budget.parse,
}
assert set(_CHECKS) == {item.name for item in fields(Config)}

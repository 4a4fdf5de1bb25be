"""A program's memory of how it was started, so that a start without settings goes on as before.

The memory has the options, the path of the settings file, and a copy of that file. A start combines them with what it
is given, and the latest wins: a given option, then a given file, then what was edited in the remembered file, then the
remembered options, and then the rest of that file.
"""

import json
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final, Self

from bitfleet.common.text_files import MAX_SETTINGS_BYTES, find_excess, read_settings_bytes
from bitfleet.common.urls import without_secrets
from bitfleet.protocol.errors import NeedsPerson
from bitfleet.protocol.stored import from_stored

MEMORY_FILE: Final = "started.json"
_MAX_MEMORY_BYTES: Final = 16 * MAX_SETTINGS_BYTES
"""The memory has each value twice, with indentation and escapes."""
WITHHELD: Final = "(withheld from the backup)"
_STREAMS: Final = ("/dev/stdin", "/dev/fd/", "/proc/")
_SECRET_KEYS: Final = ("notify", "*command", "camera.source", "camera.more", "camera.mqtt", "camera.when")
"""These may have a password anywhere, and not only in a URL's login."""
_TABLES: Final = ("job", "jobs", "jobs.*", "camera")
"""The tables whose keys are remembered one by one. Any other table is a single value."""

Values = dict[str, Any]
"""Settings by their full key, such as `job.epochs`. None stands for the default, even if the file has a value."""


class SettingsError(NeedsPerson):
    """The remembered settings cannot be used. The message says what to do."""


@dataclass(frozen=True, kw_only=True)
class Rules:
    """What is particular to one program. Keys are patterns, as in `jobs.*.start`.

    Attributes:
        read: reads a settings file.
        paths: the keys that name files, and must mean the same from any working folder.
        once: the keys that apply only when they are given or edited, because the state keeps their effect.
        passing: the options that apply to one start only. In a settings file, they last.
        opens: whether a value lets other machines in, or turns TLS off. That must be given at every start.
        replaces: the remembered options that a new value takes the place of, besides its own.
        optional: the secrets without which the program can start, if a backup has withheld them.
    """

    read: Callable[[Path], dict[str, Any]]
    paths: Collection[str] = ()
    once: Collection[str] = ()
    passing: Collection[str] = ()
    opens: Callable[[str, Any], bool]
    replaces: Callable[[str, Any], Iterable[str]]
    optional: Collection[str] = ()


@dataclass(frozen=True, kw_only=True)
class Memory:
    """The content of `MEMORY_FILE`.

    Attributes:
        file: the settings file, if it can be read again; `owner` is its user's id.
        folder: the working folder, to which that file's paths are relative.
        used: the values that applied.
    """

    file: str = ""
    owner: int = 0
    folder: str = ""
    from_file: Values = field(default_factory=dict)
    options: Values = field(default_factory=dict)
    used: Values = field(default_factory=dict)

    @classmethod
    def read(cls, path: Path) -> Self:
        """Raises OSError, and ValueError or TypeError if the file is damaged."""
        data = read_settings_bytes(path, _MAX_MEMORY_BYTES)
        if len(data) > _MAX_MEMORY_BYTES:
            raise ValueError(f"{path}: expected at most {_MAX_MEMORY_BYTES:,} bytes")
        try:
            stored = json.loads(data)
        except RecursionError as error:
            raise ValueError(f"{path}: nested too deeply") from error
        found = from_stored(cls, stored)
        found = replace(found, from_file={**found.from_file}, options={**found.options}, used={**found.used})
        if problem := find_excess(found.from_file) or find_excess(found.options) or find_excess(found.used):
            raise ValueError(f"{path}: {problem}")
        return found

    def to_bytes(self) -> bytes:
        return json.dumps(asdict(self), indent=1).encode()

    def withhold_secrets(self) -> Self:
        """Return the memory for a backup, which must not open other systems."""

        def withhold(values: Values) -> Values:
            return {key: WITHHELD if _is_secret(key, value) else value for key, value in values.items()}

        return replace(
            self, from_file=withhold(self.from_file), options=withhold(self.options), used=withhold(self.used)
        )


@dataclass(frozen=True, kw_only=True)
class Given:
    """What a start was given: `--config`, other options and variables, `--unset` and `--defaults`."""

    file: Path | None = None
    from_file: Values = field(default_factory=dict)
    options: Values = field(default_factory=dict)
    unset: Collection[str] = ()
    defaults: bool = False


@dataclass(frozen=True, kw_only=True)
class Start:
    """The settings of one start.

    Attributes:
        memory: what to store once the start has succeeded.
        last: what was stored before, if anything.
        recalled: the keys whose values were not given.
    """

    memory: Memory
    last: Memory | None
    recalled: tuple[str, ...]
    warnings: tuple[str, ...]
    rules: Rules

    @property
    def table(self) -> dict[str, Any]:
        """The values, as a settings file has them."""
        return nest(self.memory.used)

    def describe_changes(self) -> list[str]:
        """Return lines for the log: what was recalled or is left out of the file, and each value that has changed."""
        before = self.last.used if self.last else self.memory.used
        now = self.memory.used
        lines = [f"as at the last start: {', '.join(self.recalled)}"] if self.recalled else []
        if unset := [key for key, value in self.memory.options.items() if value is None and self._is_in_file(key)]:
            lines.append(f"left out of {self.memory.file} since --unset, until you give --config: {', '.join(unset)}")
        for key in sorted(before.keys() | now.keys()):
            old, new = before.get(key), now.get(key)
            has_changed = new is None if old == WITHHELD else old != new
            if has_changed and not _matches(key, (*self.rules.once, *self.rules.passing)):
                why = ", since this must be given at every start" if new is None and self.rules.opens(key, old) else ""
                lines.append(f"{key} changes from {_quote(key, old)} to {_quote(key, new)}{why}")
        return lines

    def explain(self, error: Exception) -> str:
        """Return the message of an error in the settings, with the way out if it names a recalled value."""
        words = set(str(error).replace(":", " ").split())
        for key in self.recalled:
            if words & {key, key.rpartition(".")[2]}:
                is_from_file = self._is_in_file(key) and key not in self.memory.options
                source = f"comes from {self.memory.file}" if is_from_file else "is remembered from the last start"
                return f"{error} ({key} {source}: give another, or --unset {key})"
        return str(error)

    def _is_in_file(self, key: str) -> bool:
        return bool(self.memory.file) and key in self.memory.from_file


def read_memory(folder: Path, given: Given) -> Memory | None:
    """Return None if there is none. One that cannot be read raises SettingsError, unless the start can do without."""
    path = folder / MEMORY_FILE
    if not os.access(path, os.F_OK):
        return None
    try:
        return Memory.read(path)
    except (OSError, ValueError, TypeError) as error:
        if given.file or given.defaults:
            return None
        problem = error.strerror if isinstance(error, OSError) else "damaged"
        raise SettingsError(
            f"{path} has the settings of the last start, but cannot be read ({problem}): give --config or --defaults"
        ) from error


def combine(given: Given, last: Memory | None, rules: Rules) -> Start:
    """Work out a start's settings. Raises SettingsError, or whatever `rules.read` raises."""
    before = Memory() if last is None or given.defaults else last
    if given.file is None:
        memory, warnings = _read_again(before, rules)
        edited = {key for key, new in memory.from_file.items() if before.from_file.get(key) not in (new, WITHHELD)}
    else:
        memory, warnings = _of_file(given.file, given.from_file, rules), []
        edited = set(memory.from_file)
    typed = _to_stored(given.options, "", rules)
    new = {key: memory.from_file[key] for key in edited} | typed
    replaced = {other for key, value in new.items() for other in (key, *rules.replaces(key, value))}
    options = {key: value for key, value in before.options.items() if key not in replaced} | typed
    options |= _unset(given.unset, memory.from_file | options, rules)

    explicit = new.keys() if given.file else typed.keys()
    used = {}
    for key, value in (memory.from_file | options).items():
        is_spent = _matches(key, rules.once) and key not in new
        if value is None or is_spent or (rules.opens(key, value) and key not in explicit):
            continue
        if value != WITHHELD:
            used[key] = value
        elif _matches(key, rules.optional):
            warnings.append(_ask_for_secret(key))
        else:
            raise SettingsError(_ask_for_secret(key))
    lasting = {key: value for key, value in options.items() if not _matches(key, (*rules.once, *rules.passing))}
    return Start(
        memory=replace(memory, options=lasting, used=used),
        last=last,
        recalled=tuple(sorted(key for key, value in used.items() if key not in explicit and value != {})),
        warnings=tuple(warnings),
        rules=rules,
    )


def _of_file(file: Path, values: Values, rules: Rules) -> Memory:
    memory = Memory(folder=str(Path.cwd()), from_file=_to_stored(values, "", rules))
    path = str(file.absolute())
    if path.startswith(_STREAMS) or not file.is_file():
        return memory
    return replace(memory, file=path, owner=file.stat().st_uid)


def _read_again(last: Memory, rules: Rules) -> tuple[Memory, list[str]]:
    """Bring the copy of the settings file up to date. If the file is gone, return the copy and a warning."""
    if not last.file:
        return last, []
    file = Path(last.file)
    if not os.access(file, os.R_OK):
        problem = "cannot be read" if os.access(file, os.F_OK) else "is missing"
    elif file.stat().st_uid not in {last.owner, os.geteuid(), 0}:  # anybody can take a free name in /tmp
        problem = "belongs to another user"
    else:
        return replace(last, from_file=_to_stored(flatten(rules.read(file)), last.folder, rules)), []
    return last, [f"settings file {file} {problem}, so its values of the last start apply"]


def _unset(keys: Iterable[str], values: Values, rules: Rules) -> Values:
    """Return None for these keys, and for those of a table among them."""
    unset: Values = {}
    for key in keys:
        found = [each for each in values if each == key or each.startswith(f"{key}.")]
        if not found and not _matches(key, rules.paths):
            known = ", ".join(sorted(each for each, value in values.items() if value not in (None, {})))
            raise SettingsError(f"--unset {key}: that is not set; {f'these are: {known}' if known else 'nothing is'}")
        unset |= dict.fromkeys(found)
    return unset


def _ask_for_secret(key: str) -> str:
    return f"{key} is a secret, which backups leave out: set it again, or give --unset {key}"


def _to_stored(values: Values, folder: str, rules: Rules) -> Values:
    """Convert to JSON's types, and make paths absolute. An empty `folder` is the working one."""
    stored: Values = json.loads(json.dumps(values, default=str))
    for key, value in stored.items():
        if _matches(key, rules.paths) and isinstance(value, str) and value and not value.startswith(("~", "/")):
            stored[key] = str(Path(folder, value).absolute())
    return stored


def flatten(table: Mapping[str, Any], prefix: str = "") -> Values:
    """Give each value of a settings file its full key. An empty table stays a value, since it may turn something on."""
    values: Values = {}
    for name, value in table.items():
        key = prefix + name
        if _is_table(key) and isinstance(value, dict) and value and not any("." in each for each in value):
            values |= flatten(value, f"{key}.")
        else:
            values[key] = value
    return values


def nest(values: Values) -> dict[str, Any]:
    """Undo `flatten`. Where a table should be, a wrong value stays for the program to reject."""
    table: dict[str, Any] = {}
    for key in sorted(values, key=lambda key: key.count(".")):
        *parents, name = key.split(".") if _is_table(key.rpartition(".")[0]) else [key]
        inner = table
        for parent in parents:
            found = inner.setdefault(parent, {})
            inner = found if isinstance(found, dict) else {}
        inner[name] = dict(values[key]) if isinstance(values[key], dict) else values[key]
    return table


def _is_table(key: str) -> bool:
    return _matches(key, _TABLES) and key.count(".") <= 1


def _matches(key: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in patterns)


def _is_secret(key: str, value: object) -> bool:
    text = json.dumps(value)
    has_login = "://" in text and ("@" in text or "?" in text)
    return bool(value) and (has_login or _matches(key, _SECRET_KEYS))


def _quote(key: str, value: object) -> str:
    if value is None:
        return "the default"
    if value and _matches(key, _SECRET_KEYS):
        return "'…'"
    return without_secrets(value) if "://" in json.dumps(value) else repr(value)

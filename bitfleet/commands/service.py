"""`bitfleet service install`: run the aggregator under systemd."""

import os
import re
import shlex
import shutil
import stat
import subprocess
import sys
from pathlib import Path
from typing import Annotated, Final

import typer

from bitfleet.aggregator.commands.serve import ConfigOption
from bitfleet.aggregator.storage.state_dir import default_state_dir, running
from bitfleet.commands.serve import DataOption, check_pictures
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import say
from bitfleet.errors import Error

NAME: Final = "bitfleet.service"
TEMPLATE: Final = Path(__file__).parents[1] / "aggregator.service"
"""A link to the unit in scripts/deploy, which is written for a system's service."""
INSTANCE: Final = "fleet"
SYSTEM_STATE: Final = Path("/var/lib/bitfleet", INSTANCE)
OF_USERS: Final = (
    "Description",
    "ExecStart",
    "UMask",
    "Restart",
    "TimeoutStopSec",
    "LimitNOFILE",
    "NoNewPrivileges",
    "WantedBy",
    "[",
)
"""The lines that a user's service manager can apply without privileges."""


def install(
    *,
    lan: Annotated[bool, typer.Option("--lan", help="Accept devices on other machines.")] = False,
    data: DataOption = None,
    config: ConfigOption = None,
    only_print: Annotated[bool, typer.Option("--print", help="Print the unit, and change nothing.")] = False,
) -> None:
    """Run the aggregator under systemd, now and after every boot. Run it again to change the options.

    It runs as you, with the fleet that 'bitfleet serve' has made. With sudo, it runs in a sandbox as a user of its own,
    with the fleet in /var/lib/bitfleet/fleet.

    Example:
        bitfleet service install --lan
    """
    from bitfleet.aggregator.config import ENVIRONMENT, load, named_state_dir

    state = _state_dir(named_state_dir(config, os.environ))
    load(config, environment={}, overrides={"state_dir": state})
    for variable, key in ENVIRONMENT.items():
        if variable in os.environ and key != "state_dir":
            say(f"the service does not get {variable}: set {key} in a file for --config", label="warning", stderr=True)
    if data is not None:
        check_pictures(data)
    command = [sys.executable, "-P", "-m", "bitfleet", "serve", "--state", str(state), *["--lan"] * lan]
    paths = {option: path.absolute() for option, path in (("--data", data), ("--config", config)) if path}
    text = unit([*command, *(f"{option}={path}" for option, path in paths.items())], for_system=_is_root())
    if only_print:
        print(text, end="")
        return
    _require_systemd()
    for path in (Path(sys.executable), Path(sys.executable).resolve(), TEMPLATE, *paths.values()) if _is_root() else ():
        _require_public(path)
    if state.resolve() in running() and _systemctl("is-active", NAME, check=False):
        raise Error(f"an aggregator is running on {state}: stop it first")
    _file().parent.mkdir(parents=True, exist_ok=True)
    _file().write_text(text, encoding="utf-8")
    for words in (["daemon-reload"], ["enable", NAME], ["restart", NAME]):
        _systemctl(*words)
    if not (_is_root() or _lingers()):
        say("it stops when you log out, unless you run: sudo loginctl enable-linger $USER", label="warning")
    say(f"{_file()} is enabled and starting. Its log: journalctl{' --user' * (not _is_root())} -fu bitfleet")
    sign_in = spell("open") if state == default_state_dir() else spell("open --state", shlex.quote(str(state)))
    say(f"To sign in: {'sudo ' * _is_root()}{sign_in}")


def _state_dir(named: Path | None) -> Path:
    """Return the folder that `serve` would use. A system's service can write only to its own."""
    if not _is_root():
        return (named or default_state_dir()).absolute()
    if named is not None and named.resolve() != SYSTEM_STATE.resolve():
        raise Error(
            f"with sudo, the fleet is in {SYSTEM_STATE}, not in {named}: run this without sudo, or restore a backup"
            " there and remove state_dir and BITFLEET_STATE"
        )
    return SYSTEM_STATE


def uninstall() -> None:
    """Stop the aggregator's service, and remove its unit. The fleet's data is kept."""
    _require_systemd()
    if not _file().exists():
        raise Error(f"{_file()} does not exist: was the service installed {'without' if _is_root() else 'with'} sudo?")
    _systemctl("disable", "--now", NAME)
    _file().unlink()
    _systemctl("daemon-reload")
    say(f"{_file()} is removed")


def unit(command: list[str], *, for_system: bool) -> str:
    text = TEMPLATE.read_text(encoding="utf-8").replace("%i", INSTANCE)
    text = text[text.index("[Unit]") :]
    if not for_system:
        text = "".join(line for line in text.splitlines(keepends=True) if line.startswith(OF_USERS))
        text = text.replace("multi-user.target", "default.target")
    return re.sub(r"(?m)^ExecStart=.*", lambda _: f"ExecStart={' '.join(map(_quoted, command))}", text)


def _quoted(word: str) -> str:
    """Quote a word of a command line, in which systemd would expand % and $ (systemd.syntax(7))."""
    if not word.isprintable():
        raise Error(f"{word}: expected a path without control characters")
    escaped = re.sub(r"([%$])", r"\1\1", re.sub(r'(["\\])', r"\\\1", word))
    return word if re.fullmatch(r"[\w./=-]+", word) else f'"{escaped}"'


def _is_root() -> bool:
    return os.geteuid() == 0


def _file() -> Path:
    own = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config", "systemd", "user").expanduser()
    return (Path("/etc/systemd/system") if _is_root() else own) / NAME


def _require_systemd() -> None:
    if not (Path("/run/systemd/system").is_dir() and shutil.which("systemctl")):
        raise Error(f"systemd does not run on this machine: start '{spell('serve')}' with its own service manager")


def _require_public(path: Path) -> None:
    """The sandbox has its own user, and its own /tmp."""
    closed = [folder for folder in path.parents if not folder.stat().st_mode & stat.S_IXOTH or folder.name == "tmp"]
    if closed or not path.stat().st_mode & stat.S_IROTH:
        raise Error(
            f"the service's own user could not read {(closed or [path])[-1]}: run this without sudo, or move {path}"
            " to a place such as /opt"
        )


def _systemctl(*words: str, check: bool = True) -> int:
    command = ["systemctl", *["--user"] * (not _is_root()), *words]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if check and ran.returncode:
        raise Error(f"{' '.join(command)}: {' '.join(ran.stderr.split())}")
    return ran.returncode


def _lingers() -> bool:
    """Ask that the user's services run without a login."""
    command = ["loginctl", "--no-ask-password", "enable-linger"]
    return bool(shutil.which(command[0])) and subprocess.run(command, capture_output=True, check=False).returncode == 0

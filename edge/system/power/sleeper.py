"""Switches a board off between wakes. `bitfleet-sleep.service` runs this as root, before the agent and the camera.

    awake ──nothing keeps it awake──> once ──both have ended, and the alarm is set──> off
      ↑────────────something keeps it awake, or the alarm fails──┘

While a board is awake, both services run as usual. For a wake, they are started with `--once`.
"""

import fcntl
import logging
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config, read_config
from bitfleet.edge.storage import files
from bitfleet.edge.storage.files import CAMERA_FOLDER, INSTALLED_SETTINGS, MEMBERSHIP_FILE, VISITED_FILE
from bitfleet.edge.system.board import DEVICE_TREE, read_optional, read_text
from bitfleet.edge.system.power import bootloader, policy, supply
from bitfleet.edge.system.power.bootloader import HALTED_W, SETTING, Bootloader, BootloaderError
from bitfleet.edge.system.power.supply import Battery, Halt
from bitfleet.edge.system.waiting import READY, RUN_FOLDER, notify

# --- The alarm that switches the board on again ---

CLOCK: Final = Path("/sys/class/rtc/rtc0")
SHORTEST_SLEEP_S: Final = 30
"""An alarm that rings while the board is still shutting down is lost, and the board would stay off."""
COMMAND_S: Final = 30.0


class AlarmError(Exception):
    """The alarm is not known to be set, so the board must stay on."""


def set_alarm(sleep_s: float, command: Sequence[str] = (), clock: Path = CLOCK) -> float:
    """Set the alarm with `command`, or else in the real-time clock. Returns its Unix time. Raises AlarmError."""
    seconds = max(SHORTEST_SLEEP_S, round(sleep_s))
    wake_at = int(time.time()) + seconds
    if command:
        _run_sleep_command(command, seconds, wake_at)
    else:
        _set_clock(clock, seconds)
    return wake_at


def check_clock(clock: Path) -> None:
    if not (clock / "wakealarm").exists():
        raise AlarmError("this board has no real-time clock with an alarm: set sleep_command")


def _set_clock(clock: Path, seconds: int) -> None:
    """The alarm is relative, because the clock may never have been set. A pending one has to be cleared first."""
    file = clock / "wakealarm"
    check_clock(clock)
    try:
        file.write_text("0", encoding="ascii")
        file.write_text(f"+{seconds}", encoding="ascii")
        rings_at = read_text(file)
    except OSError as error:
        raise AlarmError(f"{file}: {error.strerror}") from error
    now = read_optional(clock / "since_epoch")
    if not (rings_at.isdecimal() and now.isdecimal() and seconds / 2 < int(rings_at) - int(now) <= seconds):
        raise AlarmError(f"{file}: the clock did not keep the alarm")


def _run_sleep_command(command: Sequence[str], seconds: int, wake_at: int) -> None:
    when = datetime.fromtimestamp(wake_at, UTC).astimezone().isoformat()
    variables = {"BITFLEET_SLEEP_S": str(seconds), "BITFLEET_WAKE_AT": when}
    try:
        ran = subprocess.run(
            command, stdin=subprocess.DEVNULL, env=os.environ | variables, timeout=COMMAND_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise AlarmError(f"sleep_command did not finish in {COMMAND_S:g} s") from None
    except OSError as error:
        raise AlarmError(f"sleep_command: {error.strerror}") from error
    if ran.returncode:
        raise AlarmError(f"sleep_command exited with status {ran.returncode}")


# --- The sleeper ---

log = logging.getLogger(__name__)

AGENT: Final = "bitfleet-edge.service"
CAMERA: Final = "bitfleet-camera.service"
AWAKE_FILE: Final = "bitfleet-awake"
AWAKE_S: Final = 600.0
"""How long a board stays on after its owner has switched it on or used its page, and after a failed alarm."""
EARLY_S: Final = 30.0
"""A boot this long after switching off, and this long before the alarm, was the owner's."""
WAKE_S: Final = 120.0
"""After this long, a service that has not reported its end is waited for only while it runs."""
LONGEST_WAKE_S: Final = 3 * 3600.0
"""Longer than the agent stays for training."""
POLL_S: Final = 0.2
AWAKE_POLL_S: Final = 10.0
LOGIN_CLASSES: Final = frozenset({"user", "user-early", "user-light", "user-early-light"})
"""systemd also has sessions for lingering users, cron jobs and login screens."""


@dataclass(frozen=True, slots=True)
class Sleep:
    """The last sleep, in Unix times."""

    began_at: float
    alarm_at: float


def is_owners_boot(last: Sleep | None, booted_at: float) -> bool:
    """A clock that stood still, and a power cut during a wake, both look like the alarm. That saves the battery."""
    return last is None or last.began_at + EARLY_S < booted_at < last.alarm_at - EARLY_S


class Board:
    """The operating system, whose files are below `root`."""

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root

    def monotonic(self) -> float:
        """Return the seconds since the boot."""
        return time.monotonic()

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)

    def path(self, absolute: str | Path) -> Path:
        return self.root / Path(absolute).relative_to("/")

    def systemctl(self, *words: str) -> bool:
        return subprocess.run(["systemctl", "--quiet", *words], check=False).returncode == 0  # noqa: S607

    def shut_down(self, verb: str) -> str:
        """Begin a `poweroff` or `reboot`. Returns why that has not happened, or an empty string.

        systemctl's own check for inhibitors would also object to a login that has ended, but has left a process.
        """
        for inhibitor in map(_values, self.path("/run/systemd/inhibit").glob("*")):
            if "shutdown" in inhibitor.get("WHAT", "").split(":") and inhibitor.get("MODE") == "block":
                return f"{inhibitor.get('WHO', 'another program')} inhibits the shutdown"
        return "" if self.systemctl(verb, "--check-inhibitors=no") else "systemd rejected the shutdown"

    def why_awake(self) -> str:
        """Say what keeps the board on, or return an empty string."""
        if any(any(self.path(boot).glob(f"{AWAKE_FILE}*")) for boot in ("/boot/firmware", "/boot")):
            return f"the boot partition has the file {AWAKE_FILE}"
        if any(_is_login(each) for each in self.path("/run/systemd/sessions").glob("*")):
            return "somebody is logged in"
        return "packages are being installed" if _is_locked(self.path("/var/lib/dpkg/lock-frontend")) else ""


def _is_login(session: Path) -> bool:
    """A session is `closing` after its logout, for as long as one of its processes remains."""
    values = _values(session)
    return session.is_file() and values.get("CLASS", "user") in LOGIN_CLASSES and values.get("STATE") != "closing"


def _values(file: Path) -> dict[str, str]:
    """Read one of logind's files. The pipes beside them would block."""
    lines = read_optional(file).splitlines() if file.is_file() else []
    return dict(line.split("=", 1) for line in lines if "=" in line)


def _is_locked(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError | PermissionError)
    return False


class Sleeper:
    """Runs one board from its boot until it is switched off."""

    def __init__(self, config: Config, board: Board) -> None:
        self._config = config
        self._board = board
        self._battery = Battery(config, saves=False)  # root must not write into the agent's folder
        self._sleep_file = board.path("/var/lib/bitfleet-sleep/sleep.json")
        self._once_file = board.path("/run/bitfleet-sleep/once")
        self._changed_file = board.path("/var/lib/bitfleet-sleep/bootloader-before.conf")
        self._halt = Halt()
        self._to_change: Bootloader | None = None
        self._will_wake = True
        self._awake_until_s = 0.0
        self._visited_at = self._visit()

    def run(self) -> None:
        """Return once the board is shutting down."""
        self._battery.look()
        booted_at = time.time() - self._board.monotonic()
        is_attended = (
            is_owners_boot(files.load_numbers(self._sleep_file, Sleep), booted_at) and not self._battery.is_low
        )
        if is_attended:
            self._stay_awake()
        self._inspect(is_attended=is_attended)
        self._choose(once=not self._why_awake())
        notify(READY)
        while not (self._once_file.exists() and self._finish_wake()):
            self._restart(once=False)
            self._wait_while_awake()
            self._restart(once=True)

    def _finish_wake(self) -> bool:
        """Wait for the services, and switch off. Returns False if the board has to stay on."""
        began_s = self._board.monotonic()
        while not self._why_awake():
            passed_s = self._board.monotonic() - began_s
            working = [unit for unit in self._units() if not self._done_file(unit).exists()]
            if passed_s > WAKE_S:
                working = [unit for unit in working if self._board.systemctl("is-active", unit)]
            if not working or passed_s > LONGEST_WAKE_S:
                return self._switch_off()
            self._board.wait(POLL_S if passed_s < WAKE_S else AWAKE_POLL_S)
        return False

    def _switch_off(self) -> bool:
        """Return whether the board is shutting down."""
        self._battery.look()
        if self._to_change is not None and self._change_bootloader(self._to_change):
            if not self._board.shut_down("reboot"):
                return True
        elif self._will_wake and self._sleep():
            return True
        self._stay_awake()
        return False

    def _sleep(self) -> bool:
        supply = replace(self._battery.supply, off_w=self._config.off_w or self._halt.off_w)
        sleep_s = policy.next_sleep_s(supply, self._battery.percent)
        try:
            alarm_at = set_alarm(sleep_s, self._config.sleep_command, self._board.path(CLOCK))
        except AlarmError as error:
            self._report_staying_on(str(error))
            return False
        files.save_numbers(self._sleep_file, Sleep(time.time(), alarm_at))
        log.info("sleeps for %.0f s", alarm_at - time.time())
        if why := self._board.shut_down("poweroff"):
            self._report_staying_on(why)
        return not why

    def _inspect(self, *, is_attended: bool) -> None:
        """Publish what switching off will achieve, before the agent starts."""
        self._report(Halt())
        try:
            if not self._config.sleep_command:
                check_clock(self._board.path(CLOCK))
            found = bootloader.read(self._board.path(DEVICE_TREE)) if self._config.depends_on_bootloader else None
        except AlarmError as error:
            self._report_staying_on(str(error))
        except BootloaderError as error:
            problem = f"it may draw {HALTED_W} W while asleep: its bootloader cannot be read ({error})"
            self._report(Halt(HALTED_W, problem=f"{problem}. Install rpi-eeprom, or measure the power and set off_w"))
        else:
            if found is not None and not found.powers_off:
                self._plan_change(found, is_attended=is_attended)

    def _plan_change(self, found: Bootloader, *, is_attended: bool) -> None:
        """The change waits for the end of the wake, because a first boot may still install packages and reboot."""
        if self._changed_file.exists():
            self._keep_bootloader(found, "the change has been tried before")
        elif not is_attended:  # after a wake by the alarm, nobody may be there to repair a failed write
            self._keep_bootloader(found, "that needs a start by hand, with a charged battery")
        else:
            try:
                found.check_safe()
            except BootloaderError as error:
                self._keep_bootloader(found, str(error))
            else:
                self._to_change = found

    def _change_bootloader(self, found: Bootloader) -> bool:
        """Return whether only a reboot is missing. The attempt is recorded first, so that it never becomes a loop."""
        if self._changed_file.exists():
            return True
        if self._battery.is_low:
            self._keep_bootloader(found, "the battery is low")
            return False
        try:
            write_atomic(self._changed_file, found.configuration.encode())
            found.set_power_off()
        except (BootloaderError, OSError) as error:
            self._keep_bootloader(found, str(error))
            return False
        log.info("has set %s=1 in the bootloader", SETTING)
        return True

    def _keep_bootloader(self, found: Bootloader, why: str) -> None:
        self._to_change = None
        self._will_wake = found.wakes
        advice = f"Set {SETTING}=1 with 'sudo rpi-eeprom-config --edit'. The bootloader was left as it is: {why}"
        if found.wakes:
            self._report(Halt(HALTED_W, problem=f"it draws about {HALTED_W} W while asleep. {advice}"))
        else:
            self._report_staying_on(f"its bootloader might not wake it. {advice}")

    def _report_staying_on(self, why: str) -> None:
        self._report(replace(self._halt, stays_on=True, problem=f"it cannot switch itself off: {why}"))

    def _report(self, found: Halt) -> None:
        if found.problem:
            log.error("%s", found.problem)
        self._halt = found
        supply.save_halt(self._board.path(supply.HALT_FILE), found)

    def _wait_while_awake(self) -> None:
        logged = ""
        while why := self._why_awake():
            if why != logged:
                log.info("stays on: %s", why)
            logged = why
            self._board.wait(AWAKE_POLL_S)

    def _why_awake(self) -> str:
        if (visited_at := self._visit()) != self._visited_at:
            self._visited_at = visited_at
            self._stay_awake()
        if self._board.monotonic() < self._awake_until_s:
            return f"for {AWAKE_S / 60:.0f} minutes, and while the camera's page is in use"
        return self._board.why_awake()

    def _stay_awake(self) -> None:
        self._awake_until_s = self._board.monotonic() + AWAKE_S

    def _visit(self) -> float:
        try:
            return (self._config.state_dir / CAMERA_FOLDER / VISITED_FILE).stat().st_mtime
        except OSError:
            return 0.0

    def _units(self) -> list[str]:
        """List the services whose conditions let them start."""
        has_fleet = (self._config.state_dir / MEMBERSHIP_FILE).exists() or self._config.token_path.exists()
        return [unit for unit, runs in ((AGENT, has_fleet), (CAMERA, self._config.camera is not None)) if runs]

    def _done_file(self, unit: str) -> Path:
        return self._board.path(RUN_FOLDER) / f"{unit}.done"

    def _choose(self, *, once: bool) -> None:
        """Set the option that both services start with."""
        for unit in (AGENT, CAMERA):
            self._done_file(unit).unlink(missing_ok=True)
        if once:
            write_atomic(self._once_file, b"ONCE=--once\n", lasting=False)
        else:
            self._once_file.unlink(missing_ok=True)

    def _restart(self, *, once: bool) -> None:
        if once != self._once_file.exists():
            self._choose(once=once)
            self._board.systemctl("restart", AGENT, CAMERA)


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    try:
        config = read_config(INSTALLED_SETTINGS)
    except ConfigError as error:
        sys.exit(f"error: {error}")
    if config.sleep_s:
        Sleeper(config, Board()).run()
    else:
        notify(READY)


if __name__ == "__main__":
    main()

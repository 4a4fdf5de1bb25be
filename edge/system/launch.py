#!/usr/lib/bitfleet-edge/python3 -I
"""Chooses and starts the agent. Uses only the standard library, because this file outlives every agent version.

    slot/                           beside this file: the agent of the system's package, never updated in place
    <state>/agent/a, b              newer ones, put there by `edge.agent.slots`
    <state>/agent/current → a | b   the one that passed its trial; without it, the packaged agent runs
    <state>/agent/trial → a | b     the one to try: it runs once, and is killed unless it passes in time

There is no rollback step that could fail: an agent that does not pass is simply never started again. A slot contains
`site`, which becomes the Python path, and `slot.json` with the agent and Python versions.
"""

import json
import os
import re
import signal
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
SYSTEM = HERE / "slot"
STATE = Path(os.environ.get("STATE_DIRECTORY", "/var/lib/bitfleet-edge"))
SLOTS = STATE / "agent"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

TRIAL_S = 120
"""Including systemd's restart delay and the previous agent's startup, a device is back within three minutes."""
STARTS = 5
"""After more than this many consecutive runs shorter than a minute, the packaged agent runs instead."""


def main() -> None:
    """Replace this process with the agent, passing on the arguments. The command `bitfleet` is a link to this file."""
    slot, role = chosen(serves=sys.argv[1:2] == ["run"])
    if role == "trial":
        signal.alarm(TRIAL_S)  # survives exec, and kills the agent unless it cancels the alarm
    variables = {"LAUNCHER": str(Path(__file__).resolve()), "SLOTS": str(SLOTS), "SLOT": str(slot), "ROLE": role}
    environment = os.environ | {f"BITFLEET_{name}": value for name, value in variables.items()}
    environment |= {"PYTHONPATH": str(slot / "site"), "PYTHONSAFEPATH": "1", "PYTHONNOUSERSITE": "1"}
    os.execve(sys.executable, [sys.executable, "-m", "bitfleet", *sys.argv[1:]], environment)  # noqa: S606 (no shell)


def chosen(*, serves: bool) -> tuple[Path, str]:
    """The slot to run, and its role: `proven`, on `trial`, or `rescue` after too many crashes.

    Only starts of the service count as trials or crashes. Commands run by the user do not.
    """
    if not is_own():
        return SYSTEM, "proven"
    if serves:
        trial = linked("trial")
        if taken("trial") and trial is not None:
            return trial, "trial"
    current = linked("current")
    if current is None:
        return SYSTEM, "proven"
    return (SYSTEM, "rescue") if serves and started() > STARTS else (current, "proven")


def is_own() -> bool:
    """Whether this user owns the state: root must not run what the agent's user could have written."""
    try:
        return STATE.stat().st_uid == os.geteuid()
    except OSError:
        return False


def linked(name: str) -> Path | None:
    """Return a link's slot if it is complete, built for this Python, and not older than the packaged agent."""
    slot = (SLOTS / name).resolve()
    try:
        facts = json.loads((slot / "slot.json").read_bytes())
        fits = facts["python"] == f"{sys.version_info.major}.{sys.version_info.minor}"
        return slot if fits and release(facts) >= release(json.loads((SYSTEM / "slot.json").read_bytes())) else None
    except (OSError, ValueError, LookupError, TypeError):
        return None


def release(facts: dict[str, str]) -> list[int]:
    """The leading numbers of a version."""
    return [int(number) for number in re.split(r"[^\d.]", facts["version"])[0].strip(".").split(".")]


def taken(name: str) -> bool:
    """Durably remove a link, so that an agent is never tried twice. Returns False if it is missing or that fails."""
    try:
        (SLOTS / name).unlink()
        folder = os.open(SLOTS, os.O_RDONLY)
        os.fsync(folder)
        os.close(folder)
    except OSError:
        return False
    return True


def started() -> int:
    """Count consecutive starts, as one byte each in a file that the agent removes once it has run long enough.

    The count begins again after a boot, because a power cut is no crash.
    """
    try:
        boot = BOOT_ID.read_bytes() if BOOT_ID.exists() else b""
        last = SLOTS / "boot"
        is_known = last.exists()
        is_new_boot = is_known and last.read_bytes() != boot
        if is_new_boot or not is_known:
            last.write_bytes(boot)
        with (SLOTS / "starts").open("wb" if is_new_boot else "ab") as file:
            file.write(b".")
            return file.tell()
    except OSError:
        return 0  # start even if the card is full or read-only


if __name__ == "__main__":
    main()

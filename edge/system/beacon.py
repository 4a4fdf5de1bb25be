"""Shows what the agent is waiting for, with a line on the console and a blinking activity LED.

It runs as root while the agent's file exists (`edge/system/waiting.py`). It uses only the standard library, because a
board may wait for a long time. The agent's user can write the file, so symlinks are not followed and only printable
text reaches the console.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

LEDS = Path("/sys/class/leds")
ACTIVITY = ("ACT", "led0", "led-act")
"""Names of the LED in Raspberry Pi OS, in its versions before 2022, and in Debian."""
HALF_PERIOD_S = 0.5
MAX_BYTES = 1000


def show(waiting: Path, leds: Path = LEDS, half_period_s: float = HALF_PERIOD_S) -> None:
    """Print each new line of `waiting` and blink until the file is gone."""
    printed = ""
    with blinking(leds) as toggle:
        while line := read_line(waiting):
            if line != printed:
                print(f"bitfleet: {line}", flush=True)
                printed = line
            toggle()
            time.sleep(half_period_s)


def read_line(path: Path) -> str:
    """The file's text without control characters; empty if there is no file."""
    try:
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            text = file.read(MAX_BYTES).decode(errors="replace")
    except OSError:
        return ""
    return "".join(letter if letter.isprintable() else " " for letter in text).strip()


@contextmanager
def blinking(leds: Path) -> Iterator[Callable[[], None]]:
    """Yields a function that toggles the activity LED, if there is one; restores the LED afterwards."""
    led = next((leds / name for name in ACTIVITY if (leds / name / "trigger").exists()), None)
    if led is None:
        yield lambda: None
        return
    trigger = led / "trigger"
    brightness = led / "brightness"
    before = trigger.read_text(encoding="utf-8").partition("[")[2].partition("]")[0]  # none timer [mmc0] …
    lit = False

    def toggle() -> None:
        nonlocal lit
        lit = not lit
        brightness.write_text(str(int(lit)), encoding="utf-8")

    trigger.write_text("none", encoding="utf-8")
    try:
        yield toggle
    finally:
        with suppress(OSError):
            trigger.write_text(before or "none", encoding="utf-8")


if __name__ == "__main__":
    show(Path(sys.argv[1]))

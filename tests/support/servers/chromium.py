"""Starts the system's Chromium, preferably the headless shell, which takes a third less time."""

from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, expect, sync_playwright
from support.servers.programs import find, needs

SHORT_LIVED = "--max-optimized-bytecode-size=0 --no-maglev --no-flush-bytecode"
"""Pages are closed before optimizing their scripts pays off, and the next page needs the same scripts."""
ARGUMENTS = ("--no-sandbox", "--disable-gpu", "--process-per-site", f"--js-flags={SHORT_LIVED}")


@contextmanager
def chromium(*arguments: str) -> Iterator[Browser]:
    """Run a browser for the duration of the block."""
    program = find("chromium-headless-shell") or needs("chromium")
    expect.set_options(timeout=20_000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=[*ARGUMENTS, *arguments])
        yield browser
        browser.close()

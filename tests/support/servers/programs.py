"""External programs that the suite needs. If one is missing, its tests are skipped; in CI, the run does not start."""

from pathlib import Path

import pytest
from bitfleet.machine import installed

HEADERS = ("mosquitto.h", "curl/curl.h", "cjson/cJSON.h", "sodium.h", "openssl/evp.h")
"""Headers of C libraries, which are looked up like programs."""
PROGRAMS = (
    "mosquitto",
    "initdb",
    "pgbouncer",
    "nginx",
    "curl",
    "prometheus",
    "chromium-headless-shell",
    "node",
    "gcc",
    "aarch64-linux-gnu-gcc",
    "qemu-aarch64",
    "mcopy",
    "xz",
    "zstd",
    "dpkg-deb",
    "systemd-analyze",
    "make",
    "upsd",
    "sshd",
    "umockdev-wrapper",
    *HEADERS,
)


def find(program: str) -> str | None:
    """The path of `program`, which may be a header, or None."""
    if program.endswith(".h"):
        folders = [Path("/usr/include"), Path("/usr/local/include"), *Path("/usr/include").glob("*-linux-gnu")]
        return next((str(folder / program) for folder in folders if (folder / program).is_file()), None)
    return installed.find(program)


def needs(program: str) -> str:
    """Return the path of `program`, or skip the test."""
    path = find(program)
    if path is None:
        pytest.skip(f"{program} is not installed")
    return path


needs_mosquitto = pytest.mark.skipif(find("mosquitto") is None, reason="the program mosquitto is not installed")

"""External programs that the suite uses. A test that lacks one is skipped; in CI, it fails.

`needs` returns a program's path. A test need not call it, because it may start a program through a fixture, the product
or a child process: `pytest_runtest_makereport` also skips a test whose failure names a program that is missing here.
"""

import os
import re
import subprocess
import traceback
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import NoReturn

import pytest

from bitfleet.provisioning import machine

CI = os.environ.get("CI") == "true"
HEADERS = {
    "mosquitto.h": "libmosquitto-dev",
    "curl/curl.h": "libcurl4-openssl-dev",
    "cjson/cJSON.h": "libcjson-dev",
    "sodium.h": "libsodium-dev",
    "openssl/evp.h": "libssl-dev",
}
"""Headers of C libraries, which are looked up like programs."""
RTSP_SERVER = "GstRtspServer-1.0.typelib"
PROGRAMS = {
    "mosquitto": "mosquitto",
    "initdb": "postgresql",
    "pgbouncer": "pgbouncer",
    "nginx": "nginx-light",
    "curl": "curl",
    "prometheus": "prometheus",
    "chromium-headless-shell": "chromium-headless-shell",
    "node": "nodejs",
    "gcc": "gcc",
    "aarch64-linux-gnu-gcc": "gcc-aarch64-linux-gnu",
    "qemu-aarch64": "qemu-user",
    "mcopy": "mtools",
    "netplan": "netplan.io",
    "xz": "xz-utils",
    "zstd": "zstd",
    "dpkg-deb": "dpkg",
    "systemd-analyze": "systemd",
    "systemd-sysusers": "systemd",
    "make": "make",
    "upsd": "nut-server",
    "ssh": "openssh-client",
    "ssh-keygen": "openssh-client",
    "sshd": "openssh-server",
    "umockdev-wrapper": "umockdev",
    "ip": "iproute2",
    "ps": "procps",
    "buildah": "buildah",
    "bwrap": "bubblewrap",
    "mmdebstrap": "mmdebstrap",
    RTSP_SERVER: "gir1.2-gst-rtsp-server-1.0",
    **HEADERS,
}
"""Debian's packages, by program."""
COMPLAINTS = (
    r"No such file or directory: '(\S*/)?{program}'",
    r"\b{program}\W? ?(No such file or directory|(command )?not found)",
    r"\b{program}(': the program)? is not installed",
    r"\b{program} did not start",
    r"\b(install|apt-get install[\w .-]*) {package}(?![\w-])",
)
"""How Python, shells, compilers and our own programs report that a program is missing."""


def find(program: str) -> str | None:
    """The path of `program`, which may be a header or a GObject library, or None."""
    if program.endswith(".h"):
        folders = [Path("/usr/include"), Path("/usr/local/include"), *Path("/usr/include").glob("*-linux-gnu")]
    elif program.endswith(".typelib"):
        folders = list(Path("/usr/lib").glob("*/girepository-1.0"))
    elif program == "mosquitto" and _is_mosquitto_confined():
        return None
    else:
        return machine.find_program(program)
    return next((str(folder / program) for folder in folders if (folder / program).is_file()), None)


@cache
def _is_mosquitto_confined() -> bool:
    """Whether Mosquitto cannot read a test's settings. If it can, it rejects the unknown one by name, and exits."""
    program = machine.find_program("mosquitto")
    if program is None:
        return False
    with NamedTemporaryFile(suffix=".conf", buffering=0) as settings:
        settings.write(b"no_such_setting true\n")
        ran = subprocess.run([program, "-c", settings.name], capture_output=True, check=False)
    return b"no_such_setting" not in ran.stdout + ran.stderr


def _why_missing(program: str) -> str:
    if program == "mosquitto" and _is_mosquitto_confined():
        return "mosquitto cannot start here: see docs/guides/secure.md"
    return f"{program} is not installed"


def missing() -> list[str]:
    return [program for program in PROGRAMS if find(program) is None]


def skip_outside_ci(reason: str) -> NoReturn:
    if CI:
        pytest.fail(reason)
    pytest.skip(reason)


def needs(program: str) -> str:
    """Return the path of `program`, or end the test."""
    return find(program) or skip_outside_ci(_why_missing(program))


needs_mosquitto = pytest.mark.skipif(not CI and find("mosquitto") is None, reason=_why_missing("mosquitto"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and call.excinfo and not CI:
        output = "\n".join([*_messages(call.excinfo.value), report.capstderr, report.caplog])
        if program := _blamed(output):
            report.outcome = "skipped"
            report.longrepr = (str(item.path), (item.location[1] or 0) + 1, _why_missing(program))
    return report


def _messages(error: BaseException) -> Iterator[str]:
    """The messages of an error and its causes, and a failed child's output. Source lines could name any program."""
    yield from traceback.format_exception(error, limit=0)
    if isinstance(error, subprocess.CalledProcessError):
        yield os.fsdecode(error.stderr or "")


def _blamed(output: str) -> str | None:
    for program in missing():
        complaint = "|".join(COMPLAINTS).format(program=re.escape(program), package=re.escape(PROGRAMS[program]))
        if re.search(complaint, output, re.IGNORECASE):
            return program
    return None

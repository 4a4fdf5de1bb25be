"""The commit of the last release, whose code some tests take from git."""

import subprocess

from compatibility import release
from compatibility.behaviour import SNAPSHOTS
from support.servers.programs import needs, skip_outside_ci


def last_release() -> str:
    (record,) = SNAPSHOTS.glob("*/surface.json")
    command = [needs("git"), "rev-list", "--no-walk", record.parent.name, "--"]
    listed = subprocess.run(command, cwd=release.ROOT, capture_output=True, text=True, check=False)
    if listed.returncode:
        skip_outside_ci("needs the full git history")
    return listed.stdout.split()[0]

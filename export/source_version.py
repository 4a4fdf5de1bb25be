"""The version of a source tree, from its tags and commits. setuptools runs this file, so it imports nothing of ours.

    0.2.0                      the commit with the tag v0.2.0
    0.2.0.20270105.93012       a later commit, made on 5 January 2027 at 09:30:12 UTC
    0.2.0.20270105.93012+dirty that commit with uncommitted changes

Numbers alone sort the same way in pip, dpkg, Home Assistant and on devices (BF-085). The commit's time, unlike a count
of commits, is also known to a shallow clone and to an archive.
"""

import os
import re
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
ARCHIVED: Final = "$Format:%ct %(describe:tags,match=v[0-9]*)$"
"""`git archive` fills this in."""
PREVIEWS: Final = "0.1.0"
"""The version of every commit before the first release."""
INSTALLED: Final = ("aggregator", "edge", "export", "protocol", "bitfleet", "pyproject.toml")
_RELEASE: Final = r"\d+\.\d+\.\d+"


def version() -> str:
    """Return BITFLEET_VERSION if it is set, or else the version of this clone, archive or source distribution."""
    if given := os.environ.get("BITFLEET_VERSION"):
        return given
    if committed := _git("log", "-1", "--no-show-signature", "--format=%ct"):
        changed = _git("status", "--porcelain", "--untracked-files=no", *INSTALLED)
        return _of_commit(committed, _git("describe", "--tags", "--match=v[0-9]*")) + ("+dirty" if changed else "")
    if ARCHIVED[0].isdigit():
        committed, _, described = ARCHIVED.partition(" ")
        return _of_commit(committed, described)
    return _first("PKG-INFO", r"^Version: (\S+)") or f"{_last_release()}+unknown"


def _of_commit(committed: str, described: str) -> str:
    """Combine a commit's time in seconds with the output of `git describe`, which is empty without tags."""
    tagged = re.fullmatch(rf"v({_RELEASE})(-\d+-g\w+)?", described)
    if tagged and not tagged[2]:
        return tagged[1]
    time = datetime.fromtimestamp(int(committed), UTC)
    return f"{tagged[1] if tagged else _last_release()}.{time:%Y%m%d}.{int(f'{time:%H%M%S}')}"


def _last_release() -> str:
    return _first("CHANGELOG.md", rf"^## ({_RELEASE})\b(?!.*not released)") or PREVIEWS


def _first(file: str, pattern: str) -> str:
    path = ROOT / file
    found = re.search(pattern, path.read_text(encoding="utf-8"), re.MULTILINE) if path.exists() else None
    return found[1] if found else ""


def _git(*arguments: str) -> str:
    """Return git's output, or nothing if it fails. An archive may be unpacked inside somebody else's repository."""
    command = ["git", "--no-optional-locks", "--git-dir=.git", *arguments]
    try:
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""

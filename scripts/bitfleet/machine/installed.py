"""Finds programs that are installed on this machine."""

import os
import shutil
from pathlib import Path


def find(program: str) -> str | None:
    """Look for a program on the PATH, in the sbin folders, and in Debian's folder of PostgreSQL commands."""
    elsewhere = ["/usr/sbin", "/usr/local/sbin", *map(str, Path("/usr/lib/postgresql").glob("*/bin"))]
    return shutil.which(program) or shutil.which(program, path=os.pathsep.join(elsewhere))

"""One wheel serves every Python from 3.11 on."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes
ROOT = Path(__file__).parents[2]
PROJECT = """
import setuptools
from distutils.core import run_setup

project = run_setup("setup.py", stop_after="config")
"""
TAG = f"""{PROJECT}
wheel = project.get_command_obj("bdist_wheel")
wheel.ensure_finalized()
print(*wheel.get_tag()[:2])
"""
FILES = f"""{PROJECT}
from os.path import relpath

build = project.get_command_obj("build_py")
build.ensure_finalized()
print(*map(relpath, build.get_source_files()))
for _, folder, _, names in build.get_data_files_without_manifest():
    print(*(relpath(folder + "/" + name) for name in names))
"""


def test_its_tag_names_the_stable_interface() -> None:
    told = subprocess.run([sys.executable, "-c", TAG], cwd=ROOT, capture_output=True, text=True, check=True)
    assert told.stdout == "cp311 abi3\n"


def test_it_has_every_file_of_the_packages() -> None:
    def listed(*command: str) -> set[str]:
        return set(subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split())

    packages = "aggregator", "edge", "export", "protocol", "bitfleet"
    tracked = listed("git", "ls-files", *packages, ":!*/.git*", ":!*/.shellcheckrc")
    tracked -= {f"bitfleet/{package}" for package in packages}  # links
    assert tracked - listed(sys.executable, "-c", FILES) == set()

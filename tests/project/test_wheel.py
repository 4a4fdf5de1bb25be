"""One wheel serves every Python from 3.11 on."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes
TAG = """
from setuptools import Distribution

project = Distribution()
project.parse_config_files()
wheel = project.get_command_obj("bdist_wheel")
wheel.ensure_finalized()
print(*wheel.get_tag()[:2])
"""


def test_its_tag_names_the_stable_interface() -> None:
    root = Path(__file__).parents[2]
    told = subprocess.run([sys.executable, "-c", TAG], cwd=root, capture_output=True, text=True, check=True)
    assert told.stdout == "cp311 abi3\n"

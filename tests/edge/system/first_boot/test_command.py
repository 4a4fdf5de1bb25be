"""What systemd runs before the agent's first start."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes
LOADED = (
    "import runpy, sys; runpy.run_module('bitfleet.edge.system.first_boot', run_name='__main__'); print(*sys.modules)"
)


def test_the_first_boot_does_not_load_the_agent():
    """That would take a Raspberry Pi 3 many seconds, and the service then loads it again."""
    modules = subprocess.run([sys.executable, "-c", LOADED], capture_output=True, text=True, check=True).stdout.split()
    assert "bitfleet.edge.settings.config" in modules
    assert not {"bitfleet.edge.agent.loop", "onnxruntime", "typer"} & set(modules)

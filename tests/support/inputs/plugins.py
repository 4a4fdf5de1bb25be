"""Plug-ins for tests: registered in this process, or installed in a folder as pip would."""

import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from bitfleet.common.entry_points import load_installed
from bitfleet.protocol import plugins
from bitfleet.protocol.plugins import PREFIX, Kind, Plugin


@contextmanager
def registered(kind: Kind, name: str, instance: object) -> Iterator[str]:
    """Yield the plug-in's name in settings."""
    plugins.register(Plugin(kind, PREFIX + name, instance))
    try:
        yield PREFIX + name
    finally:
        plugins.unregister(kind, PREFIX + name)


def install(site: Path, package: str, entry_points: str, more_code: str = "") -> Path:
    """Install `own_methods.py` as a package with this `entry_points.txt`, and return the folder for Python's path."""
    metadata = site / f"{package}-1.0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text(entry_points)
    module = shutil.copyfile(Path(__file__).with_name("own_methods.py"), site / f"{package}.py")
    module.write_text(module.read_text() + more_code)
    return site


@contextmanager
def on_path(site: Path) -> Iterator[None]:
    """Let this process find the packages in a folder, as if it had just started, and forget them afterwards."""
    load_installed.cache_clear()
    with (
        patch.object(sys, "path", [str(site), *sys.path]),
        patch.dict(plugins._REGISTERED),
        patch.dict(plugins._UNUSABLE),
    ):
        yield
    for module in site.glob("*.py"):
        sys.modules.pop(module.stem, None)

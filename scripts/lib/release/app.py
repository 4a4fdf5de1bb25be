"""Assembles the repository of the Home Assistant app. The supervisor builds the image from it, without a compiler.

The app's folder has everything that the Containerfile needs, so the release builds its other images there too.
"""

import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from bitfleet.provisioning.source import ROOT, copy_source
from release.images import CONTAINERFILE

FOLDER: Final = "bitfleet"
DOCKERFILE: Final = "Dockerfile"
BUILT_WITH: Final = (
    "protocol/errors.py",
    "scripts/deploy/container",
    "bitfleet/provisioning/package/libraries.py",
    "bitfleet/provisioning/package/locks",
)


def assemble(repository: Path, version: str, wheels: Iterable[Path]) -> Path:
    """Write the repository, and return the app's folder in it."""
    app = repository / FOLDER
    shutil.copytree(ROOT / "scripts/deploy/home-assistant", app)
    (repository / "repository.yaml").write_text("name: bitfleet\n")
    settings = (app / "config.yaml").read_text().partition("\n")[2]
    (app / "config.yaml").write_text(settings.replace("@VERSION@", version))
    recipe = CONTAINERFILE.read_text().replace("COPY --from=compiled /dist", "COPY dist")  # the released wheels
    (app / DOCKERFILE).write_text(f"{recipe}\nFROM home-assistant\nLABEL org.opencontainers.image.version={version}\n")
    shutil.copyfile(ROOT / "CHANGELOG.md", app / "CHANGELOG.md")
    copy_source(app, *BUILT_WITH)
    (app / "dist").mkdir()
    for wheel in wheels:
        shutil.copyfile(wheel, app / "dist" / wheel.name)
    for path in repository.rglob("*"):
        path.chmod(0o755 if path.is_dir() else 0o644)
    return app

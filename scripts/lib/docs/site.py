"""Builds the manual as a static site with Zensical. The site loads nothing from other hosts."""

import json
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from bitfleet.provisioning.source import ROOT
from docs.markdown import MANUAL

OUTPUT: Final = ROOT / "build" / "site"
SETTINGS: Final = Path(__file__).with_name("site.yml")
INDEX: Final = "README.md"
_LISTED: Final = re.compile(r"^- \[([^]]+)\]\(([^)#]+\.md)\)", re.MULTILINE)


def navigation(index: str, level: int = 2) -> list[dict[str, object]]:
    """Make a section of each heading of the index, with the pages that the items of its lists begin with."""
    own, *sections = index.split(f"\n{'#' * level} ")
    entries: list[dict[str, object]] = [{title: page} for title, page in _LISTED.findall(own)]
    for section in sections:
        heading, _, text = section.partition("\n")
        entries.append({heading: navigation(text, level + 1)})
    return entries


def build(output: Path, manual: Path = MANUAL) -> str:
    """Replace `output` with the site. If the strict build fails, return its messages and leave `output` alone."""
    with TemporaryDirectory() as temporary:
        project = Path(temporary)  # Zensical wants its settings, pages, cache and output in one folder
        shutil.copytree(manual, project / "docs")
        index = (manual / INDEX).read_text(encoding="utf-8")
        nav = json.dumps([{"Overview": INDEX}, *navigation(index)])
        (project / "mkdocs.yml").write_text(f"{SETTINGS.read_text(encoding='utf-8')}nav: {nav}\n", encoding="utf-8")
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        built = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)
        if built.returncode:
            return built.stdout + built.stderr
        shutil.rmtree(output, ignore_errors=True)
        shutil.copytree(project / "site", output)
    return ""


def serve(folder: Path) -> None:
    """Serve a folder on this machine until Ctrl-C."""
    handler = partial(SimpleHTTPRequestHandler, directory=str(folder))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, suppress(KeyboardInterrupt):
        print(f"the manual is at http://127.0.0.1:{server.server_port}/", flush=True)
        server.serve_forever()

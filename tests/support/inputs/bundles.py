"""Minimal agent bundles, with only what the aggregator reads."""

import io
import json
import tarfile


def small_bundle(version: str = "0.2.0", build: str = "arm64-3.13", site: bytes = b"") -> bytes:
    """Build a bundle like `scripts/package bundle` does, with one file in `site`."""
    architecture, python = build.split("-")
    said = json.dumps({"version": version, "architecture": architecture, "python": python, "commit": "c0ffee"}).encode()
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w:xz", preset=0) as archive:
        for name, content in {"site/library": site, "slot.json": said}.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return data.getvalue()

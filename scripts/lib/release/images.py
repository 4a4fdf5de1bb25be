"""Builds the images of scripts/deploy/Containerfile with buildah, without a container engine or a registry."""

import gzip
import io
import json
import os
import shutil
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from bitfleet.provisioning.image.build import RELEASE
from bitfleet.provisioning.package.libraries import TARGETS, Target, pip_settings
from bitfleet.provisioning.source import ROOT
from release.programs import run

CONTAINERFILE: Final = ROOT / "scripts/deploy/Containerfile"
NATIVE: Final = next((each for each in TARGETS.values() if each.machine == os.uname().machine), TARGETS["amd64"])
LIMITS_MB: Final = {"aggregator": 550, "agent": 320}
"""The largest unpacked size of each image."""
FILE_TIME: Final = "86400"
"""The date of all files. With a fixed one, releases share their unchanged layers."""
SLIM: Final = (
    *(f"path-exclude=/usr/share/{name}/*" for name in ("doc", "info", "locale", "man")),
    "path-include=/usr/share/doc/*/copyright",
    "force-unsafe-io",
)
APT_SETTINGS: Final = ("Acquire::Check-Date", "Acquire::Check-Valid-Until", "Acquire::http::Proxy")
EMULATED: Final = {"QEMU_CPU": "cortex-a53"} if NATIVE.architecture == "amd64" else {}
"""QEMU imitates a Raspberry Pi 3. Its default processor signs pointers, which is very slow to emulate."""


@dataclass(frozen=True)
class Image:
    """A built image: its name in the builder's storage, its mounted files, and its configuration."""

    name: str
    root: Path
    config: dict[str, Any]

    @property
    def size_bytes(self) -> int:
        """The size of the unpacked files."""
        return int(run("du", "--summarize", "--bytes", self.root).split()[0])


@dataclass(frozen=True)
class Builder:
    """Keeps images, their layers and pip's downloads in `folder`. An empty `base` means Debian from mmdebstrap."""

    folder: Path
    base: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)

    def build(self, stage: str, target: Target, context: Path, file: Path = CONTAINERFILE, **arguments: str) -> Image:
        """Build a stage of `file`, or its last one if `stage` is empty."""
        arguments |= {"BASE": self._base(target), "BUILD_BASE": self._base(NATIVE)} | EMULATED
        options = [f"--build-arg={name}={value}" for name, value in arguments.items()]
        options += [f"--volume={volume}" for volume in self._network_settings()]
        if self.base or target == NATIVE:
            options += [f"--platform=linux/{target.architecture}"]
        else:  # buildah 1.28 applies --platform to all stages, and would then reject our native BUILD_BASE
            options += [f"--build-arg=TARGETARCH={target.architecture}", "--pull-never"]
        options += [f"--file={file}", f"--target={stage}"]
        options += [f"--label=org.opencontainers.image.{name}={value}" for name, value in self.labels.items()]
        # The OCI format has no health checks.
        options += ["--isolation=chroot", "--layers", "--format=docker", f"--timestamp={FILE_TIME}"]
        self._buildah("build", *options, "--identity-label=false", f"--iidfile={self.folder / 'id'}", context)
        return self.open((self.folder / "id").read_text().removeprefix("sha256:"))

    def open(self, name: str) -> Image:
        """Mount an image of this builder, or `docker-archive:FILE`."""
        container = self._buildah("from", "--quiet", name)
        facts = json.loads(self._buildah("inspect", container))
        return Image(facts["FromImageID"], Path(self._buildah("mount", container)), facts["Docker"]["config"])

    def save(self, image: Image, tag: str, path: Path) -> None:
        """Write an image as a file for `docker load` and `podman load`."""
        with TemporaryDirectory(dir=self.folder) as name:
            plain = Path(name, "image.tar")
            self._buildah("push", image.name, f"docker-archive:{plain}")
            with (
                tarfile.open(plain) as source,
                gzip.GzipFile(path, "wb", compresslevel=6, mtime=0) as packed,
                tarfile.open(fileobj=packed, mode="w") as archive,
            ):
                _repack(source, archive, tag)

    def load(self, path: Path) -> Image:
        """Mount the image in a file that `save` wrote."""
        with TemporaryDirectory(dir=self.folder) as name:
            plain = Path(name, "image.tar")  # buildah 1.28 cannot read a compressed one
            with gzip.open(path) as packed, plain.open("wb") as file:
                shutil.copyfileobj(packed, file)
            return self.open(f"docker-archive:{plain}")

    def close(self) -> None:
        """Unmount all images."""
        self._buildah("rm", "--all")

    def _base(self, target: Target) -> str:
        name = self.base or f"localhost/debian-{target.architecture}"
        if self.base or f"{name}:" in self._buildah("images", "--format={{.Name}}:"):
            return name
        with TemporaryDirectory(dir=self.folder) as folder:
            archive = Path(folder, "debian.tar")
            options = [f"--architectures={target.architecture}", "--variant=minbase", "--skip=check/qemu"]
            options += [f"--dpkgopt={option}" for option in SLIM]
            options += [f"--aptopt={self._apt_settings()}"]
            of_this_machine = "etc/apt/apt.conf.d/99mmdebstrap etc/hostname etc/resolv.conf"
            options += [f'--customize-hook=cd "$1" && rm -f {of_this_machine}']
            environment = os.environ | EMULATED | {"SOURCE_DATE_EPOCH": FILE_TIME}
            run("mmdebstrap", *options, RELEASE, archive, env=environment)
            container = self._buildah("from", "scratch")
            self._buildah("add", container, archive, "/")
        path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        self._buildah("config", f"--arch={target.architecture}", f"--env={path}", container)
        options = ["--rm", "--format=docker", f"--timestamp={FILE_TIME}", "--identity-label=false"]
        self._buildah("commit", *options, container, name)
        return name

    def _apt_settings(self) -> Path:
        path = self.folder / "apt.conf"
        path.write_text(run("apt-config", "dump", *APT_SETTINGS) + "\n")
        return path

    def _network_settings(self) -> Iterator[str]:
        """Yield volumes that let apt and pip reach their packages as they do on this machine."""
        settings = {"cache-dir": "/run/pip"} | pip_settings()
        if "cert" in settings:
            yield f"{settings['cert']}:/run/pip.crt:ro"
            settings["cert"] = "/run/pip.crt"
        lines = [f"{key} = {value}\n" for key, value in settings.items()]
        (self.folder / "pip.conf").write_text("".join(["[global]\n", *lines]))
        (self.folder / "pip").mkdir(exist_ok=True)
        yield f"{self.folder / 'pip'}:/run/pip"
        yield f"{self.folder / 'pip.conf'}:/etc/pip.conf:ro"
        yield f"{self._apt_settings()}:/etc/apt/apt.conf.d/99builder:ro"

    def _buildah(self, *command: str | Path) -> str:
        return run("buildah", f"--root={self.folder / 'storage'}", f"--runroot={self.folder / 'run'}", *command)


def _repack(source: tarfile.TarFile, archive: tarfile.TarFile, tag: str) -> None:
    """Copy an image without its history and the names of the containers that built it, which are random."""
    (manifest,) = json.load(source.extractfile("manifest.json") or io.BytesIO())
    built = json.load(source.extractfile(manifest["Config"]) or io.BytesIO())
    kept = {key: built[key] for key in ("architecture", "os", "created", "rootfs")}
    config = json.dumps(kept | {"config": built["config"] | {"Hostname": "", "Image": ""}}, sort_keys=True).encode()
    name = f"{sha256(config).hexdigest()}.json"
    index = json.dumps([{"Config": name, "RepoTags": [tag], "Layers": manifest["Layers"]}]).encode()
    for file, data in (("manifest.json", index), (name, config)):
        entry = tarfile.TarInfo(file)
        entry.size = len(data)
        archive.addfile(entry, io.BytesIO(data))
    for layer in dict.fromkeys(manifest["Layers"]):
        archive.addfile(source.getmember(layer), source.extractfile(layer))


@contextmanager
def building(base: str = "", **labels: str) -> Iterator[Builder]:
    """A builder in a temporary folder. To keep its layers for the next run, name a folder in BITFLEET_IMAGE_CACHE."""
    with TemporaryDirectory(prefix="bitfleet-images-", dir="/var/tmp") as temporary:  # /tmp may be in memory
        builder = Builder(Path(os.environ.get("BITFLEET_IMAGE_CACHE") or temporary).absolute(), base, labels)
        builder.folder.mkdir(parents=True, exist_ok=True)
        try:
            yield builder
        finally:
            builder.close()

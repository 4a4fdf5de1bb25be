"""Builds a release from the current commit, and tries each file by training a round with it in an empty system.

    scripts/release --key release.key                        everything, in dist/VERSION
    scripts/release --key release.key --architecture amd64   only for one processor

It writes wheels, Debian packages and bundles of the agent, container images, the Home Assistant app, a list of the
contents of each, release notes, and signed checksums. `scripts/package key` creates the key. It needs root, buildah,
mmdebstrap and bubblewrap, and for another processor qemu-user-static.
"""

import argparse
import gzip
import shutil
import sys
import tarfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from bitfleet.common.os_errors import describe
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.provisioning import source
from bitfleet.provisioning.package import bundle, debian, slot
from bitfleet.provisioning.package.bundle import read_private
from bitfleet.provisioning.package.libraries import NEWEST_GLIBC, TARGETS, PackageError, Target
from bitfleet.provisioning.package.slot import OLDEST_GLIBC
from bitfleet.provisioning.source import ROOT
from release import app, documents, fleet, programs, wheel
from release.containers import private_network
from release.images import LIMITS_MB, NATIVE, Builder, Image, building
from release.supervisor import StandIn

TRIALS: Final = Path(__file__).with_name("Containerfile")


@dataclass(frozen=True)
class Build:
    """What a release builds for one architecture. `packages` has the agent's Debian package and bundle."""

    target: Target
    wheel: Path
    aggregator: Image
    agent: Image
    app: Image
    packages: dict[str, Path]


@dataclass(frozen=True)
class Release:
    """Builds and tests a release. Its files are written to `folder`, and temporary files to `work`."""

    version: str
    key: SigningKey
    folder: Path
    work: Path
    builder: Builder

    def make(self, targets: Sequence[Target], *, trials: bool) -> None:
        wheels = {target: self._wheel(target) for target in targets}
        context = self._app(list(wheels.values()))
        native_first = sorted(targets, key=lambda target: target != NATIVE)
        builds = [self._build(target, wheels[target], context) for target in native_first]
        documents.write_sbom(self._app_archive, self.version, *(build.app.root for build in builds))
        if trials:
            for build in builds:
                self._try_all(build, partner=builds[0])  # native if possible, since emulation is slow

    def _build(self, target: Target, wheel: Path, context: Path) -> Build:
        return Build(
            target=target,
            wheel=wheel,
            aggregator=self._image("aggregator", target, context),
            agent=self._image("agent", target, context),
            app=self.builder.build("", target, context, context / app.DOCKERFILE),
            packages=self._agent_packages(target),
        )

    def _try_all(self, build: Build, partner: Build) -> None:
        """Train a round with each file. `partner` provides the other side for agent packages and for the app."""
        target = build.target
        self._try(f"the images for {target.architecture}", build.aggregator, build.agent)
        for stage, path in build.packages.items():
            self._try(path.name, partner.aggregator, self._installed(stage, path, target))
        aggregator, agent = (self._installed(f"wheel-{stage}", build.wheel, target) for stage in LIMITS_MB)
        self._try(build.wheel.name, aggregator, agent)
        self._try_app(target, build.app, partner.agent)

    def _wheel(self, target: Target) -> Path:
        path = wheel.build(target, self.version, self.folder)
        shutil.unpack_archive(path, self.work / path.name, "zip")
        self._built(path, self.work / path.name)
        return path

    @property
    def _app_archive(self) -> Path:
        return self.folder / f"bitfleet-home-assistant_{self.version}.tar.gz"

    def _app(self, wheels: Sequence[Path]) -> Path:
        """Write the app's archive, and return the app's folder as it is unpacked from there."""
        path = self._app_archive
        repository = app.assemble(self.work / "assembled", self.version, wheels).parent
        with gzip.GzipFile(path, "wb", mtime=0) as packed, tarfile.open(fileobj=packed, mode="w") as archive:
            bundle.add_all(archive, repository)
        (self.work / "app").mkdir()
        programs.run("tar", "--extract", "--file", path, "--directory", self.work / "app")
        _say(f"built {path.name}")
        return self.work / "app" / app.FOLDER

    def _image(self, stage: str, target: Target, context: Path) -> Image:
        path = self.folder / f"bitfleet-{stage}_{self.version}_{target.architecture}.tar.gz"
        built = self.builder.build(stage, target, context, context / app.DOCKERFILE)
        self.builder.save(built, f"bitfleet-{stage}:{self.version}", path)
        image = self.builder.load(path)
        size_mb = image.size_bytes / 1e6
        if size_mb > LIMITS_MB[stage]:
            raise PackageError(f"{path.name} has {size_mb:.0f} MB unpacked, expected at most {LIMITS_MB[stage]}")
        self._built(path, image.root, f", {size_mb:.0f} MB unpacked")
        return image

    def _agent_packages(self, target: Target) -> dict[str, Path]:
        contents = self.work / f"slot-{target.architecture}"
        slot.build(contents, target)
        paths = {
            "deb": debian.build(contents, target, self.folder, self.key.public),
            "bundle": bundle.build_bundle(contents, target, self.folder, self.key),
        }
        for path in paths.values():
            self._built(path, contents)
        return paths

    def _built(self, path: Path, contents: Path, more: str = "") -> None:
        documents.write_sbom(path, self.version, contents)
        _say(f"built {path.name} ({path.stat().st_size / 1e6:.1f} MB{more})")

    def _installed(self, stage: str, path: Path, target: Target) -> Image:
        tags = ["2014", *(f"_2_{minor}" for minor in range(OLDEST_GLIBC, NEWEST_GLIBC + 1))]
        platforms = " ".join(f"--platform=manylinux{tag}_{target.machine}" for tag in tags)
        for_pip = {"MACHINE": target.machine, "PLATFORMS": platforms}
        return self.builder.build(stage, target, self.folder, TRIALS, FILE=path.name, **for_pip)

    def _try(self, what: str, aggregator: Image, agent: Image) -> None:
        with TemporaryDirectory(dir=self.work) as name, private_network():
            server = fleet.aggregator(aggregator, Path(name))
            fleet.train_a_round(server, server.volumes["/state"], agent, Path(name, "agent"), self.version)
        _say(f"trained a round with {what}")

    def _try_app(self, target: Target, image: Image, agent: Image) -> None:
        with (
            TemporaryDirectory(dir=self.work) as name,
            private_network(),
            StandIn().installing(image, Path(name)) as server,
        ):
            fleet.train_a_round(server, Path(name, "data/fleet"), agent, Path(name, "agent"), self.version)
        _say(f"trained a round with the Home Assistant app for {target.architecture}")


def release(arguments: argparse.Namespace) -> Path:
    """Return the release's folder, which appears only when it is complete."""
    key = read_private(arguments.key)
    version = source.version()
    if not (ROOT / ".git").exists():
        raise PackageError("a release is made from a commit: run this in a clone")
    if changed := programs.run("git", "-C", ROOT, "status", "--porcelain", "--", ".", ":!*.pub"):
        raise PackageError(f"a release is made from a commit: commit or remove {changed.split()[1]} first")
    output: Path = arguments.output / version
    if output.exists():
        raise PackageError(f"{output} already exists: remove it, or choose another --output")
    notes = documents.notes((ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), version)
    targets = [TARGETS[name] for name in dict.fromkeys(arguments.architecture)]
    programs.check(targets)
    arguments.output.mkdir(parents=True, exist_ok=True)
    with (
        TemporaryDirectory(dir=arguments.output.absolute(), prefix=".release-") as name,
        building(arguments.base, version=version, revision=source.commit()) as builder,
    ):
        folder = Path(name, "files")
        folder.mkdir()
        Release(version, key, folder, Path(name), builder).make(targets, trials=arguments.trials)
        (folder / "NOTES.md").write_text(notes, encoding="utf-8")
        documents.sign(folder, key)
        return folder.rename(output)


def _say(line: str) -> None:
    print(line, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="scripts/release", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--key", type=Path, required=True, metavar="FILE", help="private key, such as release.key")
    parser.add_argument("--architecture", choices=TARGETS, nargs="+", default=list(TARGETS), help="default: both")
    parser.add_argument(
        "--base", default="", metavar="IMAGE", help="an image of Debian 13; default: made by mmdebstrap"
    )
    parser.add_argument("--output", type=Path, default=slot.OUTPUT, help="folder; default: dist in the checkout")
    parser.add_argument("--no-trials", dest="trials", action="store_false", help="only build, to reproduce a release")
    try:
        _say(f"released in {release(parser.parse_args())}")
    except PackageError as error:
        sys.exit(f"scripts/release: {error}")
    except OSError as error:
        sys.exit(f"scripts/release: {describe(error)}")


if __name__ == "__main__":
    main()

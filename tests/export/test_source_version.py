"""Every way of getting the source gives a version, and later commits give higher ones."""

import os
import shutil
import subprocess
import sys
import tarfile
from itertools import pairwise
from pathlib import Path

import pytest
from packaging.version import Version
from support.servers.programs import needs

from bitfleet.aggregator import health
from bitfleet.aggregator.health.facts import FleetFacts, GroupFacts
from bitfleet.protocol.wire.release import release_of, release_order

ROOT = Path(__file__).parents[2]
SHOW = "import runpy; print(runpy.run_path('export/source_version.py')['version']())"


def git(folder: Path, *arguments: str | Path, date: str = "2027-01-05T09:30:12Z") -> None:
    environment = os.environ | {"GIT_COMMITTER_DATE": date, "GIT_CONFIG_GLOBAL": os.devnull}
    command = [needs("git"), "-c", "user.name=a", "-c", "user.email=a@example.org", *arguments]
    subprocess.run(command, cwd=folder, env=environment, check=True, capture_output=True)


def commit(folder: Path, date: str) -> str:
    git(folder, "commit", "--all", "--allow-empty", "--message=Change", date=date)
    return version_of(folder)


def version_of(folder: Path, **environment: str) -> str:
    return subprocess.check_output(
        [sys.executable, "-S", "-c", SHOW], cwd=folder, env=os.environ | environment, text=True
    ).strip()


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    folder = tmp_path / "clone"
    (folder / "export").mkdir(parents=True)
    shutil.copy(ROOT / "export/.gitattributes", folder / "export")
    lines = (ROOT / "export/source_version.py").read_text().splitlines()
    unfilled = 'ARCHIVED: Final = "$Format:%ct %(describe:tags,match=v[0-9]*)$"'  # these tests may be in an archive
    text = "\n".join(unfilled if line.startswith("ARCHIVED") else line for line in lines)
    (folder / "export/source_version.py").write_text(text)
    (folder / "CHANGELOG.md").write_text("## 0.2.0, not released yet\n")
    git(folder, "init")
    git(folder, "add", ".")
    git(folder, "commit", "--message=Begin")
    return folder


def release(clone: Path) -> str:
    (clone / "CHANGELOG.md").write_text("## 0.3.0, not released yet\n\n## 0.2.0, 7 January 2027\n")
    commit(clone, "2027-01-07T12:00:00Z")
    git(clone, "tag", "v0.2.0")
    return version_of(clone)


@pytest.mark.processes
def test_pip_dpkg_and_devices_agree_that_later_commits_are_newer(clone: Path):
    versions = ["0.1.0", version_of(clone), commit(clone, "2027-01-05T12:00:00+02:00"), release(clone)]
    versions.append(commit(clone, "2027-01-08T00:00:05Z"))
    assert versions[1:] == ["0.1.0.20270105.93012", "0.1.0.20270105.100000", "0.2.0", "0.2.0.20270108.5"]
    for older, newer in pairwise(versions):
        assert Version(older) < Version(newer)
        assert str(Version(newer)) == newer
        assert release_order(older) < release_order(newer)
        subprocess.run([needs("dpkg"), "--compare-versions", older, "lt", newer], check=True)


@pytest.mark.processes
@pytest.mark.parametrize("is_release", [True, False])
def test_a_shallow_clone_and_an_archive_have_the_version_of_their_commit(clone: Path, tmp_path: Path, is_release: bool):
    release(clone)
    expected = "0.2.0" if is_release else commit(clone, "2027-02-01T23:59:59Z")
    git(tmp_path, "clone", "--depth=1", clone.as_uri(), "shallow")
    git(clone, "archive", "--output", tmp_path / "source.tar", "HEAD")
    commit(clone, "2028-01-01T00:00:00Z")
    with tarfile.open(tmp_path / "source.tar") as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(clone / "inside-another-repository")
    assert version_of(tmp_path / "shallow") == version_of(clone / "inside-another-repository") == expected


@pytest.mark.processes
def test_changed_code_is_marked(clone: Path):
    (clone / "CHANGELOG.md").write_text("")
    assert version_of(clone) == "0.1.0.20270105.93012"
    (clone / "export/.gitattributes").write_text("")
    assert version_of(clone) == "0.1.0.20270105.93012+dirty"


@pytest.mark.processes
def test_without_history_the_version_comes_from_the_files(clone: Path):
    release(clone)
    assert version_of(clone, PATH="") == "0.2.0+unknown"
    shutil.rmtree(clone / ".git")
    assert version_of(clone) == "0.2.0+unknown"
    (clone / "PKG-INFO").write_text("Metadata-Version: 2.4\nName: bitfleet\nVersion: 0.2.0.20270201.7\n")
    assert version_of(clone) == "0.2.0.20270201.7"
    assert version_of(clone, BITFLEET_VERSION="1.2.3") == "1.2.3"


def test_agents_are_outdated_only_by_a_newer_release():
    names = ("0.1.0.20270105.93012", "0.2.0", "0.2.0+dirty", "0.2.0.20270108.5")
    groups = tuple(GroupFacts((name,), "main", is_offline=False, version=name) for name in names)
    (found,) = health.find(FleetFacts(1000.0, groups=groups, version="0.2.0.20270201.7"))
    assert found.devices == names[:1]
    assert [release_of(name) for name in names] == ["0.1.0", "0.2.0", "0.2.0", "0.2.0"]

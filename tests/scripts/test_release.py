"""What scripts/release writes besides images and packages. tests/containers builds and runs those."""

import json
import subprocess
from pathlib import Path

import pytest
import yaml
from release import app, documents
from support.servers.programs import needs

from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.provisioning.package.libraries import PackageError

CHANGELOG = (
    "# Changelog\n\n## 0.3.0, not released yet\n\nNext.\n\n## 0.2.0, 7 January 2027\n\n### Models\n\n- Faster.\n"
)


def test_notes_come_from_the_section_of_the_release():
    assert documents.notes(CHANGELOG, "0.2.0") == "# bitfleet 0.2.0\n\n### Models\n\n- Faster.\n"
    assert documents.notes(CHANGELOG, "0.2.0.20270201.7") == "# bitfleet 0.2.0.20270201.7\n\nNext.\n"
    for version in ("0.3.0", "0.2.1"):
        with pytest.raises(PackageError, match=f"no section '## {version}, DATE'"):
            documents.notes(CHANGELOG, version)


@pytest.mark.processes
def test_standard_programs_verify_a_release(tmp_path: Path):
    def passes(command: str) -> bool:
        program, *arguments = command.split()
        return (
            subprocess.run([needs(program), *arguments], cwd=tmp_path, capture_output=True, check=False).returncode == 0
        )

    signature = "openssl pkeyutl -verify -pubin -inkey release.pem -rawin -in SHA256SUMS -sigfile SHA256SUMS.sig"
    sums = "sha256sum --check SHA256SUMS"
    (tmp_path / "wheel").write_text("released")
    documents.sign(tmp_path, SigningKey.generate())
    assert (passes(signature), passes(sums)) == (True, True)
    (tmp_path / "wheel").write_text("replaced")
    assert not passes(sums)
    (tmp_path / "SHA256SUMS").write_text("")
    assert not passes(signature)


@pytest.mark.processes
def test_the_list_of_contents_has_python_and_debian_packages(tmp_path: Path):
    needs("dpkg-query")
    files = {
        "root/site/a.dist-info/METADATA": "Name: Ml_Dtypes\nVersion: 0.6.0\nLicense-Expression: Apache-2.0\n",
        "root/var/lib/dpkg/status": "Package: libstdc++6\n"
        "Status: install ok installed\nVersion: 1:14\nArchitecture: arm64\n",
        "image.tar": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    documents.write_sbom(tmp_path / "image.tar", "0.2.0", tmp_path / "root")
    debian, python = json.loads((tmp_path / "image.tar.cdx.json").read_text())["components"]
    assert debian["purl"] == "pkg:deb/debian/libstdc%2B%2B6@1%3A14?arch=arm64"
    assert (python["purl"], python["licenses"]) == ("pkg:pypi/ml-dtypes@0.6.0", [{"expression": "Apache-2.0"}])


def test_the_sbom_lists_the_libraries_of_the_page(tmp_path: Path):
    (tmp_path / "agent.whl").touch()
    documents.write_sbom(tmp_path / "agent.whl", "0.2.0", Path(__file__).parents[2] / "aggregator")
    components = json.loads((tmp_path / "agent.whl.cdx.json").read_text())["components"]
    names = [each["purl"].partition("@")[0] for each in components]
    assert names == ["pkg:npm/%40fontsource-variable/roboto", "pkg:npm/echarts", "pkg:npm/htmx.org"]


@pytest.mark.processes
def test_the_app_has_its_version_and_everything_that_its_dockerfile_copies(tmp_path: Path):
    (tmp_path / "bitfleet.whl").touch()
    folder = app.assemble(tmp_path / "repository", "0.2.0", [tmp_path / "bitfleet.whl"])
    assert [path.parent for path in folder.parent.rglob("config.*")] == [folder]  # how the supervisor finds apps
    assert yaml.safe_load((folder / "config.yaml").read_text())["version"] == "0.2.0"
    lines = [line.replace("--chmod=755", "").split() for line in (folder / "Dockerfile").read_text().splitlines()]
    copied = [source for words in lines if words[:1] == ["COPY"] and "--from" not in words[1] for source in words[1:-1]]
    assert "dist" in copied
    assert [source for source in copied if not (folder / source).exists()] == []
    assert [words for words in lines if words[:1] == ["FROM"]][-1] == ["FROM", "home-assistant"]

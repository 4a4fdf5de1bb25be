"""What the manual says about versions and the older programs is true of this source."""

import re
import subprocess
from pathlib import Path

import pytest
from support.commands.advice import advised, objection
from support.commands.documents import PAGES, ROOT, commands, rows, section

from bitfleet.export import source_version
from bitfleet.protocol.wire.release import release_of

PAGE = "docs/guides/upgrade.md"


def test_the_page_names_the_version_that_a_build_prints(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("BITFLEET_VERSION", raising=False)
    release = release_of(source_version.version())
    assert f"prints `{release}.DATE.TIME`" in section(PAGE, "Which version do I have?")


def test_examples_name_a_release_of_the_changelog() -> None:
    releases = re.findall(r"^## ([\d.]+),", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    manual = "".join((ROOT / page).read_text() for page in PAGES)
    examples = re.findall(r"(?:bitfleet[a-z-]*[-_:]|VERSION=)(\d+\.\d+\.\d+)", manual)
    assert examples
    assert set(examples) <= set(releases)


def test_the_page_translates_older_commands_into_real_ones() -> None:
    current = [line for _, new in rows(section(PAGE, "Older programs"))[2:] for line in advised(new)]
    assert len(current) == 7
    assert [objection(line) for line in current] == [""] * 7


@pytest.mark.processes
def test_the_pages_command_mends_a_copied_unit(tmp_path: Path) -> None:
    current = (ROOT / "scripts/deploy/bitfleet-aggregator@.service").read_text()
    unit = tmp_path / "bitfleet-aggregator@.service"
    unit.write_text(current.replace("bin/bitfleet serve", "bin/bitfleet-aggregator serve"))
    assert unit.read_text() != current
    (mending,) = (command for command in commands(PAGE) if command.startswith("sudo sed"))
    subprocess.run(
        ["sh", "-c", mending.removeprefix("sudo ").replace("/etc/systemd/system", str(tmp_path))], check=True
    )
    assert unit.read_text() == current

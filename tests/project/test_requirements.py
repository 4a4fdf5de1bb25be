"""The installation lines of the documents bring all that their commands need, and Macs get wheels."""

import re

import pytest
from packaging.requirements import Requirement
from support.commands.documents import ROOT, commands

from bitfleet.commands.table import COMMANDS
from bitfleet.provisioning.package.slot import TOOLS, requirements


@pytest.mark.parametrize("page", ["README.md", "docs/guides/install.md"])
def test_the_first_installation_line_suffices_for_the_readmes_commands(page: str) -> None:
    extras = re.findall(r"pip install '\.\[(.+?)\]'", (ROOT / page).read_text())[0]
    installed = set(requirements(extras.split(",")))
    for command in commands("README.md"):
        program, *words = command.split()
        if program == "bitfleet":
            assert installed >= set(requirements([COMMANDS[words[0]].extra])), command
        if command.startswith("bitfleet flash card"):  # it builds the agent's package
            assert {Requirement(line).name for line in installed} >= set(TOOLS), command


@pytest.mark.parametrize(("library", "without_wheel"), [("cryptography", "49.0.0"), ("argon2-cffi-bindings", "26.2.0")])
def test_only_intel_macs_are_kept_from_versions_without_wheels_for_them(library: str, without_wheel: str) -> None:
    def is_allowed(system: str, machine: str) -> bool:
        platform = {"sys_platform": system, "platform_machine": machine}
        named = (each for each in map(Requirement, requirements(["all"])) if each.name == library)
        return all(
            without_wheel in each.specifier for each in named if not each.marker or each.marker.evaluate(platform)
        )

    assert not is_allowed("darwin", "x86_64")
    assert is_allowed("darwin", "arm64")
    assert is_allowed("linux", "x86_64")

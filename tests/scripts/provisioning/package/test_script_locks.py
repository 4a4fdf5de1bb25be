"""The versions that the scripts and CI install. If a lock is out of date, run `scripts/package lock --keep-shipped`."""

from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
import uv_install
from package import script_locks
from package.script_locks import Platform
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from bitfleet.provisioning.package.libraries import PYTHON

pytestmark = pytest.mark.quick

NOT_AS_SHIPPED = {
    "numpy": (["3.11"], "the shipped version needs Python 3.12"),
    "scipy": (["3.11"], "the shipped version needs Python 3.12"),
}
"""The libraries whose locked version differs from ours on Linux: for which Pythons, and why."""


def applicable(lines: Iterable[str], platform: Platform) -> Iterator[Requirement]:
    variables = {"sys_platform": platform.system, "platform_machine": platform.machine}
    variables |= {"python_version": platform.python, "python_full_version": f"{platform.python}.0"}
    for requirement in (Requirement(line) for line in lines if not line.startswith("#")):
        if requirement.marker is None or requirement.marker.evaluate(variables):
            yield requirement


def locked_versions(lock: str, platform: Platform) -> dict[str, str]:
    pins = list(applicable(lock.splitlines(), platform))
    versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in pins}
    assert len(versions) == len(pins), "a library has two versions"
    return versions


def unsatisfied(requirements: Iterable[str], lock: Path, platform: Platform) -> list[str]:
    versions = locked_versions(lock.read_text(), platform)
    names = {each: canonicalize_name(each.name) for each in applicable(requirements, platform) if each.name != "torch"}
    return [str(each) for each, name in names.items() if name not in versions or versions[name] not in each.specifier]


@pytest.mark.parametrize("platform", script_locks.PLATFORMS, ids=lambda each: f"{each.name_in_uv}-{each.python}")
def test_the_lock_satisfies_the_projects_requirements(platform: Platform) -> None:
    assert (
        unsatisfied([*script_locks.script_requirements(platform), uv_install.UV], script_locks.ENVIRONMENT, platform)
        == []
    )


@pytest.mark.parametrize("platform", script_locks.CONVERTER_PLATFORMS, ids=lambda each: each.python)
def test_the_converters_lock_satisfies_their_requirements(platform: Platform) -> None:
    requirements = [
        line for file in script_locks.FOLDER.glob("converters*.in") for line in file.read_text().splitlines()
    ]
    assert unsatisfied([*requirements, uv_install.UV], script_locks.CONVERTERS, platform) == []


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
@pytest.mark.parametrize("python", script_locks.PYTHONS)
def test_the_lock_has_the_shipped_versions_unless_there_is_a_reason(machine: str, python: str) -> None:
    versions = locked_versions(script_locks.ENVIRONMENT.read_text(), Platform("linux", machine, python))
    different = {name for name, version in script_locks.shipped_versions().items() if versions.get(name) != version}
    assert different == {name for name, (pythons, _) in NOT_AS_SHIPPED.items() if python in pythons}


@pytest.mark.parametrize("lock", [script_locks.ENVIRONMENT, script_locks.CONVERTERS], ids=lambda lock: lock.name)
def test_a_lock_names_no_index_and_leaves_the_build_of_torch_open(lock: Path) -> None:
    pins = [Requirement(line) for line in lock.read_text().removeprefix(script_locks.HEADER).splitlines()]
    assert [pin for pin in pins if pin.url or script_locks.TORCH_AND_CUDA.fullmatch(pin.name)] == []


def test_each_platform_reads_its_own_versions_from_a_merged_lock() -> None:
    resolved = {
        platform: {
            "same": "1",
            "by-python": platform.python,
            "by-machine": "2" if platform.has_torch else "1",
            "by-both": "2" if platform.python == PYTHON and platform.machine == "aarch64" else "1",
        }
        for platform in script_locks.PLATFORMS
    }
    lock = script_locks.format_lock(resolved)
    assert {platform: locked_versions(lock, platform) for platform in resolved} == resolved
    assert "same==1" in lock.splitlines()
    assert "by-python==3.11; python_version == '3.11'" in lock.splitlines()

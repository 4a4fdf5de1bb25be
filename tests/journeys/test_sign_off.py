"""Follows the guide "Sign off a model" with real processes, and compares each device's file with the record."""

import hashlib
import os
import re
import shlex
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from support.commands.documents import blocks, commands, pattern_of, section
from support.commands.in_process import app
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs
from typer.testing import CliRunner

from bitfleet.simulation.local.photo_fleet import PhotoFleet, link
from bitfleet.simulation.local.processes import bitfleet_command

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]
GUIDE = "docs/guides/sign-off.md"
PINNED = ("gas", "power", "heat")
DEVICES = (*PINNED, "water")
SUBJECTS = ("person", "flower")
EACH = 14
"""Fewer pictures of each subject on each device would be too few for fine-tuning."""
JOB = {
    "precisions": ["W8A8"],
    "min_devices": len(DEVICES),
    "gather_s": 0,
    "flips": "none",
    "training_passes": 1,
    "learning_rate": 1e-7,  # the random network gets worse at any larger one, and is then not released
    "training_share": 0,
    "required_gain": -1,
}
ONE_RUN = 0.001
"""With this training share, the rest after the first run outlasts the test."""


@dataclass
class Owner:
    """Types the guide's commands. `versions` has the fleet's numbers for those in the guide."""

    fleet: PhotoFleet
    versions: dict[str, int] = field(default_factory=dict)
    typed: list[str] = field(default_factory=list)

    def follow(self, heading: str) -> str:
        """Run the commands of a section, and return what they print."""
        lines = [line.partition(" #")[0].strip() for line in section(GUIDE, heading).splitlines()]
        return "".join(self.type(line) for line in lines if line in commands(GUIDE))

    def type(self, line: str) -> str:
        self.typed.append(line)
        words = [str(self.versions.get(word, word)) for word in shlex.split(line)[1:]]
        if words[0] == "agent":  # it runs on the device that the file is named after
            words += ["--state", Path(words[-1]).stem]
        environment = os.environ | {"BITFLEET_STATE": str(self.fleet.state), "COLUMNS": "200"}
        command = bitfleet_command(*words)
        done = subprocess.run(
            command, cwd=self.fleet.folder, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def sha256_on(self, device: str) -> str:
        file = self.fleet.folder / "saved.onnx"
        file.unlink(missing_ok=True)
        arguments = ["agent", "save-model", str(file), "--state", str(self.fleet.folder / device)]
        saved = CliRunner().invoke(app, arguments, catch_exceptions=False)
        assert saved.exit_code == 0, saved.output
        return sha256_of(file)

    def record(self) -> dict[str, tuple[int, str]]:
        return {row["device"]: (row["version"], row["sha256"]) for row in self.fleet.api.every("/api/v1/installations")}

    def files(self, **versions: int) -> dict[str, str]:
        """Wait until these devices run these versions and the record has their files. Return each one's SHA-256."""
        found = dict[str, str]()

        def is_recorded() -> bool:
            pins = self.fleet.api.get("/api/v1/status")["pins"]
            record = self.record()
            if pins["arrived"] < pins["devices"] or any(record[name][0] != each for name, each in versions.items()):
                return False
            found.update({name: self.sha256_on(name) for name in versions})
            return all(record[name][1] == found[name] for name in versions)

        self.fleet.until(is_recorded, f"the record has the files of {versions}", within_s=120, every_s=0.5)
        return found

    def kill(self, device: str, **settings: float) -> None:
        """Kill the aggregator and an agent, and start both again."""
        agent = self.fleet.agents[device]
        self.fleet.aggregator.kill()
        agent.kill()
        connections = agent.log.read_text().count("connected to broker")
        agent.start()
        self.fleet.change(**settings)
        agent.until(lambda: agent.log.read_text().count("connected to broker") > connections, "it is back", 120)


def sha256_of(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def pictures_of(place: int) -> dict[str, list[Path]]:
    return {subject: list(photographs(subject)[2 * place : 2 * place + EACH]) for subject in SUBJECTS}


def fine_tuned_version(fleet: PhotoFleet, pictures: int) -> int:
    """Wait until the follower runs a fine-tuned version of this many pictures."""

    def has_arrived() -> bool:
        assert "was worse" not in fleet.aggregator.log.read_text()
        newest = fleet.newest()
        is_complete = newest["trained_in"] and sum(newest["coverage"].values()) == pictures
        return bool(is_complete) and "water" in fleet.running(newest["version"])

    fleet.wait(has_arrived, "water runs a fine-tuned version", within_s=400)
    return int(fleet.newest()["version"])


def test_only_the_follower_changes_until_the_pin_moves_and_a_rollback_gives_the_old_files(tmp_path: Path) -> None:
    settings = {"start": str(write_network(tmp_path / "small"))}
    link(tmp_path / "test", {subject: photographs(subject)[-2:] for subject in SUBJECTS})
    with PhotoFleet(tmp_path, print, JOB, settings) as fleet:
        for place, name in enumerate(DEVICES):
            fleet.join(name, pictures_of(place), meter="none")
        pictures = len(DEVICES) * len(SUBJECTS) * EACH
        old = fleet.learned(pictures)["version"]
        owner = Owner(fleet, {"38": old})

        owner.follow("Pin the job")
        signed_off = owner.files(**dict.fromkeys(DEVICES, old))
        status = owner.type("bitfleet status")
        (shown,) = blocks(GUIDE, "text")
        assert all(re.search(pattern_of(line), status) for line in shown.text.splitlines()), status
        held = {name: signed_off[name] for name in PINNED}

        owner.follow("Let one device follow")
        fleet.add("gas", {"flower": photographs("person")[20:21]})  # a model without errors is not fine-tuned
        fleet.add("heat", {"flower": photographs("flower")[20:23]})
        owner.kill("gas", training_share=ONE_RUN)
        new = owner.versions["41"] = fine_tuned_version(fleet, pictures + 4)
        assert owner.files(**dict.fromkeys(PINNED, old)) == held
        assert owner.files(water=new)["water"] != signed_off["water"]

        assert f"{old} by job" in owner.follow("Compare")
        tested = owner.files(water=new)["water"]
        assert sha256_of(tmp_path / "water.onnx") == tested
        assert sha256_of(tmp_path / "gas.onnx") == held["gas"]

        assert f"version {old} → {new}" in owner.follow("Move the pin")
        moved = owner.files(**dict.fromkeys(DEVICES, new))
        assert moved["water"] == tested
        assert not set(moved.values()) & set(signed_off.values())

        fleet.api.post("/api/v1/rounds/pause")
        assert f"The job is rolled back to version {old}" in owner.follow("Roll back")
        assert owner.files(**dict.fromkeys(DEVICES, old)) == signed_off
        owner.kill("power")
        assert owner.files(**dict.fromkeys(DEVICES, old)) == signed_off

        proof = owner.follow("Prove what ran")
        assert all(sha256[:12] in proof for sha256 in (*signed_off.values(), moved["gas"]))
        assert {row["version"] for row in fleet.api.every("/api/v1/devices/gas/installations")} >= {old, new}

        owner.follow("Follow the latest again")
        owner.files(**dict.fromkeys(DEVICES, fleet.newest()["version"]))
    assert set(owner.typed) == set(commands(GUIDE))

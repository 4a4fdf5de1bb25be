"""Agent updates with real processes under the real launcher, from the offer to a successful trial."""

import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from compatibility import release
from support.commands.edge_support import DEVICE, TOPICS, ScriptedAggregator, broker
from support.fleets.last_release import last_release
from support.inputs.device_folders import DIES, PYTHON, RELEASE_KEY, Board, bundle, write_slot
from support.servers.mqtt_client import eventually

from bitfleet.edge.agent.slots import CRASH_LOOP, SILENT
from bitfleet.protocol.wire.messages import AgentOffer, Birth, State, Status
from bitfleet.protocol.wire.release import sign_release
from bitfleet.provisioning.package.slot import copy_agent

pytestmark = pytest.mark.processes


@contextmanager
def service(board: Board, config: Path) -> Iterator[None]:
    """What a service manager does: start the agent again whenever it ends."""
    command = [sys.executable, "-I", str(board.launcher), "run", "--config", str(config)]
    stopping, running = threading.Event(), list[subprocess.Popen[bytes]]()

    def keep_running() -> None:
        with (board.folder / "log").open("ab") as log:
            while not stopping.is_set():
                environment = {**os.environ, "STATE_DIRECTORY": str(board.state)}
                running.append(subprocess.Popen(command, env=environment, stderr=log))
                running[-1].wait()

    thread = threading.Thread(target=keep_running)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        running[-1].terminate()
        thread.join()
        print((board.folder / "log").read_text())


def write_agent(slot: Path, version: str) -> None:
    """Install this repository's agent as a slot. Its libraries come from the interpreter's environment."""
    write_slot(slot, version)
    copy_agent(slot / "site")


def configure(board: Board, aggregator: ScriptedAggregator, **more: object) -> Path:
    (board.state / "token").write_text("secret")
    settings = {
        "state_dir": board.state,
        "device": DEVICE,
        "aggregator": aggregator.url,
        "release_key": board.release_key,
    }
    config = board.folder / "edge.toml"
    config.write_text("".join(f'{name} = "{value}"\n' for name, value in (settings | more).items()))
    return config


def offer(aggregator: ScriptedAggregator, slot: Path, version: str, build: str) -> AgentOffer:
    """Hand out a release."""
    data = bundle(slot)
    digest = aggregator.keep(data)
    message = AgentOffer(version, build, digest, len(data), sign_release(RELEASE_KEY, digest), 1)
    aggregator.say(TOPICS.device(DEVICE, "offer"), message)
    return message


def test_updates_that_crash_or_do_not_start_are_undone_and_a_good_one_stays(tmp_path: Path) -> None:
    """BF-083, BF-085: an agent is reachable the whole time, and the update finally succeeds."""
    board = Board(tmp_path / "board")
    write_agent(board.lib / "slot", "1.0")
    write_slot(board.slots / "b", "1.0", code=DIES)
    (board.slots / "b" / "bundle.json").write_text(json.dumps({"digest": "ab" * 32, "attempt": 3}))
    board.link("current", "b")
    data = tmp_path / "pictures.npz"
    np.savez(data, pictures=np.zeros((6, 1, 32, 32), np.uint8), labels=np.arange(6))
    with broker("auto", tmp_path / "broker") as url, ScriptedAggregator.running(url) as aggregator:
        aggregator.say_state(online=True)
        with service(board, configure(board, aggregator, data=data)):
            birth = aggregator.wait_for(Birth)
            assert (birth.build, birth.agent, birth.samples) == (f"arm64-{PYTHON}", b"", 6)
            assert (birth.failed_agent, birth.failed_attempt, birth.failure) == (b"\xab" * 32, 3, CRASH_LOOP)
            aggregator.wait_for(State, lambda state: state.status is Status.SAFE_MODE)

            write_agent(tmp_path / "dies", "1.1")
            (tmp_path / "dies" / "site" / "bitfleet" / "__main__.py").write_text(DIES)
            dies = offer(aggregator, tmp_path / "dies", "1.1", birth.build)
            birth = aggregator.wait_for(Birth, lambda birth: birth.failed_agent == dies.digest)
            assert (birth.agent, birth.failed_attempt, birth.failure) == (b"", 1, SILENT)

            write_agent(tmp_path / "works", "1.2")
            # An agent on trial has no time to count pictures. It removes them in a module that its self-test does
            # not import, because the old agent is still running then, and would notice.
            with (tmp_path / "works" / "site/bitfleet/edge/agent/service.py").open("a") as module:
                module.write(f"import pathlib; pathlib.Path({str(data)!r}).unlink(missing_ok=True)\n")
            works = offer(aggregator, tmp_path / "works", "1.2", birth.build)
            birth = aggregator.wait_for(Birth, lambda birth: birth.agent == works.digest)
            assert not data.exists()
            assert birth.samples == 6
            eventually(lambda: (board.slots / "current").resolve().name == "a", "the proof")


@pytest.mark.slow
def test_the_last_releases_launcher_and_agent_take_todays_agent(tmp_path: Path) -> None:
    """They know only the two entry points of a slot."""
    board = Board(tmp_path / "board")
    (released := tmp_path / "released").mkdir()
    release.check_out(last_release(), released)
    shutil.copy(released / "edge/system/launch.py", board.launcher)
    shutil.rmtree(site := board.lib / "slot" / "site")
    for package in ("edge", "protocol", "scripts/bitfleet"):  # where that release has them
        shutil.copytree(released / package, site / Path(package).name)
    with broker("auto", tmp_path / "broker") as url, ScriptedAggregator.running(url) as aggregator:
        aggregator.say_state(online=True)
        with service(board, configure(board, aggregator)):
            build = aggregator.wait_for(Birth).build

            write_agent(tmp_path / "dies", "1.1")
            (tmp_path / "dies" / "site/bitfleet/edge/agent/service.py").write_text(DIES)
            dies = offer(aggregator, tmp_path / "dies", "1.1", build)
            birth = aggregator.wait_for(Birth, lambda birth: birth.failed_agent == dies.digest)
            assert (birth.agent, birth.failure) == (b"", SILENT)

            write_agent(tmp_path / "works", "1.2")
            works = offer(aggregator, tmp_path / "works", "1.2", build)
            aggregator.wait_for(Birth, lambda birth: birth.agent == works.digest)
            eventually((board.slots / "current").exists, "the proof")

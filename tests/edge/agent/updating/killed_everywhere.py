"""Updates an agent repeatedly, and kills it one file change later each time. `test_killed.py` runs it.

An audit hook reports every file change, and one child dies before each of them. The launcher then picks a slot, as
after a power cut. Prints the number of kills.
"""

import importlib.util
import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from functools import partial
from hashlib import sha256
from itertools import count
from pathlib import Path
from typing import Any

from support.inputs.device_folders import LAUNCHER, RELEASE_KEY, Board, bundle, write_slot

from bitfleet.edge.agent.slots import Role
from bitfleet.protocol.wire.messages import AgentOffer
from bitfleet.protocol.wire.release import sign_release

CHANGES = {"os.mkdir", "os.rename", "os.remove", "os.rmdir", "os.symlink", "os.chmod", "os.utime", "subprocess.Popen"}
WRITES = os.O_WRONLY | os.O_RDWR


def changes(event: str, arguments: tuple[Any, ...]) -> bool:
    return event in CHANGES or (event == "open" and isinstance(arguments[2], int) and bool(arguments[2] & WRITES))


def dies(act: Callable[[], object], number: int) -> bool:
    """Whether a child that runs `act` reaches change `number`, where it is killed."""
    child = os.fork()
    if child == 0:
        seen = count(1)

        def watch(event: str, arguments: tuple[Any, ...]) -> None:
            if changes(event, arguments) and next(seen) == number:
                os.kill(os.getpid(), signal.SIGKILL)

        sys.addaudithook(watch)
        act()
        os._exit(0)
    return os.waitpid(child, 0)[1] == signal.SIGKILL


def launcher(board: Board) -> Any:
    """Load the launcher's functions for this board's folders."""
    spec = importlib.util.spec_from_file_location("launch", LAUNCHER)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.SYSTEM, module.STATE, module.SLOTS = board.lib / "slot", board.state, board.slots
    return module


def as_before(board: Board) -> Iterator[int]:
    """Count from 1, and restore the board's folders before each number."""
    before = board.folder.with_name("before")
    shutil.copytree(board.folder, before, symlinks=True)
    for number in count(1):
        yield number
        shutil.rmtree(board.folder)
        shutil.copytree(before, board.folder, symlinks=True)


def offered(board: Board, folder: Path) -> AgentOffer:
    """A newer agent that is already downloaded."""
    write_slot(folder / "newer", "1.1")
    data = bundle(folder / "newer")
    digest = sha256(data).digest()
    board.updater().downloads.keep(digest, data)
    return AgentOffer("1.1", board.updater().agent_info.build, digest, len(data), sign_release(RELEASE_KEY, digest), 1)


def while_it_is_installed(folder: Path) -> int:
    """Either the old agent keeps running and accepts the offer again, or the complete new one gets its trial."""
    board = Board(folder / "board")
    offer = offered(board, folder)
    for number in as_before(board):
        died = dies(partial(board.updater().install, offer), number)
        slot, role = launcher(board).chosen(serves=True)
        if role == "trial":
            assert board.updater(Role.TRIAL, slot).slots.running.digest == offer.digest.hex()
            assert (slot / "site" / "bitfleet" / "__main__.py").read_bytes()
            assert launcher(board).chosen(serves=True) == (board.lib / "slot", "proven")
        else:
            assert (slot, role) == (board.lib / "slot", "proven")
            assert board.updater().wants(offer)
            if number % 7 == 0:  # each needs a process for the self-test
                board.updater().install(offered(board, folder))
                assert launcher(board).chosen(serves=True)[1] == "trial"
        if not died:
            assert role == "trial"
            return number - 1
    raise AssertionError


def while_it_proves_itself(folder: Path) -> int:
    """One of the two agents keeps running. If it is the old one, it knows that the new one failed."""
    board = Board(folder / "board")
    offer = offered(board, folder)
    board.updater().install(offer)
    slot, _ = launcher(board).chosen(serves=True)
    board.updater(Role.TRIAL, slot)
    for number in as_before(board):
        died = dies(board.updater(Role.TRIAL, slot).slots.prove, number)
        after, role = launcher(board).chosen(serves=True)
        assert role == "proven"
        agent_info = board.updater(Role.PROVEN, after).agent_info
        if after == slot:
            assert (agent_info.agent, agent_info.failed_agent) == (offer.digest, b"")
        else:
            assert (agent_info.agent, agent_info.failed_agent) == (b"", offer.digest)
            assert agent_info.failure
        if not died:
            assert after == slot
            return number - 1
    raise AssertionError


if __name__ == "__main__":
    place = Path(sys.argv[1])
    print(while_it_is_installed(place / "installed"), while_it_proves_itself(place / "proved"))

"""Follows the Raspberry Pi tutorial: its commands are typed on a computer, or on the board if their block says so."""

import json
import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Protocol

import urllib3
from support.commands.documents import blocks
from support.commands.reader import Reader
from support.inputs.foreign_networks import write_network
from support.servers.mqtt_client import eventually

PAGE: Final = "docs/tutorials/raspberry-pi.md"
DEVICE: Final = "kitchen"
USER: Final = "ada"
STATE: Final = "/var/lib/bitfleet-edge"
PRIVATE: Final = (
    "/etc/bitfleet/edge.toml",
    *(f"{STATE}/{name}" for name in ("device.key", "tls.key", "membership.json", "journal")),
)


class Login(Protocol):
    """A shell of the card's login user."""

    def run(self, command: str) -> str: ...

    def put(self, file: Path, name: str) -> None: ...


class Tutorial:
    """The computer's side. Boards reach it as `host`, and nothing takes them longer than `patience_s`.

    Attributes:
        said: the output of each command.
    """

    def __init__(
        self, home: Path, host: str, patience_s: float, *, is_small: bool = True, device: str = DEVICE
    ) -> None:
        home.mkdir()
        self._device = device
        self.reader = Reader(home, {"--lan": lambda _: "--tls on --config lan.toml"})
        self.said: dict[str, str] = {}
        self._host = host
        self._patience_s = patience_s
        settings = {"names": [host], "advertise_broker": f"mqtts://{host}:{self.reader.port}"}
        if is_small:
            settings["start"] = str(write_network(home / "small"))
        (home / "lan.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
        self.reader.variables["BITFLEET_BROKER_PORT"] = str(self.reader.port)

    @property
    def address(self) -> str:
        return self.reader.address("https").replace("127.0.0.1", self._host)

    def device(self) -> dict[str, Any]:
        """Return what the aggregator knows about the board; nothing before it has joined."""
        return self.get(f"/devices/{self._device}")

    def has_returned(self, last_session: int) -> bool:
        device = self.device()
        return device["status"] == "online" and device["birth"]["session"] > last_session

    def counted_pictures(self) -> int:
        return self.device()["telemetry"].get("account", {}).get("pictures", 0)

    def timed_rungs(self) -> set[str]:
        return {cost["precision"] for cost in self.device()["birth"]["costs"]}

    def until(self, condition: Callable[[], object], what: str) -> None:
        eventually(condition, what, within_s=self._patience_s)

    def follow(self, board: Login, flash: Callable[[str], None], *, measure_options: str = "") -> None:
        """`flash` gets the page's command for a card, and must also switch the board on."""
        for block in blocks(PAGE):
            if block.language == "python":
                self.reader.write(block.file, block.text)
                board.put(self.reader.home / block.file, block.file)
            for command in block.commands if block.language == "sh" else ():
                if block.file == DEVICE:
                    self._type_on_board(board, command, measure_options)
                elif command.startswith("bitfleet flash"):
                    flash(command)
                    self.until(lambda: self.device().get("status") == "online", "the board to join")
                else:
                    self._type_on_computer(board, command)

    def _type_on_board(self, board: Login, command: str, measure_options: str) -> None:
        assert not re.search("--state|--config|sudo", command)
        options = measure_options if command.startswith("bitfleet measure") else ""
        self.said[command] = board.run(f"{command} {options} 2>&1")

    def _type_on_computer(self, board: Login, command: str) -> None:
        match shlex.split(command):
            case ["scp", file, target]:
                board.put(self.reader.home / file, target.removeprefix(f"{USER}@{DEVICE}.local:"))
            case ["ssh", login]:
                assert login == f"{USER}@{DEVICE}.local"
                self.until(lambda: self.device()["model_version"] > 0, "the board's first model")
            case ["bitfleet", "budget", *_]:
                self.said[command] = self.reader.type(command)
                self.until(lambda: self.device()["birth"]["offered_budget"], "the board to have its budget")
            case _:
                self.said[command] = self.reader.type(command)

    def get(self, path: str) -> Any:
        state = self.reader.home / ".local/state/bitfleet"
        headers = {"Authorization": f"Bearer {(state / 'admin-token').read_text().strip()}"}
        with urllib3.PoolManager(ca_certs=str(state / "tls/ca.crt"), timeout=60.0) as http:
            answer = http.request("GET", f"{self.reader.address('https')}/api/v1{path}", headers=headers)
        return answer.json() if answer.status == 200 else {}


def check_answers(tutorial: Tutorial) -> None:
    """The command and the program agree on a digit, and both files hold a model."""
    label = re.search(r"^seven\.png\t(\w+)", tutorial.said["bitfleet classify seven.png"], re.MULTILINE)
    assert label is not None
    assert label[1] in {*"0123456789", "unknown"}
    assert re.fullmatch(r"(\d|unknown) \d+% W\dA\d", tutorial.said["python3 which.py"].splitlines()[-1])
    (exported,) = json.loads((tutorial.reader.home / "models/devices.json").read_text())["devices"]
    assert exported["device"] == DEVICE
    assert tutorial.device()["budget_j_per_day"] > 0


def check_reports(tutorial: Tutorial) -> None:
    """The aggregator has what the login user has measured and classified."""
    reported = re.findall(r"to be reported to the aggregator: (\S+)", tutorial.said["bitfleet measure --believe"])
    assert len(set(reported)) > 1
    tutorial.until(lambda: tutorial.timed_rungs() >= set(reported), "the timings")
    tutorial.until(lambda: tutorial.counted_pictures() >= 2, "the count of pictures")


def check_privacy(board: Login) -> None:
    """The login user reads only the model and what describes it, and changes only the account and the timings."""
    assert board.run(f"for file in {shlex.join(PRIVATE)}; do sudo test -s $file && ! cat $file || exit 1; done 2>&1")
    every_file = f"sudo find {STATE} -mindepth 1 ! -type l"
    readable, writable = (
        board.run(f'{every_file} | while read -r each; do [ ! {test} "$each" ] || echo "$each"; done').split("\n")
        for test in ("-r", "-w")
    )
    assert sorted(writable) == [f"{STATE}/camera/account", f"{STATE}/measured.json"]
    of_model = r"(models|public|work/engines)(/.*)?|work/(backend|kernels)\.json"
    assert [each for each in readable if each not in writable and not re.fullmatch(f"{STATE}/({of_model})", each)] == []

"""The features that `speed` times. Only documented commands, routes and Python names are used."""

import gzip
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Final, NamedTuple

import psutil
import urllib3
from PIL import Image

from bench.checkouts import ChildrenOf, command_cpu_s, tree_cpu_s
from bench.harness import of_the_tests, scratch
from bench.learn import write_crops
from bitfleet.simulation.local.photo_fleet import Photographs
from bitfleet.simulation.local.processes import Child, ProcessFleet, private_environment

Floor = tuple[object, ...]
PARSE: Final = ("parse",)
SERVER: Final = ("load", "fastapi", "uvicorn", "sqlalchemy.orm", "paho.mqtt.client", "onnx", "onnxruntime")
REQUESTS: Final = 100
REST_S: Final = 3.0
WAIT_S: Final = 600.0
CARD_MB: Final = 256


class Timing(NamedTuple):
    """`floor` has the arguments of `speed_floors.py`, or its seconds if they are known already."""

    name: str
    cpu_s: float
    floor: Floor | float


class Inputs:
    """The files that all checkouts get."""

    def __init__(self, photographs: Photographs) -> None:
        self._photographs = photographs

    def pictures(self, count: int, classes: int = 0) -> Path:
        """Return class folders with this many pictures. With `classes`, the photographs are split into that many."""
        folder = scratch() / f"{count}-{classes}"
        if not folder.exists():
            files = [file for each in self._photographs.values() for file in each]
            size = len(files) // max(classes, 1)
            split = {f"class {number}": files[number * size :][:size] for number in range(classes)}
            write_crops(split or self._photographs, count, folder)
        return folder

    @cached_property
    def card(self) -> tuple[Path, Path]:
        """A compressed image of a card, and a package for it."""
        cards = of_the_tests("support.inputs.cards")
        image = cards.card(scratch() / "card.img", cards.PI_OS, CARD_MB)
        packed = image.with_suffix(".img.gz")
        packed.write_bytes(gzip.compress(image.read_bytes(), 1))
        return packed, cards.package(scratch() / "edge_arm64.deb")


class Program:
    """One checkout's `bitfleet`, with a cache and a home folder of its own."""

    def __init__(self, python: Path, folder: Path, inputs: Inputs) -> None:
        folder.mkdir()
        self.python = python
        self.folder = folder
        self.inputs = inputs
        self.environment = {"BITFLEET_CACHE": str(folder / "cache"), "XDG_STATE_HOME": str(folder / "state")}
        self.environment["PYTHONDONTWRITEBYTECODE"] = ""  # an installed program has its bytecode

    def new_folder(self) -> Path:
        return Path(mkdtemp(dir=self.folder))

    def python_s(self, *arguments: object, **environment: str) -> float:
        command = [self.python, "-P", *arguments]
        variables = private_environment() | self.environment | environment
        return command_cpu_s(command, variables, self.new_folder())

    def run_s(self, *arguments: object, **environment: str) -> float:
        return self.python_s("-m", "bitfleet", *arguments, **environment)

    def copy_of(self, pictures: Path) -> Path:
        """Return the same pictures under new paths, for which no features are cached."""
        return shutil.copytree(pictures, self.new_folder() / "pictures")

    def model(self, rung: str = "W8A8@224") -> Path:
        """Return a learned model. Making it also fills the cache with the network."""
        file = self.folder / f"{rung}.onnx"
        if not file.exists():
            self.run_s("learn", self.inputs.pictures(60), "--rung", rung, "--out", file)
        return file

    def classifying(self, count: int, rung: str = "W8A8@224") -> Floor:
        return "classify", self.model(rung), count, self.inputs.pictures(max(count, 60))


def starting(program: Program) -> Iterator[Timing]:
    program.model()
    for words in ("--version", "--help", "learn --help"):
        yield Timing(words, program.run_s(*words.split()), PARSE)
    typed = {"_BITFLEET_COMPLETE": "complete_bash", "COMP_WORDS": "bitfleet status --", "COMP_CWORD": "2"}
    yield Timing("completion", program.run_s(**typed), PARSE)
    yield Timing("import bitfleet", program.python_s("-c", "import bitfleet"), ("load",))


def learning(program: Program) -> Iterator[Timing]:
    inputs = program.inputs
    program.model()
    few = program.copy_of(inputs.pictures(60))
    yield Timing("learn, 60 new pictures", program.run_s("learn", few), program.classifying(60))
    cold_s = program.run_s("learn", few, "--rung", "W4A4@64", BITFLEET_CACHE=str(program.new_folder()))
    yield Timing("learn --rung W4A4@64, empty cache", cold_s, program.classifying(60, "W4A4@64"))
    yield from learning_twice(program, 600)
    many = program.copy_of(inputs.pictures(600, classes=100))
    yield Timing("learn, 100 classes", program.run_s("learn", many), program.classifying(600))


def learning_twice(program: Program, count: int) -> Iterator[Timing]:
    program.model()
    pictures = program.copy_of(program.inputs.pictures(count))
    yield Timing(f"learn, {count:,} new pictures", program.run_s("learn", pictures), program.classifying(count))
    _add_picture(pictures)
    yield Timing(f"learn, one picture added to {count:,}", program.run_s("learn", pictures), program.classifying(1))


def _add_picture(pictures: Path) -> None:
    file = min(pictures.glob("*/*"))
    with Image.open(file) as picture:
        picture.rotate(5).save(file.with_name("added.jpg"))


def using(program: Program) -> Iterator[Timing]:
    top = program.model()
    small = "--model", program.model("W4A4@64")
    pictures = program.inputs.pictures(600)
    one = next(pictures.glob("*/*"))
    unsorted = program.new_folder()
    for file in pictures.glob("*/*"):
        shutil.copy(file, unsorted)
    of_one = program.classifying(1)
    of_all = program.classifying(600, "W4A4@64")
    commands: Mapping[str, tuple[tuple[object, ...], Floor]] = {
        "classify, one picture": (("classify", one, "--model", top), of_one),
        "classify, 600 pictures": (("classify", pictures, *small), of_all),
        "classify --sort --csv": (("classify", unsorted, *small, "--sort", "sorted", "--csv", "all.csv"), of_all),
        "classify --heat-maps": (("classify", pictures, *small, "--heat-maps", "maps"), of_all),
        "evaluate": (("evaluate", pictures, *small), of_all),
        "pick": (("pick", unsorted, *small), of_all),
        "camera --once": (("camera", one.parent, "--once", "--model", top, "--state", "state"), of_one),
        "measure --quick": (("measure", top, "--quick", "--state", "state"), program.classifying(60)),
        "model inspect": (("model", "inspect", top), ("check", top)),
        "export --target float": (("export", top, "--target", "float", "--out", "out"), ("check", top)),
    }
    for name, (words, floor) in commands.items():
        yield Timing(name, program.run_s(*words), floor)
    loading = f"import bitfleet, glob; model = bitfleet.load({str(top)!r}, threads={os.cpu_count()})"
    yield Timing("bitfleet.load", program.python_s("-c", loading), of_one)
    listing = f"{loading}; model.classify(glob.glob({str(pictures / '*/*')!r})[:256])"
    yield Timing("Model.classify, 256 pictures", program.python_s("-c", listing), program.classifying(256))


def setting_up(program: Program) -> Iterator[Timing]:
    image, package = program.inputs.card
    identity = "--aggregator", "https://fleet.invalid:8700", "--token", "bf1.secret.print", "--device", "attic"
    flash_s = program.run_s("flash", "card", image, "new.img", "--package", package, *identity, "--yes")
    yield Timing("flash card", flash_s, ("archive", image.with_suffix(""), program.folder / "floor.tar"))
    simulate_s = program.run_s("simulate", "--tier", "smoke", "--data", "digits", "--workers", 1)
    yield Timing("simulate --tier smoke", simulate_s, ("load", "torch"))


class _Fleet(ProcessFleet):
    """A default fleet without fine-tuning, on an empty cache."""

    start_within_s = WAIT_S

    def __init__(self, program: Program) -> None:
        super().__init__(program.new_folder(), {"training_share": 0.0})
        self.children = ChildrenOf(self.folder / "logs", program.python)
        self.children.environment = program.environment | {"BITFLEET_CACHE": str(self.folder / "cache")}
        self.program = program
        self.pictures = program.copy_of(program.inputs.pictures(100))

    @property
    def cpu_s(self) -> float:
        return sum(map(_cpu_s, (self.aggregator, *self.agents.values())))

    def cpu_s_until(self, condition: Callable[[], object]) -> float:
        """Return what the whole fleet takes until the condition holds and its logs are at rest."""
        before_s = self.cpu_s
        self.until(condition, "the fleet has done its work", WAIT_S, every_s=1.0)
        logs = [child.log for child in (self.aggregator, *self.agents.values())]
        self.until(lambda: all(time.time() - log.stat().st_mtime > REST_S for log in logs), "the fleet rests")
        return self.cpu_s - before_s

    def count_installs(self) -> int:
        return self.agents["attic"].log.read_text().count("runs model version")

    def first_model_s(self) -> float:
        self.start_agent("attic", data=str(self.pictures))
        return self.cpu_s_until(self.count_installs)

    def command(self, name: str, *words: object, floor: Floor = ()) -> Timing:
        cpu_s = self.program.run_s(*name.split(), *words, "--state", self.state)
        return Timing(name, cpu_s, floor or ("fetch", f"{self.api.url}/healthz"))

    def request_s(self, path: str, headers: Mapping[str, str]) -> float:
        before_s = _cpu_s(self.aggregator)
        for _ in range(REQUESTS):
            if urllib3.request("GET", self.api.url + path, headers=headers, redirect=False).status != 200:
                sys.exit(f"GET {path} failed")
        return (_cpu_s(self.aggregator) - before_s) / REQUESTS


def _cpu_s(child: Child) -> float:
    return tree_cpu_s(psutil.Process(child.pid))


def serving(program: Program) -> Iterator[Timing]:
    model = program.model()
    with _Fleet(program) as fleet:
        yield Timing("serve, first start", fleet.cpu_s, SERVER)
        yield Timing("a fleet's first model", fleet.first_model_s(), program.classifying(100))
        installs = fleet.count_installs()
        _add_picture(fleet.pictures)
        label_s = fleet.cpu_s_until(lambda: fleet.count_installs() > installs)
        yield Timing("a new label in a fleet", label_s, program.classifying(1))
        yield fleet.command("status")
        yield fleet.command("explain", "attic")
        yield fleet.command("device list")
        yield fleet.command("export", floor=("check", model))
        yield fleet.command("service backup", "fleet.tar", floor=("archive", fleet.state, fleet.folder / "floor.tar"))
        yield from _requests(fleet)
        yield fleet.command("budget", "attic", 1_000_000)  # last, because it gives the fleet work
    with fleet:
        fleet.agents.clear()
        fleet.until(fleet.api.answers, "the aggregator is back", WAIT_S)
        yield Timing("serve, restart", fleet.cpu_s, SERVER)


def _requests(fleet: _Fleet) -> Iterator[Timing]:
    """The floor is the simplest route."""
    signed_in = urllib3.request("GET", fleet.api.sign_in_link(), redirect=False)
    cookie = {"Cookie": signed_in.headers["Set-Cookie"].partition(";")[0]}
    token = {"Authorization": f"Bearer {(fleet.state / 'admin-token').read_text().strip()}"}
    floor_s = fleet.request_s("/healthz", {})
    for path in ("/metrics", "/api/v1/status", "/api/v1/devices"):
        yield Timing(f"GET {path}", fleet.request_s(path, token), floor_s)
    for path in ("/", "/devices", "/models"):
        yield Timing(f"GET {path}", fleet.request_s(path, cookie), floor_s)


def signing_off(program: Program) -> Iterator[Timing]:
    with _Fleet(program) as fleet:
        fleet.first_model_s()
        yield fleet.command("job pin")
        tests = program.copy_of(program.inputs.pictures(600))
        for file in fleet.pictures.glob("*/*"):  # a test picture that is also labelled would not count
            (tests / file.parent.name / file.name).unlink()
        tests.rename(fleet.pictures / "test")
        test_s = fleet.cpu_s_until(lambda: fleet.api.get("/api/v1/devices")[0]["test"])
        yield Timing("a test folder of 500 pictures", test_s, program.classifying(500))


PARTS: Final[Mapping[str, Callable[[Program], Iterator[Timing]]]] = {
    "start": starting,
    "learn": learning,
    "large": partial(learning_twice, count=3_000),
    "use": using,
    "set-up": setting_up,
    "fleet": serving,
    "sign-off": signing_off,
}
ONLY_HERE: Final = ("sign-off",)
"""The parts that another checkout may lack."""

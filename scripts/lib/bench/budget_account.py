"""Compares a device's energy account with the processor time that the kernel has counted for its processes.

A fleet with default settings has one device. Its agent joins and learns, and a camera, `infer` and a Python program
classify pictures. The agent is restarted once, and then runs until it has trained for 20 seconds. The account is
read from the aggregator's API, and divided by the power of a busy core. The kernel's figure is the resource usage of
the ended processes and their children. It includes the Python program's own start, which the account leaves out.
"""

import resource
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path
from typing import Any, Final

from evidence import Figure, at_most, measured
from PIL import Image
from sklearn.datasets import load_digits

from bench.harness import console, scratch
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.board import processor
from bitfleet.protocol.costs.boards import board_of
from bitfleet.simulation.local.photo_fleet import TRAINING_S, PhotoFleet, Photographs, found_in, infer

DEVICE: Final = "meter"
LABELLED: Final = 6
"""Pictures of each class."""
FRAMES: Final = 20
TRAINED_S: Final = 20.0
"""A whole training would outweigh the other uses, which are harder to count."""
MAX_ERROR: Final = 0.06
USES: Final = ("overhead", "answers", "learning", "training")
PROGRAM: Final = """
import sys
import bitfleet
model = bitfleet.device(sys.argv[1])
for file in sys.argv[2:]:
    model.classify(file)
"""


def figures(*, quick: bool, data: Path | None = None) -> Iterator[Figure]:
    """`data` has the class folders `train` and `test`; by default, handwritten digits."""
    data = data or write_digits(scratch() / "digits")
    labelled = {name: files[:: max(1, len(files) // LABELLED)] for name, files in found_in(data / "train").items()}
    with (
        console.status("") as status,
        PhotoFleet(scratch() / "account", status.update, {"training_share": 0.0} if quick else {}) as fleet,
    ):
        before_s = ended_cpu_s()
        agent = fleet.join(DEVICE, labelled)
        fleet.wait(lambda: fleet.running(1), "the device has a model")
        answers = _classify(fleet, data / "test")
        agent.stop()
        agent.start()
        fleet.wait(lambda: _account(fleet)["pictures"] >= answers, "the inferences are reported")
        fleet.wait(lambda: quick or _has_trained(fleet), "the device has trained", TRAINING_S)
        agent.stop()
        kernel_s = ended_cpu_s() - before_s
        fleet.aggregator.until(lambda: not fleet.api.is_online(DEVICE), "the device is offline", TRAINING_S)
        account = _account(fleet)
    counted_s = {use: account[f"{use}_j"] / board_of(processor()).core_w for use in USES}
    error = abs(sum(counted_s.values()) / kernel_s - 1)
    yield measured("account.error", error, "of the kernel's count", at_most(MAX_ERROR), f"pictures of {data.name}")
    yield measured("account.kernel", kernel_s, "s")
    yield from (measured(f"account.{use}", seconds, "s") for use, seconds in counted_s.items())
    yield measured("account.pictures", account["pictures"], "pictures")


def _classify(fleet: PhotoFleet, pictures: Path) -> int:
    """Run `infer`, a user's program and a camera, and return the number of inferences in the device's account."""
    state = fleet.folder / DEVICE
    files = [file for each in found_in(pictures).values() for file in each]
    infer(pictures, "--state", state)
    subprocess.run([sys.executable, "-c", PROGRAM, state, *files], check=True)
    _watch(fleet, files)
    return round(Account(state).totals().pictures)


def _watch(fleet: PhotoFleet, files: list[Path]) -> None:
    """Put pictures into a camera's folder until it has saved `FRAMES` answers."""
    state = fleet.folder / DEVICE
    folder = fleet.folder / "frames"
    folder.mkdir()
    account = Account(state)
    wanted = account.totals().pictures + FRAMES
    options = "--config", str(state / "edge.toml"), "--port", "0"
    camera = fleet.children.start("camera", "camera", str(folder), *options)
    frames = enumerate(cycle(files))

    def has_answered() -> bool:
        number, file = next(frames)
        shutil.copy(file, folder / f"{number}{file.suffix}")
        return account.totals().pictures >= wanted

    camera.until(has_answered, "the camera has answered", TRAINING_S, every_s=1.0)
    camera.stop()


def _account(fleet: PhotoFleet) -> Any:
    (account,) = fleet.api.get(f"/api/v1/accounts?device={DEVICE}")
    return account


def _has_trained(fleet: PhotoFleet) -> bool:
    return bool(_account(fleet)["training_j"] >= TRAINED_S * board_of(processor()).core_w)


def ended_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def write_digits(folder: Path) -> Path:
    digits = load_digits()
    for number, (pixels_HW, label) in enumerate(zip(digits.images[:600], digits.target, strict=False)):
        place = folder / ("train" if number % 2 else "test") / str(label)
        place.mkdir(parents=True, exist_ok=True)
        Image.fromarray((15 * pixels_HW).astype("uint8")).save(place / f"{number}.png")
    return folder


def some_pictures(pictures: Photographs, count: int, first: int) -> Photographs:
    """Return about `count` pictures, spread over each class from its picture number `first`."""
    step = max(1, sum(map(len, pictures.values())) // count)
    return {label: files[first::step] for label, files in pictures.items()}


def in_turn(pictures: Photographs) -> list[tuple[str, Path]]:
    """Return labelled pictures, with the classes in turn."""
    return [pair for files in zip(*pictures.values(), strict=False) for pair in zip(pictures, files, strict=True)]

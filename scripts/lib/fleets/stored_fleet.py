"""Makes the files of a small fleet with the installed commands: two devices have trained two rounds.

aggregator, pi-1, pi-2        state folders
pi-1.npz, pi-2.npz, held-out  pictures
models                        what `model list --download` writes
backup.tar, nested.bfn        what `service backup` and `model nested` write
"""

import subprocess
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.simulation.local.processes import AggregatorApi, Children, bitfleet_command
from bitfleet.simulation.samples import handwritten

NETWORK: Final = "cnn4:width=0.25,input=1x8x8,classes=10,codes=nested"
DEVICES: Final = {"pi-1": (), "pi-2": ("--budget", "8", "--inferences", "10000000")}
"""Options of each device; the second can afford W4A8."""
PICTURES: Final = 150
WITHIN_S: Final = 1800.0


def make(folder: Path) -> None:
    """Fill an empty folder."""
    _write_pictures(folder)
    (folder / "logs").mkdir()
    state = folder / "aggregator"
    job = ("--architecture", NETWORK, "--rounds", "2", "--holdout", str(folder / "held-out.npz"))
    free_ports = ("--port", "0", "--broker-port", "0")
    with Children(folder / "logs") as children:
        command = ("serve", "--state", str(state), *free_ports, *job)
        service = children.start("aggregator", *command)
        api = AggregatorApi.awaited(state, service)
        api.post("/api/v1/rounds/pause", {})  # otherwise the faster device trains the first round alone
        for name, budget in DEVICES.items():
            token = api.post("/api/v1/tokens", {})["token"]
            joining = ("--aggregator", api.url, "--token", token, "--device", name)
            own = ("--state", str(folder / name), "--data", str(folder / f"{name}.npz"), "--meter", "none", *budget)
            children.start(name, "run", *joining, *own)
        service.until(lambda: all(map(api.is_online, DEVICES)), "both devices are online", WITHIN_S)
        api.post("/api/v1/rounds/resume", {})
        last = api.get("/api/v1/status")["rounds_planned"]  # with the calibration that follows training
        service.until(lambda: _versions(api) == [last, last], "both devices run the last model", WITHIN_S)
        _run("service", "backup", folder / "backup.tar", "--state", state)
        _run("model", "list", "--download", folder / "models", "--state", state)
    _run("model", "nested", "--weights", folder / "models" / f"weights-{last}.bf", "--out", folder / "nested.bfn")


def _write_pictures(folder: Path) -> None:
    digits = handwritten()
    for index, name in enumerate((*DEVICES, "held-out")):
        part = slice(index * PICTURES, (index + 1) * PICTURES)
        np.savez_compressed(folder / name, pictures=digits.pictures_NCHW[part], labels=digits.labels_N[part])


def _run(*arguments: str | Path) -> str:
    command = bitfleet_command(*map(str, arguments))
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def _versions(api: AggregatorApi) -> list[int]:
    return [row["model_version"] for row in api.get("/api/v1/devices")]

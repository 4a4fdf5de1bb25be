"""A Flower client that trains with our trainer, in its own process (`edge.training.reference.trainer`).

    python client.py ADDRESS [PLAN.json]

PLAN names the trainer's command, the task without its seed, the device's number and pictures, and a folder. The client
sends the trained arrays in float32, like any Flower client. Without a PLAN it sends back what it got.
"""

import json
import logging
import subprocess
import sys
from pathlib import Path
from typing import Any

from flwr.client import NumPyClient, start_client

from bitfleet.common.files.arrays import read_arrays, write_arrays


class Trained(NumPyClient):  # type: ignore[misc]  # Flower lives in another environment
    """One device."""

    def __init__(self, plan: dict[str, Any]) -> None:
        self._plan = plan
        self._folder = Path(plan["folder"])
        self._trainer = subprocess.Popen(plan["trainer"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def fit(self, parameters: list[Any], config: dict[str, Any]) -> tuple[list[Any], int, dict[str, Any]]:
        base = dict(zip(self._plan["names"], parameters, strict=True))
        write_arrays(self._folder / "base.msgpack", base, {}, lasting=False)
        number = config["round"]
        rate = self._plan["task"]["learning_rate"] * self._plan["learning_rate_decay"] ** (number - 1)
        task = self._plan["task"] | {"learning_rate": rate}
        task["seed"] = 1000 * (1000 * self._plan["seed"] + number) + self._plan["device"]
        files = {"base": str(self._folder / "base.msgpack"), "result": str(self._folder / "result.msgpack")}
        tasks = self._trainer.stdin
        answers = self._trainer.stdout
        assert tasks is not None
        assert answers is not None
        tasks.write(json.dumps({"task": task, "data": self._plan["data"], "classes": None, "fleet": ()} | files) + "\n")
        tasks.flush()
        while True:
            answer = json.loads(answers.readline())
            if answer["event"] == "error":
                sys.exit(answer["message"])
            if answer["event"] == "done":
                break
        update, values = read_arrays(Path(files["result"]))
        absolute = set(self._plan["absolute"])
        trained = [update[name] + (0 if name in absolute else base[name]) for name in base]
        return trained, values["report"]["samples"], {}


class Idle(NumPyClient):  # type: ignore[misc]
    """A device that does not train, to measure what its updates cost the server."""

    def fit(self, parameters: list[Any], config: dict[str, Any]) -> tuple[list[Any], int, dict[str, Any]]:  # noqa: ARG002
        return parameters, 1, {}


def main() -> None:
    logging.getLogger("flwr").setLevel(logging.ERROR)
    address, *plans = sys.argv[1:]
    client = Trained(json.loads(Path(plans[0]).read_text())) if plans else Idle()
    start_client(server_address=address, client=client.to_client())


if __name__ == "__main__":
    main()

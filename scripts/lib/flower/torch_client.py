"""A Flower client that fine-tunes a ResNet18 in PyTorch, as in Flower's tutorials.

    python torch_client.py ADDRESS PLAN.json

Clients whose plans are in one folder train one at a time, so that they do not compete for the processor's caches.
"""

import fcntl
import json
import logging
import sys
from pathlib import Path
from typing import Any

from flwr.client import NumPyClient, start_client

from flower.resnet18 import Plan, Trainer


class Device(NumPyClient):  # type: ignore[misc]  # Flower lives in another environment
    """Sends all weights in float32."""

    def __init__(self, plan_file: Path) -> None:
        self._trainer = Trainer(Plan(**json.loads(plan_file.read_text())))
        self._lock_file = plan_file.with_name("training.lock")

    def fit(self, parameters: list[Any], config: dict[str, Any]) -> tuple[list[Any], int, dict[str, Any]]:
        network = self._trainer.network
        network.assign(dict(zip(network.arrays(), parameters, strict=True)))
        parameters.clear()  # frees 45 MB during the training
        with self._lock_file.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if config["round"] == 1:
                self._trainer.fit_classifier()
            self._trainer.train_round()
        return list(network.arrays().values()), len(self._trainer.dataset.labels_N), {}


def main() -> None:
    logging.getLogger("flwr").setLevel(logging.ERROR)
    address, plan_file = sys.argv[1:]
    start_client(server_address=address, client=Device(Path(plan_file)).to_client())


if __name__ == "__main__":
    main()

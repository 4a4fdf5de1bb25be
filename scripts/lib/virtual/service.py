"""A service that can be killed and restarted hundreds of times in minutes.

Each process does what `bitfleet-aggregator serve` does, with the folder that its predecessor left. It is forked from a
process that has imported everything, which takes a tenth of the time of a fresh interpreter.
"""

import logging
import multiprocessing
import os
import signal
import sys
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from typing import Final

from bitfleet.local.processes import Child

PRELOADED: Final = ["aggregator.service", "aggregator.config", "scipy.optimize", "virtual.service"]


def serve(config: Path, log: Path) -> None:
    """Run the service until it is stopped or killed."""
    with log.open("ab") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
    from aggregator.config import load  # noqa: PLC0415 (preloaded in the fork server)
    from aggregator.service import open_service  # noqa: PLC0415

    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    with open_service(load(config, environment={})) as service:
        signal.signal(signal.SIGTERM, lambda *_: service.stop())
        service.run()


class RestartableService(Child):
    """Runs the service with the settings in `config`, in a new process after each kill."""

    def __init__(self, config: Path, log: Path) -> None:
        super().__init__("the service", (), log)
        self._config = config
        self._fork: ForkServerProcess | None = None
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(PRELOADED)

    def start(self) -> None:
        self._fork = self._context.Process(target=serve, args=(self._config, self.log), daemon=True)
        self._fork.start()

    def kill(self) -> None:
        assert self._fork is not None
        self._fork.kill()
        self._fork.join()

    def stop(self) -> None:
        if self._fork is not None:
            self._fork.terminate()
            self._fork.join(15)
            if self._fork.is_alive():
                self.kill()

    @property
    def pid(self) -> int:
        return (self._fork.pid if self._fork is not None else None) or 0

    @property
    def exit_code(self) -> int | None:
        return self._fork.exitcode if self._fork is not None else None

"""The provider and the thread count that the agent has settled on, for `infer` and the camera."""

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from bitfleet.edge.inference.kernel_choice import chosen_session
from bitfleet.edge.inference.session import runtime
from bitfleet.edge.storage.files import write_public
from bitfleet.edge.storage.permissions import ENGINES_FOLDER, IN_USE_FILE
from bitfleet.edge.system.cores import usable_cores
from bitfleet.protocol.costs.backends import CPU


class InUse(NamedTuple):
    """How to run a model.

    Attributes:
        threads: for work on the CPU.
        engine: the one that has passed its trial. If empty, the provider runs any model.
        engine_threads: for a provider that computes on the CPU.
    """

    provider: str
    threads: int
    engine: str = ""
    engine_threads: int = 1

    @classmethod
    def read(cls, state_dir: Path, threads: int = 0) -> Self:
        """Read the agent's choice, or else use all cores. `threads` overrides it, unless it is 0."""
        try:
            found = cls(*json.loads((state_dir / IN_USE_FILE).read_bytes()))
            return found._replace(threads=threads or max(1, min(int(found.threads), usable_cores())))
        except (OSError, ValueError, TypeError):
            return cls(CPU, threads or usable_cores())

    def write(self, state_dir: Path) -> None:
        write_public(state_dir / IN_USE_FILE, json.dumps(self).encode())

    def open(self, state_dir: Path, tell: Callable[[str], None], model: bytes, threads: int) -> Any:
        """Like `chosen_session`. Whenever the provider fails, the CPU takes over, and `tell` gets the reason."""
        if self.provider == CPU:
            return chosen_session(state_dir, model, threads)
        from bitfleet.edge.inference import providers  # noqa: PLC0415 (most devices have none)

        folder: Path | None = None

        def on_failure(error: Exception) -> None:
            tell(f"provider {self.provider}: {error}; the CPU runs the model")
            if folder is not None:
                with suppress(OSError):  # for the agent
                    write_public(folder / providers.VERDICT_FILE, str(error).encode())

        runtime().set_default_logger_severity(4)  # it would repeat the reason at length
        try:
            engine = providers.Engine(model, self.provider)
            if providers.verdict_in(state_dir / ENGINES_FOLDER / engine.name) == "":
                folder = state_dir / ENGINES_FOLDER / engine.name
            if folder or not self.engine:
                engine.load(self.engine_threads, folder)
                return providers.Accelerated(engine, threads, on_failure)
        except providers.ProviderFailed as error:
            on_failure(error)
        return chosen_session(state_dir, model, threads)

"""What the web page needs to prepare a Raspberry Pi's card. The files come from `bitfleet`, which knows the agent."""

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Protocol

from pydantic import BaseModel, Field

from bitfleet.protocol.errors import ExpectedError

log = logging.getLogger("bitfleet.aggregator")


class Pictures(StrEnum):
    """Where a board gets its pictures."""

    FOLDER = "folder"
    CAMERA = "camera"
    NONE = "none"


class Order(BaseModel, frozen=True):
    """One card. `aggregator` is the URL that the board uses, and `camera_key` the digest of its camera page's key."""

    device: str
    aggregator: str
    pictures: Pictures
    time_zone: str
    camera_key: str = ""
    group: str = ""
    release_key: str = Field(default="", pattern="^([0-9a-f]{64})?$")


@dataclass(frozen=True, slots=True)
class ReleaseKey:
    """The key that signs agent updates. Only a new one has its `private` half, which the aggregator never stores."""

    public: str
    private: str = ""


class CardMaker(Protocol):
    """Makes the files for a card. Every method raises ExpectedError for what the user can correct."""

    def package(self, on_step: Callable[[str], object]) -> Path:
        """Find or build the agent's package, which may take minutes."""
        ...

    def has_release_key(self, package: Path) -> bool: ...

    def release_key(self, stored: Path) -> ReleaseKey:
        """Return the public key in that file, or a new key if there is no such file."""
        ...

    def is_isolated(self, url: str) -> bool:
        """Whether the address seems to be inside WSL or a container, where boards cannot reach it."""
        ...

    def camera_link(self, device: str) -> tuple[str, str]:
        """Return a link to the camera's page with a new key, and the digest of that key."""
        ...

    def check(self, order: Order) -> None: ...

    def archive(self, order: Order, token: str, package: Path) -> bytes:
        """Return a zip file of what belongs on the boot partition."""
        ...


@dataclass(frozen=True, slots=True)
class Build:
    """The state of the agent's package: the current step, or else the result or the error."""

    step: str = ""
    package: Path | None = None
    error: str = ""
    has_release_key: bool = False


class Cards:
    """Obtains the agent's package once for all cards, in a thread. `url` is the setting `advertise_http`."""

    def __init__(self, maker: CardMaker, url: str = "") -> None:
        self.maker = maker
        self.url = url
        self.build = Build()
        self._starting = threading.Lock()

    def prepare(self) -> None:
        """Start the build, unless it is running or its package is there."""
        with self._starting:
            build = self.build
            if not (build.step or (build.package and build.package.is_file())):
                self._on_step("looking for the agent's package")
                threading.Thread(target=self._obtain, name="agent package", daemon=True).start()

    def _on_step(self, step: str) -> None:
        self.build = Build(step)

    def _obtain(self) -> None:
        try:
            package = self.maker.package(self._on_step)
            self.build = Build(package=package, has_release_key=self.maker.has_release_key(package))
        except ExpectedError as error:
            log.error("no package of the agent for cards: %s", error)  # noqa: TRY400 (the message is enough)
            self.build = Build(error=str(error))
        except Exception as error:
            log.exception("no package of the agent for cards")
            self.build = Build(error=f"something went wrong ({type(error).__name__}): see the aggregator's log")

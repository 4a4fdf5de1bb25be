"""`slot.json`, the file that describes an agent in a bundle or installed on a device (BF-083)."""

import json
import re
from dataclasses import dataclass, fields
from typing import Final, Self

from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.wire.release import release_order

SLOT_FILE: Final = "slot.json"
_WORD: Final = re.compile(r"[0-9A-Za-z.+-]{1,32}", re.ASCII)
"""The pattern for versions and builds, which appear in messages and URLs."""


@dataclass(frozen=True, slots=True)
class Contents:
    """The contents of `slot.json`.

    Attributes:
        version: begins with numbers, such as `0.2.1`.
        architecture: `arm64` or `amd64`.
        python: the Python version its libraries were built for, such as `3.13`.
        commit: the commit it was built from.
    """

    version: str
    architecture: str
    python: str
    commit: str

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Read the file.

        Raises:
            Malformed: the file is invalid.
        """
        try:
            values = json.loads(data)
            contents = cls(*(str(values[item.name]) for item in fields(cls)))
        except (ValueError, LookupError, TypeError) as error:
            names = ", ".join(item.name for item in fields(cls))
            raise Malformed(f"{SLOT_FILE}: {error!r}; expected an object with {names}") from error
        release_order(contents.version)
        if not _WORD.fullmatch(contents.version) or not _WORD.fullmatch(contents.build):
            raise Malformed(f"{SLOT_FILE}: {contents}; expected words of at most 32 letters, digits and .+-")
        return contents

    @property
    def build(self) -> str:
        """The platform that a replacement bundle must be built for."""
        return f"{self.architecture}-{self.python}"

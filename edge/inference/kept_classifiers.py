"""The device's own classifiers of earlier models, so that a pin to one of them brings back the very file that ran.

    <digest>.pinned    what the device had when that model was last pinned; empty if it ran the common file
    <digest>.last      what it had when that model was deleted

The first wins, because it is the one that the owner has tested.
"""

from pathlib import Path
from typing import Final

from bitfleet.edge.inference.session import PERSONAL_SUFFIX, PersonalClassifier
from bitfleet.edge.storage.files import write_public

KEPT_FOLDER: Final = "kept"
MOST_KEPT: Final = 32
"""Of each kind. An aggregator keeps fewer versions, unless they are pinned."""
MOST_BYTES: Final = 32_000_000
"""Of each kind. A classifier takes about 3 kB for each class, so only hundreds of classes reach this."""
_PINNED: Final = ".pinned"
_LAST: Final = ".last"


class KeptClassifiers:
    """Those of one folder of models."""

    def __init__(self, models: Path) -> None:
        self._models = models
        self._folder = models / KEPT_FOLDER

    def keep_pinned(self, digest: str, own: PersonalClassifier | None) -> None:
        self._make_folder()
        path = self._folder / f"{digest}{_PINNED}"
        write_public(path, *(own.encode() if own else ()))
        self._drop_oldest(path)

    def keep_last(self, file: Path) -> None:
        """Move the classifier of a model here. That writes next to nothing to the card."""
        try:
            self._make_folder()
            self._drop_oldest(file.replace(self._folder / f"{file.stem}{_LAST}"))
        except OSError:  # a full disk must not fail the installation of the next model
            file.unlink(missing_ok=True)

    def has(self, digest: str) -> bool:
        return any(path.exists() for path in self._paths(digest))

    def read(self, digest: str) -> PersonalClassifier | None:
        """Return None if the model ran as it is, or nothing is known of it."""
        return next((PersonalClassifier.read(path) for path in self._paths(digest) if path.exists()), None)

    def _paths(self, digest: str) -> list[Path]:
        of_previous_model = self._models / f"{digest}{PERSONAL_SUFFIX}"
        return [self._folder / f"{digest}{_PINNED}", of_previous_model, self._folder / f"{digest}{_LAST}"]

    def _make_folder(self) -> None:
        if not self._folder.exists():
            self._folder.mkdir()
            self._folder.chmod(0o755)  # like the models, for the users of a shared state folder

    def _drop_oldest(self, newest: Path) -> None:
        others = {path: path.stat() for path in self._folder.glob(f"*{newest.suffix}") if path != newest}
        total_bytes = newest.stat().st_size
        for count, path in enumerate(sorted(others, key=lambda each: -others[each].st_mtime_ns), 2):
            total_bytes += others[path].st_size
            if count > MOST_KEPT or total_bytes > MOST_BYTES:
                path.unlink()

"""Tell a class that the owner has deleted from one that is lost because its folder is read in another way now."""

from collections.abc import Iterator
from pathlib import Path

from bitfleet.datasets.class_folders import PICTURES, TRAINING, files_below, part_of, split_column, visible_subfolders
from bitfleet.datasets.source import LabelledPictures, StoredFiles
from bitfleet.edge.storage.journal import Record
from bitfleet.protocol.classifier.class_names import same_names


def known_classes(record: Record) -> tuple[str, ...]:
    """Return the fleet's classes, and those that it has lost with this device's folders."""
    return (*record.classes, *(name for name in record.vanished_classes if not same_names((name,), record.classes)))


def vanished_classes(source: LabelledPictures, record: Record) -> tuple[str, ...]:
    """Return the classes that the device had, whose folders still have pictures, but none that is learned."""
    in_fleet = same_names(record.own_classes or (), record.classes)
    earlier = tuple(sorted({*in_fleet, *record.vanished_classes}))
    present = same_names(earlier, tuple(source.class_names))
    missing = tuple(name for name in earlier if name not in present)
    if not missing or not isinstance(source.pictures, StoredFiles):
        return ()
    parents = {file.parent for file in source.pictures.paths}
    learned = parents.union(*(parent.parents for parent in parents))
    top, _ = split_column(source.source)
    unused = (folder for folder in _class_folders(top) if folder not in learned and same_names((folder.name,), missing))
    filled = {folder.name for folder in unused if _has_pictures(folder)}
    return tuple(same_names(missing, tuple(filled)))


def _class_folders(top: Path) -> Iterator[Path]:
    """Yield the folders that could be classes: those at the top, and those in a training split."""
    for folder in visible_subfolders(top):
        yield folder
        if part_of(folder.name) in TRAINING:
            yield from visible_subfolders(folder)


def _has_pictures(folder: Path) -> bool:
    """A folder that cannot be read may have some."""
    errors = list[OSError]()
    return any(name.lower().endswith(PICTURES) for name in files_below(folder, errors.append)) or bool(errors)

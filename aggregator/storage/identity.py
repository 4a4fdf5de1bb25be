"""Tie a state folder to its database, so that neither is repaired or cleaned up to match a stranger.

Both store the same random id. If one of them has none, as in a fleet of an earlier release, the stored files decide
whether they belong together. The id is not the server's key, so that the owner can replace that.
"""

import re
import secrets
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sqlalchemy import Connection, inspect, text

from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.blobs import DIGEST_LENGTH, BlobReader
from bitfleet.aggregator.storage.state_dir import FLEET_ID, REPAIR_ANYWAY, SERVER_KEY, StateDirError
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import KeyValue
from bitfleet.common.files.writing import write_atomic

STRAY_FILES: Final = 3
"""An interrupted step leaves a few files without rows. A fleet's first version alone has more."""

# Plain SQL, because the schema is upgraded only after this check.
_STORED_ID: Final = text("SELECT value FROM facts WHERE name = :name")
_LEARNED: Final = {
    "models": "SELECT * FROM models WHERE version > 0 ORDER BY version DESC LIMIT 1",
    "exports": "SELECT * FROM exports WHERE version > 0 ORDER BY version DESC LIMIT 1",
    "device_sums": "SELECT * FROM device_sums",
}
"""Rows whose files no other fleet has. Fleets share version 0 and its quantized weights if they start alike."""
_FILE_COLUMNS: Final = ("digest", "held_out", "confidence")
_TABLES_WITH_FILES: Final = frozenset(
    {"models", "exports", "quantized_backbones", "bundles", "rounds", "tasks", "steps", "updates", "mask_sums"}
)
_DIGEST: Final = re.compile(f"[0-9a-f]{{{DIGEST_LENGTH}}}")


@dataclass(frozen=True, slots=True)
class _Contents:
    """What a database says about its fleet."""

    fleet_id: str = ""
    has_models: bool = False
    has_devices: bool = False


def open_own_store(folder: Path, database: Path | str, *, jobs: int, needs_key: bool) -> Store:
    """Open the database if it belongs to the folder, and give both an id if they lack one.

    Raises:
        StateDirError: they do not belong together, or the server's key is lost. Nothing was written.
        StoreError: the database cannot be used.
    """
    folder_id = _id_in(folder)
    contents = _Contents()

    def require_match(name: str, connection: Connection | None) -> None:
        nonlocal contents
        contents = _read_contents(connection) if connection else _Contents()
        if connection is None or not contents.has_models:
            is_other = folder_id not in {"", contents.fleet_id}
            _require_unused(folder, name, allowed=0 if is_other else jobs)  # a first start may have been interrupted
        elif not (folder_id and contents.fleet_id):
            _require_same_files(folder, name, connection)
        elif folder_id != contents.fleet_id:
            raise _mismatch(folder, name, "they have different fleet ids")
        if needs_key and contents.has_devices:
            _require_key(folder)

    if isinstance(database, Path) and not database.exists():
        require_match(str(database), None)  # opening it would create the file
    store = Store(database, before_writing=require_match)
    try:
        if not folder_id or folder_id != contents.fleet_id:
            assign_id(folder, store, folder_id or (contents.fleet_id if contents.has_models else ""))
    except BaseException:
        store.close()
        raise
    return store


def assign_id(folder: Path, store: Store, fleet_id: str = "") -> None:
    """Give both stores this id, or a new one. If that is interrupted, the next start completes it."""
    fleet_id = fleet_id or secrets.token_hex(16)
    write_atomic(folder / FLEET_ID, f"{fleet_id}\n".encode())
    with store.transaction() as session:
        session.merge(KeyValue(name=FLEET_ID, value=fleet_id.encode()))


def _id_in(folder: Path) -> str:
    try:
        return (folder / FLEET_ID).read_text(encoding="utf-8", errors="replace").strip()
    except FileNotFoundError:
        return ""


def _read_contents(connection: Connection) -> _Contents:
    stored_id = connection.scalar(_STORED_ID, {"name": FLEET_ID})
    return _Contents(
        fleet_id=stored_id.decode() if stored_id else "",
        has_models=connection.scalar(text("SELECT 1 FROM models LIMIT 1")) is not None,
        has_devices=connection.scalar(text("SELECT 1 FROM devices LIMIT 1")) is not None,
    )


def _stored_files(folder: Path) -> set[str]:
    return BlobReader(folder / state_dir.BLOBS).digests()


def _require_unused(folder: Path, database: str, allowed: int) -> None:
    """Reject an empty database next to a fleet's files, which would all be deleted as unused."""
    if len(_stored_files(folder)) > allowed:
        raise StateDirError(
            f"{folder / state_dir.BLOBS} has files of a fleet, but database {database} has none of its rows:"
            " name that fleet's database, or start a new one in another state folder"
        )


def _require_same_files(folder: Path, database: str, connection: Connection) -> None:
    if (folder / REPAIR_ANYWAY).exists():
        return
    tables = set(inspect(connection).get_table_names())
    stored = _stored_files(folder)
    learned = _learned_files(connection, tables)
    expected = learned or set(connection.scalars(text("SELECT digest FROM models")))
    if 2 * len(expected - stored) > len(expected):
        evidence = "the folder lacks most of the database's files" if stored else "the folder has no stored files"
    elif not learned and len(stored - _named_files(connection, tables)) > STRAY_FILES:
        evidence = "the folder has files that the database does not know"
    else:
        return
    override = f". If they do belong together, create the file {folder / REPAIR_ANYWAY}"
    raise _mismatch(folder, database, evidence, override if (folder / SERVER_KEY).exists() else "")


def _learned_files(connection: Connection, tables: Collection[str]) -> set[str]:
    queries = [text(query) for table, query in _LEARNED.items() if table in tables]
    rows = [row for query in queries for row in connection.execute(query).mappings() if not row.get("is_damaged")]
    values = {row.get(column) or "" for row in rows for column in _FILE_COLUMNS}
    return set(filter(_DIGEST.fullmatch, values))


def _named_files(connection: Connection, tables: Collection[str]) -> set[str]:
    """List all digests in any column. This is cheap in a fleet that has learned nothing yet."""
    queries = [text(f"SELECT * FROM {table}") for table in _TABLES_WITH_FILES.intersection(tables)]  # noqa: S608
    values = [str(value) for query in queries for row in connection.execute(query) for value in row]
    return set(_DIGEST.findall(" ".join(values)))


def _mismatch(folder: Path, database: str, evidence: str, override: str = "") -> StateDirError:
    return StateDirError(
        f"state folder {folder} does not belong to database {database} ({evidence}), so nothing was changed."
        " Give --state and --database of the same fleet; in a container, mount its volume. If one of them is lost,"
        f" restore a backup, or start a new fleet with an empty folder and an empty database{override}"
    )


def _require_key(folder: Path) -> None:
    """A lost key is not replaced, because the devices would ignore a new one."""
    path = folder / SERVER_KEY
    if (folder / state_dir.VERSION).exists() and not path.exists():
        raise StateDirError(f"server key {path} is missing, and devices trust no other: restore it from a backup")

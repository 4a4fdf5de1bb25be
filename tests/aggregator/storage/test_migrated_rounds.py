"""Schema 11 derives a round's kind and ending from the notes and terms that earlier releases stored."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import select

from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import MAIN, Round, RoundCode, RoundState
from bitfleet.common.files.tar import tarfile

SCHEMA_10 = Path(__file__).parents[2] / "golden/compatibility/b8b41eab/stored.tar.xz"
FIRST = 100
"""Above the stored fleet's own rounds."""

ABORTED = {
    "aborted by the operator": Ending.ABORTED_BY_OPERATOR,
    "aborted, to go back to version 3": Ending.ABORTED_FOR_RESTORE,
    "pictures have changed: the classifier is solved again before layers are trained": Ending.SUPERSEDED,
    "a stored file was missing or damaged": Ending.SUPERSEDED,
    "the fleet moves to new features": Ending.SUPERSEDED,
    "this release trains layers in another way": Ending.SUPERSEDED,
    "the settings for calibration changed during the round": Ending.SUPERSEDED,
    "the settings for privacy changed during the round": Ending.SUPERSEDED,
    "the root has begun another round": Ending.SUPERSEDED,
    "the root has begun another round; these updates count in its next round": Ending.COUNTS_LATER,
    "the root made version 4 meanwhile; these updates count in its next round": Ending.COUNTS_LATER,
    "the root made version 4 meanwhile; the sum came too late to count": Ending.FAILED,
    "the root made version 4 without this leaf": Ending.FAILED,
    "pictures of 1 class: expected at least two, to tell them apart": Ending.TOO_FEW_CLASSES,
    "the fleet no longer has pictures of two classes": Ending.TOO_FEW_CLASSES,
    "no device has sent sums over its pictures": Ending.FAILED,
    "no device has measured the accuracy": Ending.FAILED,
    "no device has trained layers": Ending.FAILED,
    "no leaf aggregator has submitted enough updates": Ending.FAILED,
    "no leaf aggregator has handed in enough updates": Ending.FAILED,
    "pi-1 has not sent its sums": Ending.FAILED,
    "2 devices sent sums over pictures, all as before": Ending.FAILED,
    "2 devices sent sums over pictures, which are too few to hide each device": Ending.FAILED,
    "helper hall does not add up the masks: unknown device": Ending.FAILED,
    "merging failed: no updates": Ending.FAILED,
    "validation failed: not finite": Ending.FAILED,
    "the classifier was not solved: a damaged file": Ending.FAILED,
    "the accuracy was not measured: a damaged file": Ending.FAILED,
}
REJECTED = {
    "rolled back: W8A8 falls from 90.00% to 50.00% on the held-out pictures, limit 10": Ending.HELD_BACK,
    "trained W4A8 is no better on 40 held-back pictures: merit 0.50, before 0.60": Ending.NO_BETTER,
    "trained W4A8 is not used: no device has compared it on held-back pictures": Ending.NO_BETTER,
    "trained layers are no better on held-back pictures: squared error 0.300, before 0.200": Ending.NO_BETTER,
    "trained layers are not used: pi-1 did not answer, and what they taught would be lost": Ending.NO_BETTER,
}
RESTORED = {
    "back to version 3: an operator restored it": Ending.RESTORED_BY_OPERATOR,
    "back to version 3: an operator wants it": Ending.RESTORED_BY_OPERATOR,
    "back to version 3: a stored file was missing or damaged": Ending.RESTORED,
    "back to version 0: the fleet no longer has pictures of two classes": Ending.RESTORED,
}
ANNOUNCED: list[tuple[str, dict[str, Any], RoundCode]] = [
    ("", {}, RoundCode.TRAIN),
    ("left out harmful updates of pi-1", {}, RoundCode.TRAIN),
    ("made without this leaf", {}, RoundCode.TRAIN),
    ("calibration", {}, RoundCode.CALIBRATE),
    ("calibration", {"calibrates": True}, RoundCode.CALIBRATE),
    ("", {"backbone": "ab"}, RoundCode.SOLVE),
    ("W4A8 is measured", {"backbone": "ab", "scored": "ab"}, RoundCode.SCORE),
    ("layers are trained", {"method": "oqfl+stored"}, RoundCode.TUNE),
    ("W4A8 is trained, round 1 of 4", {"method": "oqfl+stored+tune"}, RoundCode.TUNE),
    ("W4A8 is made", {}, RoundCode.MAKE),
    ("the fleet moves to new features", {}, RoundCode.MAKE),
]
ROUNDS = [
    *((RoundState.ABORTED, note, {}, RoundCode.TRAIN, ending) for note, ending in ABORTED.items()),
    *((RoundState.ROLLED_BACK, note, {}, RoundCode.TRAIN, ending) for note, ending in REJECTED.items()),
    *((RoundState.ROLLED_BACK, note, {}, RoundCode.RESTORE, ending) for note, ending in RESTORED.items()),
    *((RoundState.ANNOUNCED, note, terms, kind, "") for note, terms, kind in ANNOUNCED),
]


@pytest.fixture
def database(tmp_path: Path) -> Path:
    """A database of schema 10, with a round for each of `ROUNDS`."""
    with tarfile.open(SCHEMA_10) as archive:
        archive.extract(f"aggregator/{DATABASE}", tmp_path, filter="data")
    path = tmp_path / "aggregator" / DATABASE
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("CREATE TEMPORARY TABLE copy AS SELECT * FROM rounds LIMIT 1")
        for number, (state, note, terms, _, _) in enumerate(ROUNDS, FIRST):
            values = (number, state.name, note, json.dumps(terms))
            connection.execute("UPDATE copy SET number = ?, state = ?, note = ?, terms = ?", values)
            connection.execute("INSERT INTO rounds SELECT * FROM copy")
    return path


def test_each_note_of_an_earlier_release_gets_the_codes_of_today(database: Path) -> None:
    with closing(Store(database)) as store, store.of(MAIN).reading() as session:
        rows = session.scalars(select(Round).where(Round.number >= FIRST).order_by(Round.number))
        found = [(row.note, row.kind, row.ending) for row in rows]
    assert found == [(note, kind, ending) for _, note, _, kind, ending in ROUNDS]

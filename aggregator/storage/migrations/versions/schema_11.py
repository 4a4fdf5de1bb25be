"""Schema 11: codes for rounds, and what each version was made from."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import sqlalchemy as sa
from alembic import op

revision = "11"
down_revision = "10"

_ROUNDS: Final = sa.table(
    "rounds",
    *map(sa.column, ("job", "number", "state", "note", "base_version", "kind", "ending")),
    *(sa.column(name, sa.JSON()) for name in ("terms", "votes")),
)
_MODELS: Final = sa.table(
    "models",
    *map(sa.column, ("job", "version", "rung", "backbone", "held_out", "trained", "sums")),
    *(sa.column(name, sa.Boolean()) for name in ("released", "on_trial")),
    sa.column("trained_in", sa.JSON()),
)
_ENDINGS: Final = (
    ("pictures have changed: the classifier is solved again", "superseded"),
    ("aborted by", "aborted-by-operator"),
    ("aborted, to go back to version", "aborted-for-restore"),
    ("these updates count in its next round", "counts-later"),
    (": an operator restored it", "restored-by-operator"),
    (": an operator wants it", "restored-by-operator"),
    ("back to version", "restored"),
    ("a stored file was missing or damaged", "superseded"),
    ("the fleet moves to new features", "superseded"),
    ("this release trains layers in another way", "superseded"),
    ("changed during the round", "superseded"),
    ("the root has begun another round", "superseded"),
    ("expected at least two, to tell them apart", "too-few-classes"),
    ("the fleet no longer has pictures of two classes", "too-few-classes"),
    (" is no better on ", "no-better"),
    (" is not used: no device has compared it", "no-better"),
    ("trained layers are no better on ", "no-better"),
    ("trained layers are not used: ", "no-better"),
    ("rolled back: ", "held-back"),
)
"""The notes that earlier releases wrote, and their codes. The first that matches counts."""


class _Round(NamedTuple):
    job: str
    number: int
    state: str
    note: str
    base_version: int
    terms: Mapping[str, Any]
    votes: object


def upgrade() -> None:
    """Add the columns, and derive their values from the rounds. The pictures by class are read at the next start."""
    columns: dict[str, list[tuple[str, Any, Any]]] = {
        "rounds": [("kind", sa.String(), "train"), ("ending", sa.String(), ""), ("is_withdrawn", sa.Boolean(), None)],
        "tasks": [("offered_at", sa.Double(), "0")],
        "devices": [("train_retry_at", sa.Double(), "0")],
        "device_sums": [("labels", sa.JSON(), "{}")],
        "models": [
            ("sums", sa.String(), ""),
            ("coverage", sa.JSON(), "{}"),
            ("missing", sa.JSON(), "{}"),
            ("trained_in", sa.JSON(), "[]"),
            ("is_approved", sa.Boolean(), None),
        ],
    }
    for table, added in columns.items():
        for name, kind, default in added:
            value = sa.false() if default is None else default
            op.add_column(table, sa.Column(name, kind, nullable=False, server_default=value))
    query = sa.select(*(_ROUNDS.c[name] for name in _Round._fields)).order_by(_ROUNDS.c.number)
    rounds = [_Round(*row) for row in op.get_bind().execute(query)]
    _code_rounds(rounds)
    _trace_versions(rounds)


def _code_rounds(rounds: Sequence[_Round]) -> None:
    rows = [{"of": row.job, "at": row.number, "kind": _kind(row), "ending": _ending(row)} for row in rounds]
    is_meant = (_ROUNDS.c.job == sa.bindparam("of")) & (_ROUNDS.c.number == sa.bindparam("at"))
    if rows:
        op.get_bind().execute(_ROUNDS.update().where(is_meant), rows)


def _kind(row: _Round) -> str:
    for key, kind in (("scored", "score"), ("method", "tune"), ("backbone", "solve"), ("calibrates", "calibrate")):
        if row.terms.get(key):
            return kind
    if row.note.startswith("back to version"):
        return "restore"
    if row.note.endswith((" is made", "moves to new features")) and row.state == "ANNOUNCED":
        return "make"
    if row.votes:
        return "vote"
    return "calibrate" if row.note == "calibration" else "train"


def _ending(row: _Round) -> str:
    if row.state not in {"ABORTED", "ROLLED_BACK"}:
        return ""
    return next((code for words, code in _ENDINGS if words in row.note), "failed")


def _trace_versions(rounds: Sequence[_Round]) -> None:
    """A version has the training of the one that its round started from. Each rung keeps one version on trial."""
    connection = op.get_bind()
    made_by = {(row.job, row.number): row for row in rounds}
    sums = {(row.job, row.terms.get("held_out")): row.terms.get("sums", "") for row in rounds}
    trained_in = defaultdict[tuple[str, int], list[int]](list)
    in_use = dict[tuple[str, str], str]()
    rows = []
    for model in connection.execute(sa.select(_MODELS).order_by(_MODELS.c.version)).all():
        own = model.job, model.version
        if (origin := made_by.get(own)) is not None and _kind(origin) != "make":
            trained_in[own] = trained_in[model.job, origin.base_version] + [model.version] * (_kind(origin) == "tune")
        if model.released:
            in_use[model.job, model.rung] = model.backbone
        is_repeated = bool(model.backbone) and in_use.get((model.job, model.rung)) == model.backbone
        if model.backbone or model.trained:
            rows.append(
                {
                    "of": model.job,
                    "at": model.version,
                    "sums": sums.get((model.job, model.held_out), "") if model.held_out else "",
                    "trained_in": trained_in[own],
                    "on_trial": bool(model.on_trial) and not is_repeated,
                }
            )
    is_meant = (_MODELS.c.job == sa.bindparam("of")) & (_MODELS.c.version == sa.bindparam("at"))
    if rows:
        connection.execute(_MODELS.update().where(is_meant), rows)

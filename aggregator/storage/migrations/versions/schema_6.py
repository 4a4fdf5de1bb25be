"""Schema 6: hourly history, filled in from past rounds.

Earlier schemas recorded only the size of updates, so other traffic is missing.
"""

from typing import Any, Final

import sqlalchemy as sa
from alembic import op

from bitfleet.aggregator.storage.migrations.versions import WHOLE

revision = "6"
down_revision = "5"

HOUR_S: Final[Any] = sa.literal_column("3600")
COUNTS: Final = ("offers", "updates", "sent_bytes", "received_bytes")
ENERGIES: Final = (
    ("training", "measured"),
    ("training", "modelled"),
    ("inference", "measured"),
    ("inference", "modelled"),
    ("idle", "measured"),
    ("idle", "modelled"),
    ("up", "modelled"),
    ("down", "modelled"),
)


def upgrade() -> None:
    """Add the table, and fill it."""
    energies: list[Any] = [
        sa.Column(f"{purpose}_{source}_mj", sa.Double(), nullable=False) for purpose, source in ENERGIES
    ]
    op.create_table(
        "history",
        sa.Column("start", WHOLE, autoincrement=False, nullable=False),
        sa.Column("device", sa.String(), nullable=False),
        sa.Column("job", sa.String(), nullable=False),
        sa.Column("offers", WHOLE, nullable=False),
        sa.Column("updates", WHOLE, nullable=False),
        sa.Column("accuracy", sa.Double(), nullable=False),
        sa.Column("sent_bytes", WHOLE, nullable=False),
        sa.Column("received_bytes", WHOLE, nullable=False),
        *energies,
        sa.PrimaryKeyConstraint("start", "device", "job"),
        sqlite_with_rowid=False,
    )
    _fill(op.get_bind())


def _fill(connection: sa.Connection) -> None:
    known = sa.MetaData()
    names = ("rounds", "tasks", "updates", "energies", "models", "exports", "history")
    rounds, tasks, updates, energies, models, exports, history = (
        sa.Table(name, known, autoload_with=connection) for name in names
    )

    def in_round(table: sa.Table) -> Any:
        return sa.join(table, rounds, (table.c.job == rounds.c.job) & (table.c.round == rounds.c.number))

    def energy(purpose: str, source: str) -> Any:
        meant = (energies.c.purpose == purpose) & (energies.c.source == source)
        return sa.case((meant, energies.c.energy_mj), else_=0.0).label(f"{purpose}_{source}_mj")

    best = (
        sa.select(exports.c.job, exports.c.version, sa.func.max(exports.c.accuracy).label("accuracy"))
        .where(exports.c.accuracy.is_not(None))
        .group_by(exports.c.job, exports.c.version)
        .subquery()
    )
    of_version = (models.c.job == best.c.job) & (models.c.version == best.c.version)
    taken = sa.case((updates.c.accepted, 1), else_=0).label("updates")
    accuracy = sa.case((updates.c.accepted, updates.c.accuracy), else_=0.0).label("accuracy")
    parts = [
        _part(rounds.c.opened_at, tasks.c.device, tasks.c.job, sa.literal(1).label("offers")).select_from(
            in_round(tasks)
        ),
        _part(
            updates.c.received_at,
            updates.c.device,
            updates.c.job,
            taken,
            accuracy,
            updates.c.payload_bytes.label("sent_bytes"),
        ),
        _part(rounds.c.opened_at, energies.c.device, energies.c.job, *(energy(*kind) for kind in ENERGIES)).select_from(
            in_round(energies)
        ),
        _part(
            models.c.made_at, sa.literal_column("''"), models.c.job, sa.literal(1).label("updates"), best.c.accuracy
        ).select_from(sa.join(models, best, of_version)),
    ]
    rows = sa.union_all(*parts).subquery()
    key = (rows.c.start, rows.c.device, rows.c.job)
    sums = [sa.func.sum(column) for column in rows.c if column.name not in {"start", "device", "job"}]
    found = sa.select(*key, *sums).group_by(*key)
    connection.execute(history.insert().from_select([column.name for column in rows.c], found))


def _part(at: Any, device: Any, job: Any, *figures: Any) -> Any:
    """Select the given figures, with 0 for all others."""
    known = {figure.name: figure for figure in figures}
    names = [*COUNTS[:2], "accuracy", *COUNTS[2:], *(f"{purpose}_{source}_mj" for purpose, source in ENERGIES)]
    second = sa.cast(at, sa.BigInteger)
    return sa.select(
        (second - second % HOUR_S).label("start"),
        device.label("device"),
        job.label("job"),
        *(known.get(name, sa.literal_column("0" if name in COUNTS else "0.0")).label(name) for name in names),
    )

"""Schema 7: names of devices, private rounds, leaf aggregators, the history by day, and indexes for counts."""

import sqlalchemy as sa
from alembic import op

from bitfleet.aggregator.storage.migrations.versions import WHOLE

revision = "7"
down_revision = "6"


def upgrade() -> None:
    """Add the columns and tables, and replace the index on `updates.device` with a wider one."""
    op.add_column("devices", sa.Column("display_name", sa.String(), nullable=False, server_default=""))
    op.create_index("ix_devices_counts", "devices", ["job", "revoked", "status", "precision", "quarantined"])
    op.add_column("rounds", sa.Column("votes", sa.JSON(), nullable=False, server_default="{}"))
    op.drop_index(op.f("ix_updates_device"), "updates")
    op.create_index("ix_updates_device_received_at", "updates", ["device", "received_at"])
    no_bytes = sa.text("x''" if op.get_bind().dialect.name == "sqlite" else "''")  # a text '' would stay text in SQLite
    op.add_column("updates", sa.Column("seeds", sa.LargeBinary(), nullable=False, server_default=no_bytes))
    op.add_column("rounds", sa.Column("masks", sa.JSON(), nullable=False, server_default="{}"))
    op.add_column("rounds", sa.Column("device_set", sa.String(), nullable=False, server_default=""))
    op.add_column("rounds", sa.Column("terms", sa.JSON(), nullable=False, server_default="{}"))
    op.create_table(
        "leaf_sums",
        sa.Column("job", sa.String(), primary_key=True),
        sa.Column("round", WHOLE, primary_key=True, autoincrement=False),
        sa.Column("leaf", sa.String(), primary_key=True),
        sa.Column("digest", sa.String(), nullable=False),
        sa.Column("refusal", sa.String(), nullable=False),
        sa.Column("merged", WHOLE),
        sa.Column("updates", WHOLE, nullable=False),
        sa.Column("samples", WHOLE, nullable=False),
        sa.Column("loss", sa.Double(), nullable=False),
        sa.Column("classifier_alone", sa.Boolean(), nullable=False),
        sa.Column("received_at", sa.Double(), nullable=False),
    )
    op.create_index("ix_leaf_sums_merged", "leaf_sums", ["merged"])
    op.create_table(
        "mask_sums",
        sa.Column("id", sa.String(), primary_key=True),
        sa.Column("job", sa.String(), nullable=False),
        sa.Column("round", WHOLE, nullable=False),
        sa.Column("device", sa.String(), sa.ForeignKey("devices.id"), nullable=False),
        sa.Column("nonce", sa.LargeBinary(), nullable=False),
        sa.Column("asked_at", sa.Double(), nullable=False),
        sa.Column("device_set", sa.String(), nullable=False),
        sa.Column("set_bytes", WHOLE, nullable=False),
        sa.Column("devices", WHOLE, nullable=False),
        sa.Column("digest", sa.String(), nullable=False),
        sa.Column("refusal", sa.String(), nullable=False),
        sa.Column("strangers", sa.JSON(), nullable=False),
    )
    op.create_index("ix_mask_sums_device", "mask_sums", ["device"])
    _add_days()


def _add_days() -> None:
    """Add hourly fleet totals, then sum all hourly rows by day."""
    history = sa.Table("history", sa.MetaData(), autoload_with=op.get_bind())
    op.create_index("ix_history_device_start", "history", ["device", "start"])
    columns = [sa.Column(each.name, each.type, nullable=False) for each in history.columns]
    days = op.create_table(
        "history_days", *columns, sa.PrimaryKeyConstraint("start", "device", "job"), sqlite_with_rowid=False
    )
    op.create_index("ix_history_days_device_start", "history_days", ["device", "start"])
    day = history.c.start - history.c.start % sa.literal_column("86400")
    fleet: sa.ColumnElement[str] = sa.literal_column("'*'")
    of_fleet = sa.select(history.c.start, fleet, history.c.job).where(history.c.device != "")
    by_day = sa.select(day, history.c.device, history.c.job)
    for table, rows, key in (
        (history, of_fleet, (history.c.start, history.c.job)),
        (days, by_day, (day, history.c.device, history.c.job)),
    ):
        names = [each.name for each in table.columns]
        sums = [sa.func.sum(history.c[name]) for name in names[3:]]
        op.execute(table.insert().from_select(names, rows.add_columns(*sums).group_by(*key)))

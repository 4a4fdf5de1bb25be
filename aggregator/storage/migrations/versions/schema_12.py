"""Schema 12: the uses and the pictures of devices' accounts, and the totals of deleted updates."""

import sqlalchemy as sa
from alembic import op

from bitfleet.aggregator.storage.migrations.versions import WHOLE

revision = "12"
down_revision = "11"


def upgrade() -> None:
    op.add_column("devices", sa.Column("budget", sa.String(), nullable=False, server_default=""))
    for table in ("history", "history_days"):
        for name in ("learning_modelled_mj", "overhead_modelled_mj", "pictures"):
            op.add_column(table, sa.Column(name, sa.Double(), nullable=False, server_default="0"))
    op.create_table(
        "pruned_updates",
        sa.Column("job", sa.String(), primary_key=True),
        sa.Column("device", sa.String(), primary_key=True, index=True),
        sa.Column("refusal", sa.String(), primary_key=True),
        sa.Column("count", WHOLE, nullable=False),
        sa.Column("payload_bytes", WHOLE, nullable=False),
        sa.Column("fp32_bytes", WHOLE, nullable=False),
        sa.Column("last_at", sa.Double(), nullable=False),
    )

"""Schema 13: the turned copies and the probe in a device's feature sums."""

import sqlalchemy as sa
from alembic import op

from bitfleet.aggregator.storage.migrations.versions import WHOLE

revision = "13"
down_revision = "12"


def upgrade() -> None:
    op.add_column("device_sums", sa.Column("turns", sa.String(), nullable=False, server_default=""))
    op.add_column("device_sums", sa.Column("turned", WHOLE, nullable=False, server_default="0"))
    op.add_column("device_sums", sa.Column("unturned", WHOLE, nullable=False, server_default="0"))
    op.add_column("device_sums", sa.Column("has_probe", sa.Boolean(), nullable=False, server_default=sa.false()))

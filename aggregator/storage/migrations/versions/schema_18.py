"""Schema 18: an index of the devices' pictures, for large fleets."""

import sqlalchemy as sa
from alembic import op

revision = "18"
down_revision = "17"


def upgrade() -> None:
    count = sa.BigInteger().with_variant(sa.Integer(), "sqlite")
    op.add_column("devices", sa.Column("samples", count, nullable=False, server_default="0"))
    op.add_column("devices", sa.Column("source", sa.String(), nullable=False, server_default=""))
    devices = sa.table("devices", sa.column("birth", sa.JSON), sa.column("samples"), sa.column("source"))
    op.execute(
        devices.update().values(
            samples=sa.func.coalesce(sa.cast(devices.c.birth["samples"].as_string(), sa.BigInteger), 0),
            source=sa.func.coalesce(devices.c.birth["source"].as_string(), ""),
        )
    )
    indexed = ["job", "revoked", "id", "status", "retry_at", "quarantined", "samples", "source"]
    op.create_index("ix_devices_pictures", "devices", indexed)

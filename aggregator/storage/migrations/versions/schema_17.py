"""Schema 17: a device's fixed rung and planned energy, and indexes for large fleets."""

import sqlalchemy as sa
from alembic import op

revision = "17"
down_revision = "16"


def upgrade() -> None:
    op.add_column("devices", sa.Column("fixed_rung", sa.String(), nullable=False, server_default=""))
    op.add_column("devices", sa.Column("planned_work_j", sa.Double(), nullable=True))
    op.create_index("ix_devices_fixed_rungs", "devices", ["job", "revoked", "fixed_rung"])
    op.create_index("ix_devices_plans", "devices", ["job", "revoked", "precision", "planned_work_j", "id"])
    op.add_column("devices", sa.Column("lacks_energy", sa.Boolean(), nullable=False, server_default=sa.false()))
    op.add_column("devices", sa.Column("has_put_off", sa.Boolean(), nullable=False, server_default=sa.false()))
    op.add_column("devices", sa.Column("wants", sa.String(), nullable=False, server_default=""))
    _copy_from_json()
    op.create_index("ix_devices_wants", "devices", ["job", "revoked", "precision", "wants"])
    op.create_index("ix_devices_energy", "devices", ["job", "revoked", "status", "lacks_energy", "has_put_off"])
    held_back = sa.text("doubt != ''")
    op.create_index(
        "ix_device_sums_held_back", "device_sums", ["job"], sqlite_where=held_back, postgresql_where=held_back
    )


def _copy_from_json() -> None:
    records = (sa.column(name, sa.JSON) for name in ("birth", "telemetry", "decision"))
    devices = sa.table("devices", *records, *map(sa.column, ("lacks_energy", "has_put_off", "wants")))
    op.execute(
        devices.update().values(
            lacks_energy=sa.func.coalesce(devices.c.birth["lacks_energy"].as_boolean(), sa.false()),
            has_put_off=sa.func.coalesce(devices.c.telemetry["has_put_off"].as_boolean(), sa.false()),
            wants=sa.func.coalesce(devices.c.decision["wants"].as_string(), ""),
        )
    )

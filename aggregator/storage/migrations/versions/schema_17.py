"""Schema 17: the rung that an operator has fixed for a device, and the energy that is planned for its work."""

import sqlalchemy as sa
from alembic import op

revision = "17"
down_revision = "16"


def upgrade() -> None:
    op.add_column("devices", sa.Column("fixed_rung", sa.String(), nullable=False, server_default=""))
    op.add_column("devices", sa.Column("planned_work_j", sa.Double(), nullable=True))
    op.create_index("ix_devices_fixed_rungs", "devices", ["job", "revoked", "fixed_rung"])
    op.create_index("ix_devices_plans", "devices", ["job", "revoked", "precision", "planned_work_j", "id"])

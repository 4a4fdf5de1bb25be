"""Schema 12: the uses and the pictures of devices' accounts."""

import sqlalchemy as sa
from alembic import op

revision = "12"
down_revision = "11"


def upgrade() -> None:
    for table in ("history", "history_days"):
        for name in ("learning_modelled_mj", "overhead_modelled_mj", "pictures"):
            op.add_column(table, sa.Column(name, sa.Double(), nullable=False, server_default="0"))

"""Schema 22: the confidence of devices' answers in the history."""

import sqlalchemy as sa
from alembic import op

revision = "22"
down_revision = "21"


def upgrade() -> None:
    for table in ("history", "history_days"):
        present = {column["name"] for column in sa.inspect(op.get_bind()).get_columns(table)}
        for name in ("answers", "confidence"):
            if name not in present:  # like schema 19, this step may be repeated
                op.add_column(table, sa.Column(name, sa.Double(), nullable=False, server_default="0"))

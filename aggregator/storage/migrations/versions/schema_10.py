"""Schema 10: what is found together with a solved classifier, and the state of stored feature sums."""

import sqlalchemy as sa
from alembic import op

from bitfleet.aggregator.storage.migrations.versions import WHOLE

revision = "10"
down_revision = "9"


def upgrade() -> None:
    """Add the columns. The labels of all stored sums are checked once more."""
    op.add_column("models", sa.Column("pictures", WHOLE, nullable=False, server_default="0"))
    op.add_column("models", sa.Column("confidence", sa.String(), nullable=False, server_default=""))
    op.add_column("models", sa.Column("new_site", sa.Double(), nullable=True))
    op.add_column("device_sums", sa.Column("checked_at", sa.Double(), nullable=False, server_default="0"))
    op.add_column("device_sums", sa.Column("is_damaged", sa.Boolean(), nullable=False, server_default=sa.false()))

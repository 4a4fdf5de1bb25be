"""Schema 9: a ladder of models."""

import sqlalchemy as sa
from alembic import op

from bitfleet.aggregator.storage.migrations.versions import WHOLE

revision = "9"
down_revision = "8"


def upgrade() -> None:
    """Add the columns. Existing versions are of the top rung, and layers that were on trial are dropped."""
    op.add_column("models", sa.Column("rung", sa.String(), nullable=False, server_default=""))
    op.add_column("models", sa.Column("on_trial", sa.Boolean(), nullable=False, server_default=sa.false()))
    op.add_column("models", sa.Column("trained", WHOLE, nullable=False, server_default="0"))
    op.add_column("models", sa.Column("scores", sa.JSON(), nullable=False, server_default="{}"))

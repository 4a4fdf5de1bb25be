"""Schema 8: classifiers computed from feature sums, and accuracy checks."""

import sqlalchemy as sa
from alembic import op

from bitfleet.aggregator.storage.migrations.versions import WHOLE

revision = "8"
down_revision = "7"


def upgrade() -> None:
    """Add the columns and tables. They stay empty for existing fleets, whose classifiers are trained."""
    op.add_column("models", sa.Column("backbone", sa.String(), nullable=False, server_default=""))
    op.add_column("models", sa.Column("held_out", sa.String(), nullable=False, server_default=""))
    op.add_column("models", sa.Column("released", sa.Boolean(), nullable=False, server_default=sa.true()))
    op.create_table(
        "quantized_backbones",
        sa.Column("job", sa.String(), primary_key=True),
        sa.Column("backbone", sa.String(), primary_key=True),
        sa.Column("precision", sa.String(), primary_key=True),
        sa.Column("digest", sa.String(), nullable=False),
    )
    op.create_table(
        "device_sums",
        sa.Column("job", sa.String(), primary_key=True),
        sa.Column("device", sa.String(), primary_key=True),
        sa.Column("leaf", sa.String(), primary_key=True),
        sa.Column("backbone", sa.String(), primary_key=True),
        sa.Column("source", sa.String(), nullable=False),
        sa.Column("digest", sa.String(), nullable=False),
        sa.Column("pictures", WHOLE, nullable=False),
        sa.Column("classes", WHOLE, nullable=False),
        sa.Column("received_at", sa.Double(), nullable=False),
        sa.Column("doubt", sa.String(), nullable=False),
    )
    _add_health()


def _add_health() -> None:
    op.add_column("pauses", sa.Column("since", sa.Double(), nullable=False, server_default="0"))
    op.add_column("rounds", sa.Column("harm", sa.JSON(), nullable=False, server_default="{}"))
    op.add_column("models", sa.Column("rated_accuracy", sa.Double()))
    op.add_column("models", sa.Column("rated_pictures", WHOLE, nullable=False, server_default="0"))
    op.add_column("devices", sa.Column("model_digest", sa.String(), nullable=False, server_default=""))
    devices = sa.table("devices", sa.column("birth", sa.JSON()), sa.column("model_digest"))
    op.execute(devices.update().values(model_digest=sa.func.coalesce(devices.c.birth["model_digest"].as_string(), "")))
    op.create_index("ix_devices_models", "devices", ["job", "revoked", "model_digest"])
    op.create_index("ix_exports_accuracy", "exports", ["job", "precision", "accuracy"])
    op.create_index("ix_exports_digest", "exports", ["digest", "version"])
    outlier = sa.text("doubt != ''")
    op.create_index("ix_updates_outliers", "updates", ["job", "merged"], sqlite_where=outlier, postgresql_where=outlier)

"""Schema 15: the sums that a device's patches start from, and those that count while its newest are held back."""

import sqlalchemy as sa
from alembic import op

revision = "15"
down_revision = "14"


def upgrade() -> None:
    bases = "flipped_base", "plain_base", "model_labelled_base"
    accepted = "accepted_digest", "accepted_plain_digest", "accepted_turns"
    for name in (*bases, *accepted):
        op.add_column("device_sums", sa.Column(name, sa.String(), nullable=False, server_default=""))
    op.add_column("device_sums", sa.Column("accepted_labels", sa.JSON(), nullable=False, server_default="{}"))

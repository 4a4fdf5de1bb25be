"""Schema 21: the pins of devices."""

import sqlalchemy as sa
from alembic import op

revision = "21"
down_revision = "20"


def upgrade() -> None:
    _add_pins()


def _add_pins() -> None:
    """No device is pinned yet, and no stored birth message has the capability."""
    columns = {column["name"] for column in sa.inspect(op.get_bind()).get_columns("devices")}
    if "own_pin" in columns:  # like schema 19, this step may be repeated
        return
    op.add_column("devices", sa.Column("pinned_version", sa.BigInteger().with_variant(sa.Integer, "sqlite")))
    for name in ("own_pin", "pinned_digest"):
        op.add_column("devices", sa.Column(name, sa.String(), nullable=False, server_default=""))
    for name in ("knows_pins", "holds_pin"):
        op.add_column("devices", sa.Column(name, sa.Boolean(), nullable=False, server_default=sa.false()))
    op.create_index("ix_devices_own_pins", "devices", ["job", "own_pin"])
    indexed = ["job", "revoked", "pinned_version", "precision", "status"]
    indexed += ["pinned_digest", "model_digest", "knows_pins", "holds_pin"]
    op.create_index("ix_devices_arrivals", "devices", indexed)

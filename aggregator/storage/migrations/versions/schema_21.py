"""Schema 21: the pins of devices, and the record of installations."""

import sqlalchemy as sa
from alembic import op

revision = "21"
down_revision = "20"

_COUNT = sa.BigInteger().with_variant(sa.Integer(), "sqlite")


def upgrade() -> None:
    _add_pins()
    _start_record()


def _add_pins() -> None:
    """No device is pinned yet, and no stored birth message has the capability."""
    columns = {column["name"] for column in sa.inspect(op.get_bind()).get_columns("devices")}
    if "own_pin" in columns:  # like schema 19, this step may be repeated
        return
    op.add_column("devices", sa.Column("pinned_version", _COUNT))
    for name in ("own_pin", "pinned_digest"):
        op.add_column("devices", sa.Column(name, sa.String(), nullable=False, server_default=""))
    for name in ("knows_pins", "holds_pin"):
        op.add_column("devices", sa.Column(name, sa.Boolean(), nullable=False, server_default=sa.false()))
    op.create_index("ix_devices_own_pins", "devices", ["job", "own_pin"])
    indexed = ["job", "revoked", "pinned_version", "precision", "status"]
    indexed += ["pinned_digest", "model_digest", "knows_pins", "holds_pin"]
    op.create_index("ix_devices_arrivals", "devices", indexed)


def _start_record() -> None:
    """Each member's first entry is the file that it ran when it was last seen."""
    if sa.inspect(op.get_bind()).has_table("installations"):
        return
    record = op.create_table(
        "installations",
        sa.Column("device", sa.String(), primary_key=True),
        sa.Column("number", _COUNT, primary_key=True, autoincrement=False),
        sa.Column("job", sa.String(), nullable=False),
        sa.Column("version", _COUNT, nullable=True),
        *(sa.Column(name, sa.String(), nullable=False) for name in ("rung", "sha256", "common_sha256", "cause")),
        *(sa.Column(name, sa.Double(), nullable=False) for name in ("installed_at", "reported_at")),
        sqlite_with_rowid=False,
    )
    op.create_index("ix_installations_times", "installations", ["device", "installed_at", "number"])
    for name in ("installations", "last_installation"):
        op.add_column("devices", sa.Column(name, _COUNT, nullable=False, server_default="0"))
    op.add_column("devices", sa.Column("announced_at", sa.Double(), nullable=False, server_default="0"))

    names = "id", "job", "model_digest", "seen_at", "joined_at", "installations", "announced_at"
    devices = sa.table("devices", sa.column("revoked", sa.Boolean), *map(sa.column, names))
    exports = sa.table("exports", *map(sa.column, ("job", "version", "precision", "digest")))
    of_file = sa.select().where(exports.c.digest == devices.c.model_digest).order_by(exports.c.version.desc()).limit(1)
    job, version, rung = (of_file.add_columns(each).scalar_subquery() for each in list(exports.c)[:3])
    seen_at = sa.case((devices.c.seen_at > 0, devices.c.seen_at), else_=devices.c.joined_at)
    entry = {
        "device": devices.c.id,
        "number": sa.literal(1),
        "job": sa.func.coalesce(job, devices.c.job),
        "version": version,
        "rung": sa.func.coalesce(rung, ""),
        "sha256": sa.literal(""),
        "common_sha256": devices.c.model_digest,
        "cause": sa.literal("found"),
        "installed_at": seen_at,
        "reported_at": seen_at,
    }
    runs_a_model = ~devices.c.revoked & (devices.c.model_digest != "")
    labelled = (value.label(name) for name, value in entry.items())
    op.execute(record.insert().from_select(list(entry), sa.select(*labelled).where(runs_a_model)))
    op.execute(devices.update().where(runs_a_model).values(installations=1, announced_at=seen_at))

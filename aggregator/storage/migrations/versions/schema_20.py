"""Schema 20: an index of the devices' budgets, which every plan of a large fleet reads."""

import sqlalchemy as sa
from alembic import op

revision = "20"
down_revision = "19"

_FLAGS = ("has_own_budget", "keeps_budget", "knows_rungs")
_MAINS_J_PER_DAY = 1e12


def upgrade() -> None:
    columns = {column["name"] for column in sa.inspect(op.get_bind()).get_columns("devices")}
    if columns.issuperset(_FLAGS):  # like schema 19, this step may be repeated
        return
    for name in _FLAGS:
        op.add_column("devices", sa.Column(name, sa.Boolean(), nullable=False, server_default=sa.false()))
    devices = sa.table("devices", sa.column("birth", sa.JSON), *map(sa.column, _FLAGS))
    budget_j = sa.func.coalesce(devices.c.birth["budget_j_per_day"].as_float(), 0.0)
    codecs = sa.func.coalesce(devices.c.birth["codecs"].as_string(), "")
    op.execute(
        devices.update().values(
            has_own_budget=(budget_j > 0) & (budget_j < _MAINS_J_PER_DAY),
            keeps_budget=codecs.contains('"keeps-budget"'),
            knows_rungs=codecs.contains('"rungs"'),
        )
    )
    indexed = ["job", "revoked", "id", "samples", "joined_at", "precision", "wants", "knows_rungs"]
    indexed += ["budget", "has_own_budget", "keeps_budget", "status", "lacks_energy", "has_put_off"]
    op.create_index("ix_devices_budgets", "devices", indexed)

"""Schema 14: indexes for a long history."""

from alembic import op

revision = "14"
down_revision = "13"

_INDEXES = {
    "ix_rounds_number": ("rounds", ["number"]),
    "ix_rounds_kind": ("rounds", ["kind", "number"]),
    "ix_rounds_state": ("rounds", ["state", "number"]),
    "ix_rounds_opened_at": ("rounds", ["opened_at"]),
    "ix_tasks_state": ("tasks", ["state", "round"]),
    "ix_tasks_device_state": ("tasks", ["device", "state"]),
    "ix_models_version": ("models", ["version"]),
    "ix_models_backbone": ("models", ["backbone", "version"]),
    "ix_models_held_out": ("models", ["held_out", "version"]),
    "ix_models_on_trial": ("models", ["on_trial", "version"]),
    "ix_models_rated": ("models", ["job", "released", "rung", "rated_accuracy", "version"]),
    "ix_models_rung": ("models", ["job", "released", "rung", "version"]),
    "ix_exports_version": ("exports", ["version"]),
}


def upgrade() -> None:
    for name, (table, columns) in _INDEXES.items():
        op.create_index(name, table, columns)

"""Schema 14: what versions and scores were made from, indexes for a long history, and one form of a budget."""

from sqlite3 import sqlite_version_info
from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "14"
down_revision = "13"

_MAINS_J_PER_DAY = 1e12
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

    op.add_column("models", sa.Column("inputs", sa.JSON(), nullable=False, server_default="{}"))
    op.add_column("models", sa.Column("accuracies", sa.JSON(), nullable=False, server_default="{}"))
    op.add_column("tasks", sa.Column("source", sa.String(), nullable=False, server_default=""))
    op.add_column("device_sums", sa.Column("plain_digest", sa.String(), nullable=False, server_default=""))
    table_of_scores = op.create_table(
        "backbone_scores",
        sa.Column("job", sa.String(), primary_key=True),
        sa.Column("backbone", sa.String(), primary_key=True),
        sa.Column("scores", sa.JSON(), nullable=False),
    )
    op.bulk_insert(table_of_scores, _scores_in_use())
    _keep_budgets_as_text()


def _keep_budgets_as_text() -> None:
    """Budgets from before schema 12 have only their joules."""
    without_text = sa.text("SELECT id, budget_j_per_day FROM devices WHERE budget = '' AND budget_j_per_day >= 0")
    set_text = sa.text("UPDATE devices SET budget = :budget WHERE id = :id")
    connection = op.get_bind()
    for device, joules in connection.execute(without_text).all():
        budget = "mains" if joules >= _MAINS_J_PER_DAY else f"{joules:.10g} J a day"
        connection.execute(set_text, {"id": device, "budget": budget})
    if connection.dialect.name != "sqlite" or sqlite_version_info >= (3, 35):  # an older one keeps the unused column
        op.drop_column("devices", "budget_j_per_day")


def _scores_in_use() -> list[dict[str, Any]]:
    """Until now, each version had the scores of the earlier ones on its backbone too."""
    in_use = sa.text(
        "SELECT job, backbone, version, scores FROM models WHERE on_trial"
        " OR (job, version) IN (SELECT job, max(version) FROM models WHERE released GROUP BY job, rung)"
    ).columns(scores=sa.JSON)
    by_backbone = {
        (job, backbone): {device: {"version": version, **score} for device, score in scores.items()}
        for job, backbone, version, scores in op.get_bind().execute(in_use)
        if scores
    }
    return [{"job": job, "backbone": backbone, "scores": scores} for (job, backbone), scores in by_backbone.items()]

"""The first released database schema: a real SQLite file, and a way to downgrade a current database to it."""

from pathlib import Path

from sqlalchemy import Connection, text

from bitfleet.common.files.tar import tarfile

STORED = Path(__file__).parents[2] / "golden" / "compatibility" / "fafb807" / "stored.tar.xz"
DATABASE = "aggregator/bitfleet.db"
DEVICES = ["pi-1", "pi-2"]
LATER_TABLES = (
    "installations",
    "history",
    "history_days",
    "token_uses",
    "mask_sums",
    "leaf_sums",
    "quantized_backbones",
    "device_sums",
    "pruned_updates",
    "backbone_scores",
)
LATER_COLUMNS = (
    "devices.display_name",
    "rounds.votes",
    "rounds.masks",
    "rounds.device_set",
    "rounds.terms",
    "updates.seeds",
    "models.backbone",
    "models.held_out",
    "models.released",
    "models.rated_accuracy",
    "models.rated_pictures",
    "pauses.since",
    "rounds.harm",
    "devices.model_digest",
    "models.rung",
    "models.on_trial",
    "models.trained",
    "models.scores",
    "models.pictures",
    "models.confidence",
    "models.new_site",
    "models.sums",
    "models.coverage",
    "models.missing",
    "models.trained_in",
    "models.is_approved",
    "rounds.kind",
    "rounds.ending",
    "rounds.is_withdrawn",
    "tasks.offered_at",
    "devices.train_retry_at",
    "devices.budget",
    "models.inputs",
    "models.accuracies",
    "tasks.source",
    "devices.fixed_rung",
    "devices.planned_work_j",
    "devices.lacks_energy",
    "devices.has_put_off",
    "devices.wants",
    "devices.samples",
    "devices.source",
    "devices.has_own_budget",
    "devices.keeps_budget",
    "devices.knows_rungs",
    "devices.own_pin",
    "devices.pinned_version",
    "devices.pinned_digest",
    "devices.knows_pins",
    "devices.holds_pin",
    "devices.installations",
    "devices.last_installation",
    "devices.announced_at",
)
LATER_INDEXES = (
    "updates_device_received_at",
    "updates_outliers",
    "devices_counts",
    "devices_models",
    "exports_accuracy",
    "exports_digest",
    "rounds_number",
    "rounds_kind",
    "rounds_state",
    "rounds_opened_at",
    "tasks_state",
    "tasks_device_state",
    "models_version",
    "models_backbone",
    "models_held_out",
    "models_on_trial",
    "models_rated",
    "models_rung",
    "exports_version",
    "devices_fixed_rungs",
    "devices_plans",
    "devices_wants",
    "devices_energy",
    "devices_pictures",
    "devices_budgets",
    "devices_own_pins",
    "devices_arrivals",
)


def released_database(folder: Path) -> Path:
    """The database of a fleet with two devices and two rounds."""
    with tarfile.open(STORED) as archive:
        archive.extract(DATABASE, folder, filter="data")
    return folder / DATABASE


def downgrade(connection: Connection) -> None:
    """Remove what later schemas added."""
    for table in LATER_TABLES:
        connection.execute(text(f"DROP TABLE {table}"))
    for index in LATER_INDEXES:
        connection.execute(text(f"DROP INDEX ix_{index}"))
    for column in LATER_COLUMNS:
        table, _, name = column.partition(".")
        connection.execute(text(f"ALTER TABLE {table} DROP COLUMN {name}"))
    connection.execute(text("ALTER TABLE devices ADD COLUMN budget_j_per_day FLOAT"))
    connection.execute(text("CREATE INDEX ix_updates_device ON updates (device)"))
    connection.execute(text("UPDATE alembic_version SET version_num = '4'"))

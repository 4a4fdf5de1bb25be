"""Schema 16: no table changes. Rounds store `length` and `goes_on`, which some readers of schema 15 fail on."""

revision = "16"
down_revision = "15"


def upgrade() -> None:
    """The new number makes those readers refuse the database."""

"""Let the databases of a process share compiled statements, which each test's fleet would otherwise compile again."""

from functools import partial

from bitfleet.aggregator.storage import database


class _CompiledStatements(dict):
    """A cache for all SQLite engines. SQLAlchemy's keys begin with the engine's own dialect object."""

    lookups = 0

    def get(self, key):
        _CompiledStatements.lookups += 1
        return super().get(key[1:])

    def __setitem__(self, key, statement):
        super().__setitem__(key[1:], statement)


def executed() -> int:
    """Count the statements that this process has sent to SQLite."""
    return _CompiledStatements.lookups


def share() -> None:
    database.create_engine = partial(
        database.create_engine, execution_options={"compiled_cache": _CompiledStatements()}
    )

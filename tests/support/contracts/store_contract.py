"""The tests that the store must pass on any database: transactions are atomic and durable."""

from pathlib import Path

import pytest
from sqlalchemy import select
from sqlalchemy.exc import IntegrityError

from bitfleet.aggregator.storage.database import StoreError
from bitfleet.aggregator.storage.store import Store, StoreReader
from bitfleet.aggregator.storage.tables import MAIN, Device, KeyValue, Outgoing, Round, RoundState


def filled(where: Path | str) -> None:
    store = Store(where)
    with store.transaction() as session:
        session.add_all(Device(id=f"d{index}", public_key=bytes(32), joined_at=0.0) for index in range(200))
    store.close()


class StoreContract:
    """Inherit, and define a fixture `where` that names a missing or empty database."""

    def test_committed_data_is_there_after_reopening(self, where: Path | str) -> None:
        filled(where)
        for kind in (Store, StoreReader):
            opened = kind(where)
            with opened.reading() as session:
                assert session.get_one(Device, "d7").status == "offline"
            opened.close()

    def test_a_block_that_raises_leaves_no_trace(self, where: Path | str) -> None:
        store = Store(where)

        def fail() -> None:
            with store.transaction() as session:
                session.add(KeyValue(name="x", value=b""))
                session.flush()
                raise RuntimeError("no")

        with pytest.raises(RuntimeError):
            fail()
        with store.reading() as session:
            assert session.get(KeyValue, "x") is None
        store.close()

    def test_combined_transactions_are_atomic(self, where: Path | str) -> None:
        store = Store(where)

        def write(*names: str) -> None:
            with store.together():
                for name in names:
                    with store.transaction() as session:
                        session.add(KeyValue(name=name, value=b""))
                        session.flush()
                with store.reading() as other:
                    assert other.get(KeyValue, names[0]) is None, "before the end nobody else sees it"

        write("a", "b")
        with pytest.raises(IntegrityError):
            write("c", "a")
        with store.reading() as session:
            assert set(session.scalars(select(KeyValue.name))) == {"a", "b"}
        with store.transaction() as session:
            session.add(KeyValue(name="d", value=b""))
        with store.reading() as session:
            assert session.get(KeyValue, "d") is not None, "alone again"
        store.close()

    def test_numbers_of_the_outbox_are_never_used_again(self, where: Path | str) -> None:
        store = Store(where).of(MAIN)
        numbers = []
        for _ in range(2):
            with store.transaction() as session:
                row = Outgoing(topic="t", message_type=1, body=b"")
                session.add(row)
                session.flush()
                numbers.append(row.id)
                session.delete(row)
        assert numbers[1] > numbers[0]
        store.close()

    def test_counts_of_64_bits_fit(self, where: Path | str) -> None:
        store = Store(where)
        large = (1 << 63) - 1
        with store.transaction() as session:
            session.add(Device(id="d", public_key=b"", joined_at=0.0, session=large))
        with store.reading() as session:
            assert session.get_one(Device, "d").session == large
        store.close()

    def test_any_text_fits(self, where: Path | str) -> None:
        store, text = Store(where), "Küche\0 'x' \x1b[2J\n\u202e👩\u200d💻"
        with store.transaction() as session:
            session.add(Device(id="d", public_key=b"", joined_at=0.0, reason=text))
        with store.reading() as session:
            assert session.get_one(Device, "d").reason in {text, text.replace("\0", "␀")}
        store.close()

    def test_another_schema_is_rejected_and_named(self, where: Path | str) -> None:
        store = Store(where)
        with store.engine.begin() as connection:
            connection.exec_driver_sql("UPDATE alembic_version SET version_num = '99'")
        store.close()
        for kind in (Store, StoreReader):
            with pytest.raises(StoreError, match="has schema 99: this version reads"):
                kind(where)

    def test_rows_keep_their_job(self, where: Path | str) -> None:
        store = Store(where)
        for name in (MAIN, "night"):
            with store.of(name).transaction() as session:
                session.add(Round(number=1, state=RoundState.PLANNED, base_version=0, opened_at=0.0))
        with store.of("night").reading() as session:
            assert [row.job for row in session.scalars(select(Round))] == ["night"]
        store.close()

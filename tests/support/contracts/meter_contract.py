"""The tests that every meter must pass. A new meter gets them by defining how to break and repair its device."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from bitfleet.edge.measure.meters.base import Accuracy, Meter, MeterError, Reading, Span
from bitfleet.protocol.wire.messages import EnergySource


@dataclass
class Rig:
    """A meter whose hardware the test controls.

    Attributes:
        make: creates a meter that has not been entered yet.
        break_: makes the hardware disappear.
        mend: brings it back.
        move: runs before each reading, so that the hardware's values stay plausible.
    """

    make: Callable[[], Meter]
    break_: Callable[[], object]
    mend: Callable[[], object]
    move: Callable[[], object] = lambda: None

    def read(self, meter: Meter) -> Reading:
        self.move()
        return meter.read()


class MeterContract:
    """Inherit, and give a fixture `rig`."""

    def test_it_describes_itself(self, rig: Rig):
        what = rig.make().description
        assert what.name
        assert what.includes
        assert 0.0 < what.error_percent <= 20.0
        assert what.rate_hz > 0.0

    def test_its_total_grows_without_gaps(self, rig: Rig):
        with rig.make() as meter:
            readings = [rig.read(meter) for _ in range(5)]
        totals_mj = [reading.total_mj for reading in readings]
        assert totals_mj == sorted(totals_mj)
        assert totals_mj[-1] > 0.0
        assert {reading.holes for reading in readings} == {0}

    def test_noting_work_does_not_count_it_twice(self, rig: Rig):
        with rig.make() as meter:
            rig.move()
            meter.note_work(1e12)
            assert rig.read(meter).total_mj < 1e9

    def test_a_missing_meter_is_reported_on_entering(self, rig: Rig):
        meter = rig.make()
        rig.break_()
        with pytest.raises(MeterError), meter:
            pytest.fail("entered")

    def test_a_meter_that_vanishes_and_returns_has_a_gap_and_keeps_its_total(self, rig: Rig):
        with rig.make() as meter:
            before = rig.read(meter)
            rig.break_()
            for _ in range(2):
                with pytest.raises(MeterError, match=r"meter|No such file"):
                    meter.read()
            rig.mend()
            after = rig.read(meter)
            assert after.holes == before.holes + 1
            assert after.total_mj >= before.total_mj
            assert rig.read(meter).holes == after.holes

    def test_a_span_over_a_gap_is_modelled_and_a_later_one_is_measured_again(self, rig: Rig):
        with rig.make() as meter:
            rig.move()
            over = Span(meter)
            rig.break_()
            with pytest.raises(MeterError):
                meter.read()
            rig.mend()
            rig.move()
            assert over.end(7.0).source is EnergySource.MODELLED
            rig.move()
            after = Span(meter)
            rig.move()
            spent = after.end(7.0)
        measured = meter.description.accuracy is not Accuracy.MODEL
        assert spent.source is (EnergySource.MEASURED if measured else EnergySource.MODELLED)
        assert spent.note == ""

    def test_any_thread_may_read_it(self, rig: Rig):
        with rig.make() as meter, ThreadPoolExecutor(4) as pool:
            readings = list(pool.map(lambda _: rig.read(meter), range(12)))
            last = rig.read(meter)
        assert all(0 <= reading.total_mj <= last.total_mj for reading in readings)

    def test_its_thread_ends_with_the_block(self, rig: Rig):
        with rig.make() as meter:
            name = meter.description.name
        assert not [thread for thread in threading.enumerate() if name in thread.name]

"""Energy besides an update's training is recorded once, and counts as measured only if all of it was."""

from dataclasses import dataclass, field

from bitfleet.edge.agent.energy_ledger import Counts, EnergyLedger
from bitfleet.edge.measure.meters.base import (
    Accuracy,
    Description,
    Energy,
    MeterError,
    ModelledMeter,
    Passive,
    Reading,
    Span,
)
from bitfleet.edge.measure.meters.views import PausableMeter
from bitfleet.protocol.wire.messages import Cost, EnergySource, Purpose, Spent

MEASURED, MODELLED = EnergySource.MEASURED, EnergySource.MODELLED


@dataclass
class _ManualMeter(Passive):
    """A meter whose total the test sets."""

    total_mj: float = 0.0
    holes: int = 0
    broken: bool = False
    description: Description = field(default=Description("dial", Accuracy.RAIL, 1.0, 10.0, "the test"))

    def read(self) -> Reading:
        if self.broken:
            raise MeterError("dial stuck")
        return Reading(self.total_mj, self.holes)


@dataclass
class _Day:
    meter: _ManualMeter
    inferred: int = 0
    cost: Cost | None = None

    def energy_ledger(self) -> EnergyLedger:
        return EnergyLedger(self.meter, lambda: Counts(self.inferred, 0), lambda: self.cost)


def test_a_measured_day_balances():
    day = _Day(_ManualMeter(100.0), cost=Cost("W4A8", 1.0, 2.0, MEASURED))
    energy_ledger = day.energy_ledger()
    failed, own = Energy(50.0, MEASURED), Energy(300.0, MEASURED)
    energy_ledger.note(failed)
    energy_ledger.note(own)
    day.inferred, day.meter.total_mj = 10, 1100.0
    spent = {entry.purpose: entry for entry in energy_ledger.take(own).spent}
    assert spent == {
        Purpose.TRAINING: Spent(Purpose.TRAINING, 50.0, MEASURED),
        Purpose.INFERENCE: Spent(Purpose.INFERENCE, 20.0, MEASURED),
        Purpose.IDLE: Spent(Purpose.IDLE, 630.0, MEASURED),
    }
    assert own.mj + sum(entry.energy_mj for entry in spent.values()) == 1000.0
    day.meter.total_mj += 7.0
    assert energy_ledger.take(Energy(0.0, MEASURED)).spent == (Spent(Purpose.IDLE, 7.0, MEASURED),)


def test_a_device_without_a_meter_reports_no_idle_energy():
    energy_ledger = EnergyLedger(ModelledMeter(), lambda: Counts(0, 0), lambda: None)
    own = Energy(300.0, MODELLED)
    energy_ledger.note(own)
    assert energy_ledger.take(own).spent == ()


def test_modelled_energy_is_never_subtracted_from_measured_energy():
    day = _Day(_ManualMeter(), cost=Cost("W4A8", 1.0, 2.0, MODELLED))
    energy_ledger = day.energy_ledger()
    day.inferred, day.meter.total_mj = 5, 500.0
    assert energy_ledger.take(Energy(0.0, MEASURED)).spent == (Spent(Purpose.INFERENCE, 10.0, MODELLED),)


def test_nothing_is_reported_for_time_that_the_meter_missed():
    day = _Day(_ManualMeter())
    energy_ledger = day.energy_ledger()
    day.meter.total_mj, day.meter.holes = 500.0, 1
    assert energy_ledger.take(Energy(0.0, MEASURED)).spent == ()
    day.meter.broken = True
    assert energy_ledger.take(Energy(0.0, MEASURED)).spent == ()
    day.meter.broken, day.meter.total_mj = False, 900.0
    assert energy_ledger.take(Energy(0.0, MEASURED)).spent == ()


def test_training_in_the_background_and_the_work_next_to_it_are_counted_once():
    day = _Day(_ManualMeter())
    energy_ledger, meter = day.energy_ledger(), PausableMeter(day.meter)
    energy_ledger.defer()
    training = Span(meter)
    day.meter.total_mj += 100.0
    meter.set_paused(paused=True)
    day.meter.total_mj += 20.0
    energy_ledger.note(sums := Energy(15.0, MEASURED))
    assert energy_ledger.take(sums).spent == ()
    meter.set_paused(paused=False)
    day.meter.total_mj += 200.0
    energy_ledger.note(own := training.end(0.0))
    assert own == Energy(300.0, MEASURED)
    assert energy_ledger.take(own, is_background=True).spent == (Spent(Purpose.IDLE, 5.0, MEASURED),)

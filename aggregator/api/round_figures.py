"""Read a round's `RoundResult` from the database."""

from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator.api.round_results import RoundResult, bits_per_value
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.planner.accuracy import Basis
from bitfleet.aggregator.rounds import kinds
from bitfleet.aggregator.rounds.kinds.train import Train
from bitfleet.aggregator.scheduler.tasks import mean_loss, offer_of, tasks_of, terms_of
from bitfleet.aggregator.storage import history
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Energy, Export, Model, Round, RoundCode, Update
from bitfleet.protocol import networks
from bitfleet.protocol.wire.messages import EnergySource, Purpose

_TRAINING: Final = frozenset({RoundCode.TRAIN, RoundCode.TUNE, RoundCode.VOTE})


def result_of(session: JobSession, context: JobContext, row: Round) -> RoundResult:
    sent = select(func.count(), func.sum(Update.payload_bytes)).where(Update.round == row.number, Update.accepted)
    devices, up_bytes = session.execute(sent).one()
    up_bytes = int(up_bytes or 0)
    down_bytes = _down_bytes(session, context, row)
    values = _trained_values(context, row, devices)
    loss = mean_loss(session, row.number) if row.kind in _TRAINING else 0.0
    rung, accuracy, basis = _accuracy(session, context, row)
    ledger = session.scalars(select(Energy).where(Energy.round == row.number).order_by(Energy.device)).all()
    radio = [each.energy_mj for each in ledger if each.purpose in {Purpose.UP, Purpose.DOWN}]
    computing = [each for each in ledger if each.purpose == Purpose.TRAINING]
    is_measured = all(each.source == EnergySource.MEASURED for each in computing)
    source = EnergySource.MEASURED if is_measured else EnergySource.MODELLED
    return RoundResult(
        system=context.name,
        seed=context.job.seed,
        round=row.number,
        kind=str(row.kind),
        rung=rung,
        devices=devices,
        loss=loss or None,
        accuracy=accuracy,
        accuracy_basis=basis,
        bits_up=bits_per_value(up_bytes, values),
        bits_down=bits_per_value(down_bytes, values),
        up_bytes=up_bytes,
        down_bytes=down_bytes,
        modelled_radio_mj=sum(radio) if radio else None,
        compute_mj=sum(each.energy_mj for each in computing) if computing else None,
        compute_source=source.value if computing else "",
    )


def _trained_values(context: JobContext, row: Round, devices: int) -> int:
    """Count the parameters of all devices of a round. 0 if it does not train."""
    if row.kind not in _TRAINING:
        return 0
    return devices * networks.parse(terms_of(row).update_architecture or context.job.architecture).parameters


def _down_bytes(session: JobSession, context: JobContext, row: Round) -> int | None:
    """Devices' downloads are only recorded for fine-tuning. From scratch, count the base models that were offered."""
    if logged := history.read_totals(session, context.name, [row.number]):
        return logged[row.number].received_bytes
    if not isinstance(kinds.of_round(row), Train):
        return None
    return sum(offer_of(task).newest.payload_bytes for task in tasks_of(session, row.number))


def _accuracy(session: JobSession, context: JobContext, row: Round) -> tuple[str, float | None, str]:
    """Return the rung of the version that a round has released, its accuracy, and the basis of that."""
    rung = terms_of(row).rung
    version = session.get(Model, row.number)
    if version is None or not version.released:
        return rung, None, ""
    if found := evaluation.accuracy_of(session, context, version):
        return version.rung, found.value, found.basis.value
    for precision in map(str, context.job.precisions):
        file = session.get(Export, (row.number, precision))
        if file and file.accuracy is not None:
            return precision, file.accuracy, Basis.TEST.value
    return rung, None, ""

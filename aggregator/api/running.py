"""The models that a pretrained fleet's devices run, each with its full name and its accuracy."""

from collections.abc import Sequence

from pydantic import BaseModel, Field

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.model_states import Deployed
from bitfleet.aggregator.models import deployed, evaluation, exports
from bitfleet.aggregator.models.evaluation import fine_tuned_without
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.storage import stored_models
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.protocol.model.rungs import model_name


class RunningModel(BaseModel):
    """A version that devices run."""

    name: str = Field(examples=["ResNet18 W8A8@224"])
    rung: str
    version: int
    fine_tuned: bool
    devices: int = Field(description="number of devices that run this rung")
    accuracy_record: ModelAccuracy | None = Field(description="null until it is measured")
    fine_tuned_without: list[str] = Field(default=[], description="its devices whose pictures did not fine-tune it")


def running_models(session: JobSession, context: JobContext, running: Sequence[Deployed]) -> list[RunningModel]:
    """Describe the most common version of each rung. Empty if the job trains from scratch."""
    by_rung = dict[str, RunningModel]()
    for file in running:
        row = session.get(Model, file.version)
        if file.precision in by_rung:
            by_rung[file.precision].devices += file.devices
        elif row is not None and row.held_out:
            name = model_name(file.precision, context.job.network)
            if row.version < credit.last_move(session):
                name = "The previous network"
            by_rung[file.precision] = RunningModel(
                name=name,
                rung=file.precision,
                version=row.version,
                fine_tuned=bool(row.trained),
                devices=file.devices,
                accuracy_record=evaluation.accuracy_of(session, context, row),
                fine_tuned_without=fine_tuned_without(session, row),
            )
    return list(by_rung.values())


def model_on(session: JobSession, context: JobContext, device: Device) -> RunningModel | None:
    """Describe the file that a device has announced. The version in its telemetry may lag behind."""
    version = stored_models.newest_with_file(session, device.model_digest)
    files = () if version is None else exports.of_version(session, version)
    running = [Deployed(file.version, file.precision, 1, None) for file in files if file.digest == device.model_digest]
    return next(iter(running_models(session, context, running)), None)


def _accuracy_on(session: JobSession, device: Device, model: RunningModel | None) -> str:
    """Describe the accuracy of the model that a device runs. Empty if it is not measured."""
    if model is None or model.accuracy_record is None:
        return ""
    return deployed.describe_accuracy_on(device, session.get_one(Model, model.version), model.accuracy_record)

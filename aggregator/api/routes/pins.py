"""The routes that pin a device, a group or a job to a version, roll a job back, and let them follow again."""

from typing import Annotated

from fastapi import Depends, Query

from bitfleet.aggregator.api.auth import ApiDep, JobApiDep
from bitfleet.aggregator.api.control import bulk, job_pins
from bitfleet.aggregator.api.control.job_pins import PinChange
from bitfleet.aggregator.api.routes import MISSING, DeviceName, Number, writing_router
from bitfleet.aggregator.api.routes.leaves import at_its_leaf
from bitfleet.aggregator.api.views.changes import ChangeAnswer, JobPinAnswer, Selection, SetPin, Unpin
from bitfleet.aggregator.api.views.pins import JobPinRequest, PinRequest

of_devices = writing_router(Depends(at_its_leaf))
of_jobs = writing_router()
_DryRun = Annotated[bool, Query(description="return the effect and change nothing")]


@of_devices.put("/devices/{name}/pin", responses=MISSING)
def pin(api: ApiDep, name: DeviceName, body: PinRequest) -> ChangeAnswer:
    """Hold a device at a version, or let it follow the latest under a pinned group or job."""
    return bulk.run(api, Selection(devices=[name]), SetPin(action="pin", version=body.version))


@of_devices.delete("/devices/{name}/pin", responses=MISSING)
def unpin(api: ApiDep, name: DeviceName) -> ChangeAnswer:
    """Remove a device's own pin. It then follows the pin of its group or job, or the latest version."""
    return bulk.run(api, Selection(devices=[name]), Unpin(action="unpin"))


@of_jobs.put("/pin", responses=MISSING)
def pin_job(api: JobApiDep, body: JobPinRequest) -> JobPinAnswer:
    """Hold a job or a group at a version, or move its pin. The fleet goes on making versions."""
    return job_pins.run(api, PinChange("pin_job", body.version, body.group), dry_run=body.dry_run)


@of_jobs.delete("/pin", responses=MISSING)
def unpin_job(
    api: JobApiDep, group: Annotated[str, Query(max_length=64)] = "", *, dry_run: _DryRun = False
) -> JobPinAnswer:
    """Remove the pin of a job or a group. This also releases a rollback."""
    return job_pins.run(api, PinChange("unpin_job", group=group), dry_run=dry_run)


@of_jobs.post("/models/{version}/rollback", responses=MISSING)
def roll_back(api: JobApiDep, version: Number, *, dry_run: _DryRun = False) -> JobPinAnswer:
    """Give a job's devices the files of an older version, even while rounds are paused, until the job is unpinned."""
    return job_pins.run(api, PinChange("roll_back", version), dry_run=dry_run)

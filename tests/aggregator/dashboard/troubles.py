"""Creates a device for each problem that the overview can show, and a starved round."""

from sqlalchemy import select
from support.fleets.fleet import Fleet
from support.inputs.bundles import small_bundle

from bitfleet.aggregator.scheduler import balance, decisions
from bitfleet.aggregator.storage.tables import (
    Applicant,
    Bundle,
    Device,
    DeviceSums,
    Pause,
    Round,
    RoundState,
    Task,
    TaskState,
    Update,
)
from bitfleet.protocol.wire.messages import NEEDS_OPERATOR, Fault, Status, Telemetry
from bitfleet.simulation.local.in_process import BIRTH

FAULTS = {
    "no-compiler": Fault("kernels", "fewer bits save no time"),
    "no-pictures": Fault("pictures", "none of 6 files is a readable picture; the first: IMG_0412.jpg"),
    "no-fox": Fault("classes", "'fox' in /home/pi/pictures"),
    "no-meter": Fault("meter", "hwmon:ina226 has no channels"),
    "no-gpu": Fault("trainer", "the GPU failed, and the task was repeated without it: out of memory"),
    "sleepless": Fault("sleep", "this board cannot switch itself off"),
}
ERRORS = {
    "disk-full": "[Errno 28] No space left on device; waiting for the disk",
    "damaged": "version 13 not installed: the model file is damaged",
}
STATES = {"hot": (Status.THROTTLED, "82 °C, limit 80"), "crashes": (Status.SAFE_MODE, "the agent crashed 5 times")}
DECLINES = {
    "no-memory": "training-failed: the trainer ended with SIGKILL, out of memory",
    "stubborn": "unsupported: precision 'W9A8'",
}


def cause(fleet: Fleet) -> None:
    """Cause every problem that the page can report."""
    now = fleet.clock.wall_s
    names = [
        *FAULTS,
        *ERRORS,
        *STATES,
        *DECLINES,
        "asks",
        "late-clock",
        "one-class",
        "old",
        "greedy",
        "liar",
        "muddled",
    ]
    for device in fleet.join(*names, "new"):
        if device.name == "new":
            continue
        fault = FAULTS.get(device.name)
        device.connect()
        device.say_birth(
            faults=(fault,) if fault else (),
            samples=0 if device.name == "no-pictures" else 100,
            classes=("cat",) if device.name == "one-class" else (),
            class_source="folders" if device.name == "one-class" else "",
            version="0.0.9" if device.name == "old" else BIRTH.version,
        )
        status, note = STATES.get(device.name, (Status.ONLINE, ""))
        asked = f"{NEEDS_OPERATOR}which class of the fleet is 'misc'?" if device.name == "asks" else note
        error = ERRORS.get(device.name, "")
        telemetry = Telemetry("IDLE", "", 0.0, 1, 1, 13, 4.0, asked, error=error, error_age_s=120.0 if error else 0.0)
        device.send(fleet.shared.topics.device(device.name, "tele"), telemetry)
        device.say_state(status)
    with fleet.context.store.transaction() as session:
        current = session.scalars(select(Round).order_by(Round.number.desc())).first()
        assert current is not None
        current.state = RoundState.STARVED
        coding = {"precision": "W8A8", "recipe": "sign", "base": "", "nonce": b"", "offer": b""}
        for name, why in DECLINES.items():
            session.add(
                Task(id=f"t-{name}", round=current.number, device=name, state=TaskState.DECLINED, note=why, **coding)
            )
            session.get_one(Device, name).retry_at = now + 3000.0
        for number in range(current.number - 3, current.number):
            session.add(Task(id=f"l-{number}", round=number, device="liar", state=TaskState.REFUSED, **coding))
            session.flush()
            figures = {"samples": 9, "loss": 1.0, "accuracy": 0.1, "train_s": 1.0, "energy_mj": 1.0}
            session.add(
                Update(
                    task=f"l-{number}",
                    round=number,
                    device="liar",
                    accepted=False,
                    refusal="norm-too-large",
                    reason="the update's norm is 41.2, expected at most 12",
                    digest="",
                    payload_bytes=1,
                    energy_source="modelled",
                    received_at=now - 60.0,
                    **figures,
                )
            )
        known = {"backbone": "", "source": "", "digest": "", "pictures": 9, "classes": 2, "received_at": 0.0}
        session.add(DeviceSums(device="muddled", doubt="its labels contradict those of the other devices", **known))
        balance.set_training_limit(session, "cam-gate-1", 100.0)
        greedy = session.get_one(Device, "greedy")
        greedy.budget_j_per_day = 0.1
        decisions.assign(session, fleet.context.job, greedy)
        clock = session.get_one(Device, "late-clock")
        clock.telemetry = clock.telemetry | {"clock_ahead_s": -7300.0}
        session.add(Applicant(device="pi-attic", public_key=bytes(32), asked_at=now - 600.0))
        session.add(Pause(job="main", because="the disk was full"))
        bundle = small_bundle("0.3.0")
        session.add(
            Bundle(
                digest=fleet.shared.blobs.put(bundle),
                version="0.3.0",
                build="arm64-3.13",
                commit="",
                bundle_bytes=len(bundle),
                signature=b"",
                added_at=now,
                stage_at=now,
                shares=[1.0],
                tolerance=0.1,
                soak_s=0.0,
                stopped="2 of 9 devices failed; pi-hall-4: the self-test of its model failed",
            )
        )
    fleet.shared.space._keep_free_mb = 10**12

"""A fleet with 24 devices and a history of rounds, written straight into its database."""

import math
from dataclasses import replace
from hashlib import sha256
from itertools import product
from pathlib import Path
from typing import Any

import onnx
from sqlalchemy import select
from sqlalchemy.orm import Session
from support.fleets.fleet import JOB, Fleet

from bitfleet.aggregator import devices
from bitfleet.aggregator.roles import LOCAL
from bitfleet.aggregator.storage import audit, history
from bitfleet.aggregator.storage.tables import (
    Device,
    Energy,
    Export,
    Model,
    RefusalCount,
    Round,
    RoundState,
    Task,
    TaskState,
    Update,
)
from bitfleet.protocol.wire.messages import Birth
from bitfleet.protocol.wire.testing import Answers
from bitfleet.simulation.local.in_process import BIRTH

NAMES = [
    f"{place}-{number}" for place in ("pi-kitchen", "pi-hall", "jetson-yard", "cam-gate") for number in range(1, 7)
]
ROUNDS = 14
PRECISIONS = ("W8A8", "W4A8", "W2A8", "W1A8")
FP32_BYTES = 11_170_000
ODD = f"its lens \N{RIGHT-TO-LEFT OVERRIDE}is covered: {'x' * 330}"
"""Unusual text that a device or a user might enter."""
BROKEN = "version 13 not installed: the model file is damaged"
"""The last error of pi-kitchen-3."""
FILE = b"stands for every model and update"
DIGEST = sha256(FILE).hexdigest()


def made_up_fleet(folder: Path) -> Fleet:
    """The job `main` has the history, and the job `night` has no devices."""
    fleet = Fleet(folder, replace(JOB, rounds=20), {"night": replace(JOB, groups=("cellar",))})
    _populate(fleet)
    return fleet


def _populate(fleet: Fleet) -> None:
    """Create 24 devices and 14 rounds, the last of which is still running."""
    fleet.shared.blobs.put(FILE)
    for number, precision in product(range(ROUNDS), PRECISIONS):
        fleet.shared.blobs.put(_file(number, precision))
    now = fleet.clock.wall_s
    with fleet.context.store.transaction() as session:
        for index, name in enumerate(NAMES):
            session.add(_device(index, name, now))
            for code, count in {"replayed": 2, "late-round": 1}.items() if index % 9 == 1 else ():
                session.add(RefusalCount(device=name, refusal=code, count=count))
        session.flush()
        for number in range(1, ROUNDS + 1):
            _round(session, number, now)
        session.flush()
        late = session.scalars(select(Update).where(Update.round == ROUNDS - 2, Update.accepted)).first()
        assert late is not None
        late.merged = ROUNDS - 1
        session.get_one(Update, f"r{ROUNDS - 1}-pi-kitchen-2").doubt = "far larger than the others"
        covered = audit.AuditedCommand(LOCAL, "shut_out", "pi-hall-2", {"reason": "<b>covered</b>"})
        audit.record(session, covered, now - 9000.0)


def _file(version: int, precision: str) -> bytes:
    """The offer of a pinned file reads its network from the metadata."""
    model = onnx.ModelProto(doc_string=f"version {version} at {precision}")
    onnx.helper.set_model_props(model, {"bitfleet.architecture": JOB.architecture})
    return model.SerializeToString()


def _device(index: int, name: str, now: float) -> Device:
    precision = PRECISIONS[index % 4]
    status = "offline" if index % 7 == 5 else "online"
    training = status == "online" and index % 3 == 0
    device = Device(
        id=name,
        public_key=bytes([index]) * 32,
        joined_at=now - 9e5,
        seen_at=now - 7 * index,
        status=status,
        session=0,
        revoked=index == 11,
        quarantined=ODD if index == 7 else "",
        group="kitchen" if name.startswith("pi") else "",
        precision=precision,
        reason=ODD if index == 7 else "the most accurate model within its budget of 268 J a day",
        decision=_decision(precision),
        budget_j_per_day=40.0 if index % 5 == 0 else None,
        birth={},
        telemetry={
            "lifecycle": "TRAINING" if training else "IDLE",
            "task": "t" if training else "",
            "progress": 0.07 * (index % 13) if training else 0.0,
            "sent_bytes": 310_000 * (index + 3),
            "received_bytes": 9_100_000 + 41_000 * index,
            "model_version": ROUNDS - 1,
            "note": ODD if index == 7 else "",
            "latency_p50_ms": 4.2 + index % 5,
            **({"error": BROKEN, "error_at": now - 900.0} if index == 2 else {}),
        },
    )
    devices.on_birth(device, _birth(index), device.seen_at)
    return device


def _birth(index: int) -> Birth:
    return replace(
        BIRTH,
        session=1,
        processor=ODD if index == 7 else "Cortex-A72" if index < 12 else "Carmel",
        memory_bytes=4 << 30,
        meters=("ina219",) if index % 2 else (),
        samples=1200 + 40 * index,
        budget_j_per_day=268.0,
        precisions=PRECISIONS,
        model_digest=sha256(_file(ROUNDS - 1, PRECISIONS[index % 4])).digest(),
        rated=bytes.fromhex(DIGEST),
        answers=(Answers(0, 0, 9), Answers(0, 1, 1), Answers(1, 1, 10)),
    )


def _decision(precision: str) -> dict[str, Any]:
    needs = []
    for name, energy_mj, accuracy in zip(PRECISIONS, (4.1, 3.2, 2.6, 2.2), (0.923, 0.917, 0.884, 0.831), strict=True):
        need = {"precision": name, "energy_mj": energy_mj, "source": "measured" if name == "W8A8" else "modelled"}
        need |= {"j_per_day": 75 * energy_mj, "latency_ms": 1.9 * energy_mj, "memory_bytes": int(2.9e6 * energy_mj)}
        needs.append(need | {"accuracy": accuracy, "accuracy_source": "rated"})
    needs[0]["exceeds"] = [] if precision == "W8A8" else ["budget"]
    way = {"recipe": "sign", "epochs": 1, "training_j": 99.0, "uplink_j": 1.0}
    return {"needs": needs, "ways": [way], "recipe": "sign", "epochs": 1, "inferences_per_day": 75_000}


def _round(session: Session, number: int, now: float) -> None:
    last = number == ROUNDS
    opened_at = now - 1500.0 * (ROUNDS - number) - 420.0
    state = RoundState.COLLECTING if last else RoundState.ABORTED if number == 6 else RoundState.ANNOUNCED
    times = {"deadline_at": opened_at + 900.0, "closed_at": None if last else opened_at + 940.0}
    note = "aborted by the operator" if state is RoundState.ABORTED else ""
    row = Round(number=number, state=state, base_version=max(0, number - 1), opened_at=opened_at, note=note, **times)
    session.add(row)
    session.flush()
    for index, name in enumerate(NAMES):
        if index != 11 and (index + number) % 5:
            _task(session, row, index, name, last)
    if state is RoundState.ANNOUNCED:
        judged = DIGEST if number == ROUNDS - 1 else ""
        session.add(Model(version=number, digest=DIGEST, made_at=opened_at + 940.0, held_out=judged))
        session.flush()
        for place, precision in enumerate(PRECISIONS):
            accuracy = (0.93 - 0.03 * place**1.5) * (1 - math.exp(-number / 3.0))
            size = (11_200_000, 5_650_000, 2_900_000, 1_500_000)[place]
            session.add(
                Export(
                    version=number,
                    precision=precision,
                    digest=sha256(_file(number, precision)).hexdigest(),
                    model_bytes=size,
                    accuracy=accuracy,
                    pictures=2000,
                )
            )


def _task(session: Session, row: Round, index: int, name: str, last: bool) -> None:
    kind = (index * 7 + row.number * 3) % 17
    state = TaskState.ACCEPTED
    if kind == 3:
        state = TaskState.DECLINED
    elif kind == 5:
        state = TaskState.REFUSED
    elif last and kind > 8:
        state = TaskState.UPLOADING if kind > 14 else TaskState.OFFERED
    elif kind == 9:
        state = TaskState.MISSED
    task = f"r{row.number}-{name}"
    note = "busy: somebody watches a film" if state is TaskState.DECLINED else ""
    coding = {"precision": PRECISIONS[index % 4], "recipe": "ef+sign", "base": "", "nonce": b"", "offer": b""}
    session.add(Task(id=task, round=row.number, device=name, state=state, note=note, **coding))
    session.flush()
    if state not in {TaskState.ACCEPTED, TaskState.REFUSED}:
        return
    refused = state is TaskState.REFUSED
    received_at = row.opened_at + 120.0 + 31.0 * index * (0.4 if last else 1.0)
    size = int(FP32_BYTES / 32 * (1.02 + 0.9 * math.exp(-row.number / 4)))
    session.add(
        Update(
            task=task,
            round=row.number,
            device=name,
            accepted=not refused,
            digest=DIGEST,
            payload_bytes=size,
            refusal="norm-too-large" if refused else "",
            fp32_bytes=FP32_BYTES,
            samples=1200,
            loss=1.0,
            accuracy=0.6,
            reason="the update's norm is 41.2, expected at most 12" if refused else "",
            train_s=84.0 + index,
            energy_mj=41e3,
            energy_source="modelled",
            received_at=received_at,
        )
    )
    spent = {
        "training": (41e3, "measured" if index % 2 else "modelled"),
        "up": (1.9e3, "modelled"),
        "down": (0.7e3, "modelled"),
        "inference": (8.2e3, "modelled"),
        "idle": (3.1e3, "modelled"),
    }
    figures = {f"{purpose}_{source}_mj": energy_mj for purpose, (energy_mj, source) in spent.items()}
    history.add(session, received_at, "main", name, updates=1, accuracy=0.6, sent_bytes=size, **figures)
    for purpose, (energy_mj, source) in spent.items():
        session.add(Energy(round=row.number, device=name, purpose=purpose, source=source, energy_mj=energy_mj))


def report_training(fleet: Fleet, name: str, percent: int) -> None:
    with fleet.context.store.transaction() as session:
        device = session.get_one(Device, name)
        device.telemetry = device.telemetry | {"lifecycle": "TRAINING", "task": "t", "progress": percent / 100}

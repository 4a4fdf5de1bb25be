"""Simulates the default fleet: the real aggregator on a simulated clock, and the agent's tasks in the workers.

Devices take the rungs of `Setup.evaluate` in turn, because each gets a budget that just covers its rung. The run ends
when the fleet has nothing left to do. It has no checkpoints, so an interrupted run starts over.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from aggregator import classes, config
from aggregator.errors import AggregatorError
from aggregator.models import versions
from aggregator.settings.job import Job
from bitfleet.local.in_process import Aggregator, answer
from bitfleet.local.stand_in import BIRTH, key_of
from bitfleet.simulation import checkpoint
from bitfleet.simulation._fleet_log import FleetLog, FleetResult
from bitfleet.simulation.partition import gather
from bitfleet.simulation.pool import Workers
from bitfleet.simulation.setup import Setup, SimulationError
from edge.daemon.tasks import Encoded, Site
from edge.storage.temporary import temporary_folder
from edge.training.process import TRAINABLE
from edge.training.task import Report, TrainerError
from export import ort
from export.compare import logits
from export.pictures import resized
from protocol import networks
from protocol._plugins import codec_stages
from protocol.classifier import feature_sums
from protocol.costs.budget import MAINS_J_PER_DAY
from protocol.costs.training_memory import ENGINE
from protocol.model import rungs
from protocol.model.architecture import Tensors
from protocol.model.method import STORED, TUNE
from protocol.wire.messages import Birth, Cost, EnergySource, Offer
from protocol.wire.tasks import TaskKind, is_tuning, kind_of

FLEET: Final = "simulation"
SOURCE: Final = bytes(32)
"""The state of every device's pictures. They never change, although each task writes them to a new file."""
OF_JOB: Final = ("method", "epochs", "batch", "learning_rate", "recipe", "downlink", "rates", "merge", "vote")
"""The fields of a `Setup` that are settings of the job."""
OPTIONS: Final = frozenset({*OF_JOB, "start", "data", "pictures", "partition", "devices", "evaluate"})


def settings_of(start: str, given: Mapping[str, Any], folder: Path) -> config.Config:
    """Return the settings of `serve --start START` with these keys of [job]."""
    try:
        line = {"state_dir": folder, "start": start, "job": {**given, "classifier": "solved"}}
        return config.load(environment={}, overrides=line)
    except AggregatorError as error:
        raise SimulationError(str(error)) from error


def completed(given: Mapping[str, Any], preset: str | None) -> dict[str, Any]:
    """Add the defaults of a new fleet to the given fields of a `Setup`."""
    if others := sorted(given.keys() - OPTIONS):
        raise SimulationError(f"{others[0]} is not for a pretrained fleet: expected a tier from scratch, such as f1")
    of_job = {name: given.get(name) for name in OF_JOB} | {"preset": preset, "min_devices": given["devices"]}
    with temporary_folder() as folder:
        job = settings_of(given["start"], of_job, folder).job
    ladder = ["W8A8", *map(str, job.lower_rungs)]
    wanted = given.get("evaluate", ("W8A8",))
    if not set(wanted) <= set(ladder) or len(wanted) > given["devices"]:
        raise SimulationError(
            f"evaluate {','.join(wanted)}: expected some of {','.join(ladder)}, with a device for each"
        )
    rest = {"network": job.architecture, "evaluate": tuple(name for name in ladder if name in wanted)}
    return {name: getattr(job, name) for name in OF_JOB} | dict(given) | rest


def _aggregator(setup: Setup, folder: Path) -> Aggregator:
    of_job = {name: getattr(setup, name) for name in OF_JOB} | {"seed": setup.seed, "min_devices": setup.devices}
    precisions = list(dict.fromkeys(["W8A8", *setup.evaluate]))
    return Aggregator(replace(settings_of(setup.start, of_job | {"precisions": precisions}, folder), fleet=FLEET))


def _birth(job: Job, rung: str, samples: int, names: tuple[str, ...]) -> Birth:
    """Describe a device. Each rung costs it half as much as the one above."""
    energies_mj = {str(each): 64 / 2**at for at, each in enumerate(job.precisions)}
    return replace(
        BIRTH,
        codecs=(
            *BIRTH.codecs,
            *codec_stages(),
            feature_sums.CAPABILITY,
            rungs.CAPABILITY,
            *rungs.LISTED_FAMILIES,
            STORED,
            TUNE,
            ENGINE,
        ),
        precisions=TRAINABLE,
        costs=tuple(Cost(each, mj, mj, EnergySource.MEASURED) for each, mj in energies_mj.items()),
        budget_j_per_day=1.5 * energies_mj[rung] * BIRTH.inferences_per_day / 1000,
        training_budget_j_per_day=MAINS_J_PER_DAY,
        samples=samples,
        classes=names,
        class_source="folders",
        source=SOURCE,
    )


def run(
    setup: Setup, pool: Workers, on_round: Callable[[str], None], check: Callable[[], None]
) -> tuple[checkpoint.State, FleetResult]:
    """Run a fleet until it is at rest. The accuracy of each rung has a value for each released version.

    `check` raises if one of the caller's methods has failed, which the aggregator itself survives.
    """
    began_s = time.monotonic()
    residuals = dict[tuple[str, str], Tensors]()
    loss = list[float]()
    up_bytes = list[int]()
    down_bytes = list[int]()
    with temporary_folder() as folder, closing(_aggregator(setup, folder)) as fleet:
        context = fleet.context
        blobs = fleet.blobs
        log = FleetLog(fleet)

        def test(file: bytes, rung: str) -> float:
            return pool.submit(_accuracy, pool.share(file), setup, rung, titles).result()

        for index, (samples, names) in enumerate(pool.submit(_shares, setup).result()):
            fleet.join(str(index), _birth(context.job, setup.evaluate[index % len(setup.evaluate)], samples, names))
        while True:
            offers = fleet.next_offers()
            check()
            with context.store.reading() as session:
                titles = classes.for_models(session) or ()
                model = context.models.read(versions.current(session).digest)
            log.test_new_versions(test)
            if not offers:
                break
            first = next(iter(offers.values()))
            on_round(f"round {first.round}: {kind_of(first).name.lower()} at {first.precision}")
            base = pool.share(blobs.get(first.base.hex()))
            rung = f"{first.architecture} {first.precision}"
            held_out = blobs.get(first.held_out.hex()) if first.held_out else b""
            answers = {
                name: pool.submit(_answer, base, setup, name, offer, held_out, residuals.get((name, rung), {}))
                for name, offer in offers.items()
            }
            results = {name: future.result() for name, future in answers.items()}
            for name, (encoded, report) in results.items():
                residuals[name, rung] = encoded.residual
                fleet.upload(name, offers[name], encoded.payload, report)
            loss.append(float(np.mean([report.loss for _, report in results.values()])))
            up_bytes.append(sum(len(encoded.payload) for encoded, _ in results.values()))
            down_bytes.append(log.add_tuning(offers, up_bytes[-1]).down_bytes if is_tuning(first) else 0)
        result = log.result(setup.evaluate, len(list(filter(None, titles))))
    seen = {name: tuple(log.accuracy[name].values()) for name in setup.evaluate}
    state = checkpoint.State(model, loss=tuple(loss), up_bytes=tuple(up_bytes), down_bytes=tuple(down_bytes))
    return replace(state, accuracy=seen, wall_s=time.monotonic() - began_s), result


# --- in the workers ---


def _shares(setup: Setup) -> list[tuple[int, tuple[str, ...]]]:
    """Return each device's number of pictures, and its classes."""
    deal = gather(setup)
    names_K = np.array(deal.train.class_names)
    return [(len(part), tuple(np.unique(names_K[deal.train.labels_N[part]]).tolist())) for part in deal.parts]


def _answer(
    base: bytes, setup: Setup, name: str, offer: Offer, held_out: bytes, residual: Tensors
) -> tuple[Encoded, Report]:
    """Do a task as the agent does, but in this process."""
    deal = gather(setup)
    own = deal.train.take(deal.parts[int(name)])
    with temporary_folder() as folder:
        data = folder / "data.npz"
        np.savez(data, pictures=own.pictures_NCHW, labels=np.array(own.class_names)[own.labels_N])

        def download(digest: bytes, _: int) -> Path:
            (folder / digest.hex()).write_bytes(base if digest == offer.base else held_out)
            return folder / digest.hex()

        files = download, lambda _: base, lambda _: None
        site = Site(FLEET, name, key_of(name), data, None, folder, *files, lambda _: residual)
        try:
            encoded, report = answer(site, offer)
        except TrainerError as error:
            raise SimulationError(f"round {offer.round}, device {name}: {error}") from error
    if kind_of(offer) is TaskKind.SUM:
        _, sums = feature_sums.read(encoded.payload)
        encoded = encoded._replace(payload=feature_sums.encode(sums, offer.backbone, SOURCE))
    return encoded, report


def _accuracy(model: bytes, setup: Setup, rung: str, titles: tuple[str, ...]) -> float:
    """Run a device's model file on the test pictures."""
    test = gather(setup).test
    network = rungs.network_of(rungs.parse_rung(rung), networks.parse(setup.network))
    answers_N = logits(ort.session(model), resized(test.pictures_NCHW, network.input_shape)).argmax(axis=1)
    return float(np.mean(np.array(titles)[answers_N] == np.array(test.class_names)[test.labels_N]))

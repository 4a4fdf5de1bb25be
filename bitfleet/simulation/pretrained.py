"""Simulates a pretrained fleet, with the agent's tasks in the workers.

Devices take the rungs of `Setup.evaluate` in turn, because each gets a budget that just covers its rung. With
`Setup.once`, those rungs are requested instead. There are no checkpoints, so an interrupted run starts over.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import numpy as np

from bitfleet.aggregator import config
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.presets import PRESETS
from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.aggregator.merge.rules import Merging
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.storage.tables import Model
from bitfleet.edge.agent.tasks import Site
from bitfleet.edge.inference.classifier.feature_cache import SUFFIX
from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.training.process import TRAINABLE, FeaturesRequest
from bitfleet.edge.training.task import Report, TrainerError
from bitfleet.export.backbone import compute_features
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.class_names import is_ambiguous, is_unsorted, same_names
from bitfleet.protocol.classifier.linear import NO_CLASS, LinearClassifier
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.costs.training_memory import ENGINE
from bitfleet.protocol.model import method, rungs
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.method import STORED, TUNE
from bitfleet.protocol.model.precision import OF_AGENTS, UInt8
from bitfleet.protocol.plugins import codec_stages
from bitfleet.protocol.wire.messages import Birth, Cost, EnergySource, Offer
from bitfleet.protocol.wire.tasks import TaskKind, is_tuning, kind_of
from bitfleet.simulation import checkpoint
from bitfleet.simulation.device import TRAINERS, warn_of_gpu
from bitfleet.simulation.fine_tuning import Fleet, settings_of, title_of
from bitfleet.simulation.local.in_process import BIRTH, Aggregator, answer, compute, key_of
from bitfleet.simulation.local.steps import Steps
from bitfleet.simulation.own_methods import CodecState
from bitfleet.simulation.partition import describe_test, gather, is_own_partition
from bitfleet.simulation.pool import Workers
from bitfleet.simulation.rounds import Marks
from bitfleet.simulation.setup import Setup, SimulationError
from bitfleet.simulation.summary import FleetResult

FLEET: Final = "simulation"
SOURCE: Final = bytes(32)
"""The state of every device's pictures. They never change, although each task writes them to a new file."""
OF_JOB: Final = (
    *("method", "epochs", "batch", "learning_rate"),
    *("recipe", "downlink", "rates", "merge", "vote", "optimizer"),
)
"""The fields of a `Setup` that are settings of the job."""
OPTIONS: Final = frozenset(
    {*OF_JOB, "start", "size", "data", "pictures", "partition", "devices", "evaluate", "precision", "training_passes"}
)


def completed(given: Mapping[str, Any], preset: str | None) -> dict[str, Any]:
    """Add the defaults of a new fleet to the given fields of a `Setup`. A `precision` is fine-tuned once."""
    if others := sorted(given.keys() - OPTIONS):
        raise SimulationError(f"{others[0]} is not for a pretrained fleet: expected a tier from scratch, such as f1")
    fields = dict(given)
    of_job = {name: given[name] for name in OF_JOB if name in given} | {"min_devices": given["devices"]}
    if requested := _requested_rungs(fields.pop("precision", ""), given):
        of_preset = PRESETS[preset].pretrained_job if preset else {}
        of_job = of_preset | of_job | {"precisions": list(dict.fromkeys([TOP_RUNG, *requested]))}
    else:
        of_job["preset"] = preset
    with temporary_folder() as folder:
        job = _settings(given["start"], given.get("size", 0), of_job, folder).job
    ladder = list(map(str, job.rungs))
    wanted = requested or given.get("evaluate", (TOP_RUNG,))
    if not set(wanted) <= set(ladder) or (not requested and len(wanted) > given["devices"]):
        raise SimulationError(
            f"evaluate {','.join(wanted)}: expected some of {','.join(ladder)}, with a device for each"
        )
    rest = {"network": job.architecture, "evaluate": tuple(name for name in ladder if name in wanted)}
    return {name: getattr(job, name) for name in OF_JOB} | fields | rest | {"once": bool(requested)}


def _requested_rungs(precision: str, given: Mapping[str, Any]) -> list[str]:
    if precision and "evaluate" in given:
        raise SimulationError("precision and evaluate both choose the rungs of a pretrained fleet: expected one")
    requested = [rungs.parse_rung(name) for name in precision.split("+") if name]
    if wrong := [each for each in requested if str(rungs.precision_of(each)) not in OF_AGENTS[1:]]:
        raise SimulationError(f"precision {wrong[0]}: expected some of {', '.join(OF_AGENTS[1:])}, or scratch")
    return list(map(str, requested))


def _settings(start: str, size: int, of_job: Mapping[str, Any], folder: Path) -> config.Config:
    network = resized_network(folder / "start", size) if size else start
    return replace(settings_of(str(network), of_job, folder / "state"), fleet=FLEET)


def _aggregator(setup: Setup, names: tuple[str, ...], folder: Path) -> Aggregator:
    of_job = {name: getattr(setup, name) for name in OF_JOB} | {"seed": setup.seed, "min_devices": setup.devices}
    of_job["precisions"] = list(dict.fromkeys([TOP_RUNG, *setup.evaluate]))
    if setup.training_passes:
        of_job["training_passes"] = setup.training_passes
    if setup.once:
        of_job["training_share"] = 1.0
    if setup.once or is_own_partition(setup.partition):  # a device that the fleet leaves out must not block the others
        of_job |= {"min_devices": max(1, Merging.parse(setup.merge).least), "gather_s": 0.0}
    has_doubtful_names = any(is_unsorted(name) or is_ambiguous(name) for name in names)
    if list(names) != sorted(names) or has_doubtful_names:  # the fleet would reorder or omit them
        of_job["classes"] = list(names)
    return Aggregator(_settings(setup.start, setup.size, of_job, folder))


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
            method.CENTRES_CAPABILITY,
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


@dataclass(frozen=True)
class _Memory:
    """What a device keeps between tasks, which any worker may do. `features` has its cache files, by name."""

    residual: Tensors = field(default_factory=dict)
    features: Mapping[str, bytes] = field(default_factory=dict)
    codec: bytes = b""


class _Devices:
    """All devices of a fleet. The lists have a value for each round."""

    def __init__(self, setup: Setup, aggregator: Aggregator, pool: Workers) -> None:
        self._setup = setup
        self._aggregator = aggregator
        self._pool = pool
        self._memories = dict[str, _Memory]()
        self._residuals = dict[tuple[str, str], Tensors]()
        self.loss = list[float]()
        self.up_bytes = list[int]()

    def work(self, offers: Mapping[str, Offer]) -> int:
        blobs = self._aggregator.blobs
        first = next(iter(offers.values()))
        base = self._pool.share(blobs.get(first.base.hex()))
        rung = f"{first.architecture} {first.precision}"
        held_out = blobs.get(first.held_out.hex()) if first.held_out else b""
        trainer = TRAINERS[self._pool.processor]
        answers = {}
        for name, offer in offers.items():
            memory = replace(self._memories.get(name, _Memory()), residual=self._residuals.get((name, rung), {}))
            answers[name] = self._pool.submit(_answer, base, self._setup, name, offer, held_out, memory, trainer)
        results = {name: future.result() for name, future in answers.items()}
        for name, (payload, report, memory) in results.items():
            self._memories[name] = memory
            if is_tuning(offers[name]):
                self._residuals[name, rung] = memory.residual
            self._aggregator.upload(name, offers[name], payload, report)
        self.loss.append(float(np.mean([report.loss for _, report, _ in results.values()])))
        self.up_bytes.append(sum(len(payload) for payload, _, _ in results.values()))
        return self.up_bytes[-1]

    def own_accuracies(self, version: Model, file: bytes) -> list[float | None]:
        """Let each device adapt a version's classifier, and test the result. Empty for a fleet of one."""
        if self._setup.devices == 1:
            return []
        with self._aggregator.context.store.reading() as session:
            known = classes.known(session)
        offered = self._aggregator.blobs.get(version.held_out), known.names if known else (), version.pictures
        shared = self._pool.share(file)
        tests = [
            self._pool.submit(_own_accuracy, shared, self._setup, name, self._memories.get(name, _Memory()), *offered)
            for name in map(str, range(self._setup.devices))
        ]
        return [future.result() for future in tests]


def run(
    setup: Setup, pool: Workers, on_round: Callable[[str], None], check: Callable[[], None]
) -> tuple[checkpoint.State, FleetResult]:
    """Run a fleet until it is at rest. The accuracy of each rung has a value for each released version.

    `check` raises if one of the caller's methods has failed, which the aggregator itself survives.
    """
    began_s = time.monotonic()
    shares = pool.submit(_shares, setup).result()
    _, names = pool.submit(describe_test, setup).result()
    names = tuple(name for name in names if any(name in own for _, own in shares))
    marks = dict[bytes, Marks]()
    with temporary_folder() as folder, closing(_aggregator(setup, names, folder)) as aggregator:
        context = aggregator.context
        devices = _Devices(setup, aggregator, pool)
        fleet = Fleet(
            aggregator, devices.work, Steps(lambda step, done: on_round(f"{step}: {done:.0%}" if done else step)), check
        )

        def test(file: bytes) -> float:
            marks_N = pool.submit(_correct_answers, pool.share(file), setup).result()
            marks[sha256(file).digest()] = marks_N
            return float(marks_N.mean())

        for index, (samples, own) in enumerate(shares):
            birth = _birth(context.job, setup.evaluate[index % len(setup.evaluate)], samples, own)
            aggregator.join(str(index), replace(birth, budget_j_per_day=0.0) if setup.once else birth)
        if setup.once:
            fleet.request(setup.evaluate)
        numbers = []
        for offers in fleet.rounds(once=setup.once):
            fleet.log.test_new_versions(test)
            numbers.append(next(iter(offers.values())).round)
            on_round(title_of(offers))
        fleet.log.test_new_versions(test)
        if setup.once and not setup.clients and not fleet.log.traffic:  # a baseline's client may have too few pictures
            raise SimulationError(f"the fleet cannot be fine-tuned. {fleet.log.why_untrained(setup.evaluate[0])}")
        result = fleet.log.result(setup.evaluate, len(names))
        own_accuracy = {rung: devices.own_accuracies(*fleet.log.made(rung)) for rung in setup.evaluate}
        with context.store.reading() as session:
            model = context.models.read(versions.current(session).digest)
    traffic = fleet.log.traffic
    state = checkpoint.State(
        model,
        loss=tuple(devices.loss),
        up_bytes=tuple(devices.up_bytes),
        down_bytes=tuple(traffic[number].down_bytes if number in traffic else 0 for number in numbers),
        accuracy={rung: tuple(fleet.log.accuracy[rung].values()) for rung in setup.evaluate},
        correct={rung: marks[sha256(file).digest()].astype(int).tolist() for rung, file in result.files.items()},
        wall_s=time.monotonic() - began_s,
    )
    return state, replace(result, own_accuracy=own_accuracy)


# --- in the workers ---


def _shares(setup: Setup) -> list[tuple[int, tuple[str, ...]]]:
    """Return each device's number of pictures, and its classes."""
    deal = gather(setup)
    names_K = np.array(deal.train.class_names)
    return [(len(part), tuple(np.unique(names_K[deal.train.labels_N[part]]).tolist())) for part in deal.parts]


def _restore_device(folder: Path, setup: Setup, name: str, memory: _Memory) -> Path:
    """Write a device's cached features and its pictures, and return the file of the pictures."""
    for file_name, content in memory.features.items():
        (folder / file_name).write_bytes(content)
    deal = gather(setup)
    own = deal.train.take(deal.parts[int(name)])
    np.savez(folder / "data.npz", pictures=own.pictures_NCHW, labels=np.array(own.class_names)[own.labels_N])
    return folder / "data.npz"


def _answer(
    base: bytes, setup: Setup, name: str, offer: Offer, held_out: bytes, memory: _Memory, trainer: str
) -> tuple[bytes, Report, _Memory]:
    """Do a task as the agent does, but in this process."""
    with temporary_folder() as folder:
        data = _restore_device(folder, setup, name, memory)

        def download(digest: bytes, _: int) -> Path:
            (folder / digest.hex()).write_bytes(base if digest == offer.base else held_out)
            return folder / digest.hex()

        files = download, lambda _: base, lambda _: None
        site = Site(FLEET, name, key_of(name), data, None, folder, *files, lambda _: memory.residual)
        codec = CodecState(memory.codec)
        try:
            with codec.in_use(setup.recipe):
                encoded, report = answer(site, offer, warn_of_gpu, 1, trainer, len(gather(setup).parts[int(name)]))
        except TrainerError as error:
            raise SimulationError(f"round {offer.round}, device {name}: {error}") from error
        features = {file.name: file.read_bytes() for file in folder.glob(f"*{SUFFIX}")}
    payload = encoded.payload
    if kind_of(offer) is TaskKind.SUM:
        _, sums = feature_sums.read(payload)
        payload = feature_sums.encode(sums, offer.backbone, SOURCE)
    return payload, report, _Memory(encoded.residual, features, codec.data)


def _own_accuracy(
    model: bytes, setup: Setup, name: str, memory: _Memory, held_out: bytes, names: tuple[str, ...], pictures: int
) -> float | None:
    with temporary_folder() as folder:
        data = _restore_device(folder, setup, name, memory)
        (folder / "model").write_bytes(model)
        (folder / "held-out").write_bytes(held_out)
        request = FeaturesRequest(folder / "model", data, folder / "result", None, names, fleet_pictures=pictures)
        compute(replace(request, held_out=folder / "held-out", personal=folder / "own"), lambda _: None)
        own = PersonalClassifier.read(folder / "own")
    return gather(setup).accuracies(_correct_answers(model, setup, own).astype(np.float64))[int(name)]


def _correct_answers(model: bytes, setup: Setup, own: PersonalClassifier | None = None) -> Marks:
    """Run a device's model file on the test pictures. Those of a class that the fleet lacks are mistakes."""
    classifier = LinearClassifier.from_file(model)
    if own is not None:
        classifier = classifier.with_outputs(own.labels_K, own.layer_KJ, own.facts)
    test = gather(setup).test
    outputs = same_names(test.class_names, tuple(classifier.names))
    labels_N = np.array([outputs.get(name, NO_CLASS) for name in test.class_names])[test.labels_N]
    stored_NI = _test_features(model, setup)
    return np.equal(classifier.decide(classifier.logits(stored_NI), stored_NI, labels_N).answers_N, labels_N)


@lru_cache(maxsize=1)
def _test_features(model: bytes, setup: Setup) -> UInt8:
    return np.concatenate(list(compute_features(model, gather(setup).test.pictures_NCHW)))

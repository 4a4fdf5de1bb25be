"""A device of a fleet within this process. It does the agent's tasks on a folder of pictures."""

from dataclasses import replace
from itertools import starmap
from pathlib import Path
from typing import Final

from bitfleet.aggregator import health
from bitfleet.aggregator.model_states import RungActivity
from bitfleet.aggregator.models import classes, evaluation, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler.ladder import requests, status
from bitfleet.aggregator.scheduler.ladder.activity import of_rungs
from bitfleet.aggregator.storage import stored_models
from bitfleet.aggregator.storage.tables import Device, Export, Model
from bitfleet.datasets import stored_folds
from bitfleet.edge.agent.birth import fitting
from bitfleet.edge.agent.tasks import BASE_FILE, Encoded, Site, _training_task
from bitfleet.edge.settings.config import ENGINE
from bitfleet.edge.system.cores import usable_cores
from bitfleet.edge.training.process import FeaturesRequest, TrainingRequest
from bitfleet.edge.training.task import Report, Send, TrainingResult, write_tensors
from bitfleet.errors import Error
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.class_names import sendable
from bitfleet.protocol.classifier.gain import stages_in
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.wire.messages import Birth, Offer
from bitfleet.protocol.wire.schema import MAX_MAP_BYTES
from bitfleet.protocol.wire.tasks import TaskKind, kind_of, update_architecture
from bitfleet.protocol.wire.testing import Answers
from bitfleet.simulation.local.in_process import Aggregator, answer, compute, key_of

DEFAULT_NAME: Final = "local"


class LoneDevice:
    """The randomness of its training follows from its name, so the default name is the same on all machines."""

    trainer = ENGINE
    """As in an agent's settings."""

    def __init__(self, fleet: Aggregator, data: Path, folder: Path, birth: Birth, send: Send, name: str = "") -> None:
        self._fleet = fleet
        self._birth = birth
        self._send = send
        self._residuals = dict[tuple[str, str], Tensors]()
        self.name = name or DEFAULT_NAME
        self._site = Site(
            fleet=fleet.context.fleet.topics.fleet,
            name=self.name,
            key=key_of(self.name),
            data=data,
            classes=None,
            folder=folder,
            download=lambda digest, _: self._download(digest.hex()),
            base_model=lambda offer: fleet.blobs.get(offer.base.hex()),
            installed=lambda _: None,
            residual=lambda offer: self._residuals.get((update_architecture(offer), offer.precision), {}),
        )
        fleet.join(self.name, birth)
        with fleet.context.store.reading() as session:
            stored_folds.offer_fold_order(folder, classes.fold_order_of(self.name, classes.with_fold_orders(session)))

    def _download(self, digest: str) -> Path:
        (path := self._site.folder / digest).write_bytes(self._fleet.blobs.get(digest))
        return path

    def work(self, offer: Offer, threads: int = 0) -> int:
        """Do a task, by default on all cores, and return the bytes of its update."""
        encoded, report = self._answer(offer, threads or usable_cores())
        if encoded.residual:
            self._residuals[update_architecture(offer), offer.precision] = encoded.residual
        if kind_of(offer) is TaskKind.SUM and (source := bytes.fromhex(report.source)) != self._birth.source:
            # The pictures have changed, and the aggregator would ask for the old ones again and again.
            self._birth = replace(self._birth, source=source, samples=report.samples, classes=sendable(report.classes))
            self._fleet.announce(self.name, self._birth)
        self._fleet.upload(self.name, offer, encoded.payload, report)
        return len(encoded.payload)

    def _answer(self, offer: Offer, threads: int) -> tuple[Encoded, Report]:
        return answer(self._site, offer, self._send, threads, self.trainer, self._birth.samples)

    def _compute(self, request: TrainingRequest | FeaturesRequest, threads: int) -> TrainingResult:
        return compute(request, self._send, threads, self.trainer, self._birth.samples)

    @property
    def data(self) -> Path:
        return self._site.data

    @property
    def source(self) -> bytes:
        """The state of its pictures."""
        return self._birth.source

    def train_on_all_pictures(self, offer: Offer, base: Tensors) -> Tensors:
        """Fine-tune as an offer says, but from `base` and with the validation pictures. Return the update."""
        task = replace(_training_task(offer, self.name), all_folds=True)
        site = self._site
        write_tensors(site.folder / BASE_FILE, base)
        result = site.folder / "result.msgpack"
        classes = networks.parse(offer.architecture).classes
        request = TrainingRequest(task, site.folder / BASE_FILE, site.data, result, classes, fleet=offer.classes)
        return self._compute(request, usable_cores()).tensors

    def assigned(self) -> tuple[Device, Model, Export]:
        """Return the device's row, and the version and file that it may run. Raises Error if there is none."""
        context = self._fleet.context
        with context.store.reading() as session:
            device = session.get_one(Device, self.name)
            released = versions.released(session)
            version = released.get(device.precision, released[TOP_RUNG])
            file = session.get(Export, (version.version, device.precision))
            if file is None or not version.held_out:
                raise Error(f"{self._site.data}: no model could be made. {self._obstacle()}".strip())
        return device, version, file

    def want(self, rung: str) -> None:
        """Request a rung, with training if the job has that. From now on, this device only lends its pictures."""
        context = self._fleet.context
        context.trains_for_devices = False
        requests.request_rung(context, rung, train=bool(context.job.training_share))
        self._birth = replace(self._birth, max_latency_ms=0.0, budget_j_per_day=0.0)
        self._fleet.announce(self.name, self._birth)

    def activity(self, rung: str) -> RungActivity:
        context = self._fleet.context
        with context.store.reading() as session:
            return next(each for each in of_rungs(session, context) if each.rung == rung)

    def made(self, rung: str) -> tuple[Model, Export] | None:
        return self._fleet.made(rung)

    def before_fine_tuning(self, rung: str) -> Export | None:
        """Return the file that a rung had when its fine-tuning began. None unless that has replaced it."""
        made = self.made(rung)
        if made is None or not made[0].trained_in:
            return None
        with self._fleet.context.store.reading() as session:
            version = stored_models.released_before(session, rung, made[0].trained_in[0])
            return None if version is None else session.get(Export, (version, rung))

    def weakness(self, rung: str) -> str:
        """Say why a fleet would withhold this rung, or warn about it. Empty if it would do neither."""
        context = self._fleet.context
        with context.store.reading() as session:
            found = status.of_rungs(session, context.job, [rung])[rung]
        name = context.job.rung_name(rung)
        if found.blocked_reason:
            return f"a fleet would not use {name}: {found.blocked_reason}"
        return f"{name} is {found.lost_points} points below the best rung" if found.lost_points else ""

    def _obstacle(self) -> str:
        context = self._fleet.context
        with context.store.reading() as session:
            found = (problem.summary for problem in health.current(session, context.fleet) if problem.needs_attention)
            return next(found, context.waits_for)

    def evaluate(self, version: Model, file: Export) -> evaluation.Evaluation | None:
        """Evaluate a model as the agent does after installing it. None if there are too few pictures."""
        context = self._fleet.context
        site = self._site
        with context.store.reading() as session:
            known = classes.known(session)
        request = FeaturesRequest(
            self._download(file.digest),
            site.data,
            site.folder / "answers.msgpack",
            context.job.network.classes,
            known.names if known else (),
            held_out=self._download(version.held_out),
            fleet_pictures=version.pictures,
        )
        result = self._compute(request, usable_cores())
        birth = replace(
            self._birth,
            model_digest=bytes.fromhex(file.digest),
            rated=bytes.fromhex(version.held_out),
            answers=fitting(tuple(starmap(Answers, result.tensors["answers"].tolist())), MAX_MAP_BYTES // 2),
            held_back=result.report.held_back,
            groups=result.report.groups,
            stages=stages_in(result.tensors),
        )
        self._fleet.announce(self.name, birth)
        with context.store.reading() as session:
            return evaluation.by_version(session, context).get(version.version)

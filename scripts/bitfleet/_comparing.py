"""Compare published systems and the caller's own with two baselines, on the same pictures."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from shutil import copytree
from typing import Annotated, Any, Final

import numpy as np
from pydantic import Field, PositiveFloat, PositiveInt

from aggregator.settings.presets import PRESETS
from bitfleet._own_methods import OwnMethods
from bitfleet._results import Results, summary_of
from bitfleet.demo.ladder_fleet import resized_network
from bitfleet.errors import as_error
from bitfleet.local.status_line import status_line
from bitfleet.local.steps import Steps
from bitfleet.model import OnProgress, StrPath, path_of
from bitfleet.samples import write_samples
from bitfleet.simulation import Setup, SimulationError, comparison, run
from bitfleet.simulation._arguments import Data, checked, checked_seeds, checked_workers, source_of, working_folder
from bitfleet.simulation._runs import Run, run_of_outcome
from bitfleet.simulation.default_fleet import settings_of
from bitfleet.simulation.fine_tuning import DEVICES, PIXELS
from bitfleet.simulation.partition import load_both
from bitfleet.simulation.pretrained_comparison import Comparison, System, systems_for
from edge.data import Dataset
from edge.storage.temporary import temporary_folder
from protocol import networks
from protocol.cli.terminal import console, say
from protocol.cli.text import plural
from protocol.model.precision import FP32, OF_AGENTS, Precision

log = logging.getLogger("bitfleet")

PUBLISHED: Final = ("fbq", "qrfl", "oqfl", "fedaq", "fedzip")
LAST: Final = 5
"""From scratch, accuracy is the mean of this many final rounds."""
PER_DEVICE: Final = 64
"""By default, a device has at least this many pictures."""
DIGIT_PIXELS: Final = 32
"""The size of the sample digits. Enlarging them would only take longer."""
OWN_KEYS: Final = ("recipe", "merge", "rates")


@dataclass(frozen=True)
class FromScratch:
    """The options that only apply from scratch."""

    width: PositiveFloat = 0.125
    sampled: PositiveInt | None = None
    rounds: PositiveInt = 20
    epochs: PositiveInt = 3
    learning_rate: PositiveFloat = 0.05


@dataclass(frozen=True)
class _Request:
    """`own` has the settings of the caller's systems, by name."""

    data: Path
    presets: Sequence[str]
    own: Mapping[str, Mapping[str, str]]
    methods: OwnMethods
    precisions: Sequence[Precision]
    seeds: Sequence[int]
    devices: int | None
    folder: Path
    workers: int
    progress: OnProgress | bool | None


def compare(
    data: Data | None = None,
    *,
    presets: Sequence[str] = PUBLISHED,
    own: Mapping[str, Mapping[str, object]] | None = None,
    precisions: Sequence[str] = (),
    seeds: Sequence[int] = (0,),
    devices: int | None = None,
    start: StrPath | None = None,
    size: int | None = None,
    scratch: bool = False,
    workers: int | None = None,
    folder: StrPath | None = None,
    progress: OnProgress | bool | None = None,
    **options: float | None,
) -> Results:
    """Fine-tune with published systems and your own, and compare them with plain averaging and the defaults.

    Args:
        data: as for `simulate`.
        presets: the published systems.
        own: your systems by name, each with any of `recipe`, `merge` and `rates` as `simulate` takes them. Their other
            settings are the defaults; from scratch, those of plain averaging.
        precisions: run the presets that quantize at these instead of their own.
        seeds: one run of each system for each.
        devices: by default 3, or up to 10 from scratch.
        start: another pretrained network, at its own input size.
        size: the pixels of a side. By default 96, or the data's from scratch.
        scratch: train a narrow ResNet18 from scratch instead.
        workers: the cores to use; by default, all.
        folder: keeps finished fleets, so that the same call resumes. By default, nothing is kept.
        progress: called as the work goes on. True shows progress as the command does.
        options: `width`, `sampled`, `rounds`, `epochs` and `learning_rate`, which imply `scratch`.

    Raises:
        Error: a setting or the pictures are unusable, or your own method has failed.
    """
    training = _from_scratch_options(options, scratch=scratch)
    size = checked("size", size, Annotated[int, Field(ge=8)] | None)
    if start and (training or size):
        raise SimulationError("start sets the network and its size: expected no size, and no options from scratch")
    with as_error(), OwnMethods() as methods, working_folder(folder) as place, temporary_folder() as temporary:
        if data is None:
            write_samples(temporary / "digits")
            data = copytree(temporary / "digits", place / "samples" / "digits", dirs_exist_ok=True)  # to resume
            size = size or DIGIT_PIXELS
        request = _Request(
            data=Path(source_of(data, place)).absolute(),
            presets=checked("presets", presets, list[str]),
            own=_own_systems(checked("own", own or {}, dict[str, dict[str, Any]]), methods),
            methods=methods,
            precisions=[Precision.parse(name) for name in checked("precisions", precisions, list[str])],
            seeds=checked_seeds(seeds),
            devices=checked("devices", devices, PositiveInt | None),
            folder=place,
            workers=checked_workers(workers),
            progress=progress,
        )
        if training:
            return _from_scratch(request, comparison.network_for(request.data, training.width, size), training)
        return _pretrained(request, path_of(start) if start else resized_network(temporary / "start", size or PIXELS))


def _from_scratch_options(options: Mapping[str, float | None], *, scratch: bool) -> FromScratch | None:
    kinds = FromScratch.__annotations__
    if unknown := sorted(options.keys() - kinds.keys()):
        raise SimulationError(f"{unknown[0]} is not an option: expected some of {', '.join(kinds)}")
    given = {name: checked(name, value, kinds[name]) for name, value in options.items() if value is not None}
    return FromScratch(**given) if scratch or given else None


def _own_systems(own: Mapping[str, Mapping[str, object]], methods: OwnMethods) -> dict[str, dict[str, str]]:
    systems = {}
    for name, settings in own.items():
        if name in {*PRESETS, comparison.PLAIN, comparison.DEFAULT}:
            raise SimulationError(f"system {name!r}: that name is taken by a preset or a baseline")
        if not settings or settings.keys() - OWN_KEYS:
            raise SimulationError(f"system {name!r} sets {list(settings)}: expected some of {', '.join(OWN_KEYS)}")
        systems[name] = {key: methods.setting(key, value) for key, value in settings.items()}
    return systems


def _pretrained(request: _Request, start: Path) -> Results:
    if wrong := next((each for each in request.precisions if str(each) not in OF_AGENTS or each == FP32), None):
        raise SimulationError(f"precisions {wrong}: expected some of {', '.join(OF_AGENTS[1:])}, or scratch")
    devices = request.devices or DEVICES
    systems = list(systems_for(request.presets, request.precisions))
    with temporary_folder() as folder:
        network = settings_of(str(start), {}, folder).job.network
        for name, settings in request.own.items():
            job = {**settings, "min_devices": devices} if "merge" in settings else settings  # robust rules need it
            settings_of(str(start), job, folder)  # fails now instead of after the baselines
            systems.append(System(name, job, own_methods=request.methods.fingerprint(*settings.values())))
    train, test = load_both(str(request.data), network.input_shape)
    if (np.bincount(train.labels_N) >= devices).sum() < 2:
        raise SimulationError(f"{request.data}: expected two classes with a picture for each of {devices} devices")
    title = _introduce(request, train, test, devices, f"pretrained, {network.input_shape[-1]} pixels")
    threads = max(1, request.workers)
    fleets = Comparison(
        start, train, test, devices, request.seeds, threads, request.folder, request.methods.raise_failure
    )
    with _reporting(request.progress) as progress:
        runs = list(fleets.runs(systems, progress))
    setup = {"network": network.spec, "devices": devices, "pretrained": True}
    return _results(title, runs, setup | {"data": request.data.name}, test)


def _from_scratch(request: _Request, network: str, training: FromScratch) -> Results:
    train, test = load_both(str(request.data), networks.parse(network).input_shape)
    devices = request.devices or max(2, min(10, len(train) // PER_DEVICE))
    try:
        plain = Setup(
            network,
            method="fp32",
            data=str(request.data),
            pictures=0,
            augment=True,
            devices=devices,
            sampled=training.sampled or devices,
            rounds=training.rounds,
            last=min(LAST, training.rounds),
            epochs=training.epochs,
            learning_rate=training.learning_rate,
        )
        systems = comparison.setups_for(plain, request.presets, request.precisions)
        for name, settings in request.own.items():
            changes: dict[str, Any] = {**settings, "own_methods": request.methods.fingerprint(*settings.values())}
            systems.append((name, replace(plain, **changes)))
    except ValueError as error:
        raise SimulationError(str(error)) from error
    names = [name for name, _ in systems for _ in request.seeds]
    setups = [replace(setup, seed=seed) for _, setup in systems for seed in request.seeds]
    title = _introduce(request, train, test, devices, f"from scratch, {network}")
    outcomes = run(setups, request.folder, request.workers, "cpu", request.progress, own=request.methods)
    runs = [run_of_outcome(name, outcome, request.folder) for name, outcome in zip(names, outcomes, strict=True)]
    return _results(title, runs, asdict(plain) | {"data": request.data.name}, test)


def _introduce(request: _Request, train: Dataset, test: Dataset, devices: int, network: str) -> str:
    pictures = f"{len(train):,} pictures on {plural(devices, 'device')}, {len(test):,} to test"
    title = f"{request.data.name}: {pictures}; {network}"
    if request.progress is True:
        say(title)
    for note in (*train.skipped, *train.notes):
        log.warning("%s", note)
    return title


@contextmanager
def _reporting(progress: OnProgress | bool | None) -> Iterator[OnProgress]:
    if progress is True:
        with status_line(console(stderr=True), "starting") as show:
            yield show
    else:
        yield Steps(progress or None).progress


def _results(title: str, runs: Sequence[Run], setup: Mapping[str, Any], test: Dataset) -> Results:
    summary = summary_of(runs)
    document = {"setup": setup, "rows": list(map(asdict, summary))}
    return Results(title, runs, document, comparison.chance_note(summary, test.labels_N))

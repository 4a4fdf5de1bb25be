"""The pictures of a run of `scripts/bench/learning`: which device has which, and what its files are tested on."""

import random
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np

from bench.learning_runs import Run, Score
from bench.sets import SOURCES
from bitfleet.model import Answer, Model
from bitfleet.simulation.local.photo_fleet import Photographs, found_in, link

CASES: Final = ("even", "sites", "disjoint")
NOISE_PICTURES: Final = 8
OTHER_PICTURES: Final = 4
"""Of each other set."""
_SITE: Final = re.compile(r".+?__(day\d+|\d{4}-\d\d-\d\d)?")
"""The start of a file's name: a site or object, and perhaps a day."""


def photographs_of(run: Run) -> dict[str, list[Path]]:
    """Return the labelled pictures of a run by class, in an order that follows from its seed."""
    rng = random.Random(run.seed)
    found = found_in(run.data / "train")
    return {name: rng.sample(files, min(run.per_class or len(files), len(files))) for name, files in found.items()}


def disjoint(photographs: Photographs, index: int, devices: int) -> Photographs:
    """Return a device's classes. If there are fewer than devices, those that get the same class share its pictures."""
    names = list(photographs)
    if len(names) >= devices:
        return {name: photographs[name] for name in names[index::devices]}
    name = names[index % len(names)]
    owners = range(index % len(names), devices, len(names))
    return {name: photographs[name][owners.index(index) :: len(owners)]}


def has_sites(run: Run) -> bool:
    """Whether each device can have a site, day or object of its own."""
    sites = _sites(photographs_of(run))
    return "" not in sites and len(sites) >= run.devices


def deal(run: Run, index: int, folder: Path) -> None:
    """Put links to one device's pictures into a folder."""
    photographs = photographs_of(run)
    if run.test_folders:
        tests = found_in(run.data / run.split)
        link(folder / "test", {label: files[index : len(files) // 2 : run.devices] for label, files in tests.items()})
    if run.case == "sites":
        _link_sites(folder, photographs, _dealt_sites(run, photographs)[index])
    elif run.case == "disjoint":
        link(folder, disjoint(photographs, index, run.devices))
    else:
        link(folder, {label: files[index :: run.devices] for label, files in photographs.items()})


def _site_of(file: Path) -> str:
    found = _SITE.match(file.name)
    return found[0] if found else ""


def _sites(photographs: Photographs) -> Counter[str]:
    return Counter(_site_of(file) for files in photographs.values() for file in files)


def _dealt_sites(run: Run, photographs: Photographs) -> list[Counter[str]]:
    """Give each site, in random order, to the device that has the fewest pictures so far."""
    sites = _sites(photographs)
    devices = [Counter[str]() for _ in range(run.devices)]
    for site in random.Random(run.seed).sample(sorted(sites), len(sites)):
        min(devices, key=Counter.total)[site] = sites[site]
    return devices


def _link_sites(folder: Path, photographs: Photographs, sites: Counter[str]) -> None:
    """The links keep the files' names, from which the device learns their sites."""
    for label, files in photographs.items():
        for file in files:
            if _site_of(file) in sites:
                (folder / label).mkdir(parents=True, exist_ok=True)
                (folder / label / file.name).symlink_to(file)


def score(run: Run, model: Model) -> Score:
    """Test a model on all classes of the set, including those that it has not learned."""
    tests = found_in(run.data / run.split)
    if run.test_folders:
        tests = {label: files[len(files) // 2 :] for label, files in tests.items()}
    answers = [(label, answer) for label, files in tests.items() for answer in model.classify(files)]
    noise_NHWC = np.random.default_rng(run.seed).integers(0, 256, (NOISE_PICTURES, model.pixels, model.pixels, 3), "u1")
    others = _of_other_sets(run)
    return Score(
        accuracy=100 * fmean(answer.label == label for label, answer in answers),
        wrong=100 * fmean(answer.label != label and not answer.is_unknown for label, answer in answers),
        unknown=_unknown([answer for _, answer in answers]),
        unknown_noise=_unknown(model.classify(list(noise_NHWC))),
        unknown_others=_unknown(model.classify(others)) if others else None,
    )


def _unknown(answers: Sequence[Answer]) -> float:
    return 100 * fmean(answer.is_unknown for answer in answers)


def _of_other_sets(run: Run) -> list[Path]:
    """Sample the public sets beside the run's own, except for those from the same source."""
    own = SOURCES.get(run.data.name.partition("-")[0])
    rng = random.Random(run.seed)
    found = list[Path]()
    for name, source in SOURCES.items():
        if source != own:
            files = sorted(run.data.with_name(name).glob("train/*/*"))
            found += rng.sample(files, min(OTHER_PICTURES, len(files)))
    return found

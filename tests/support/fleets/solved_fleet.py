"""Fleets with a solved classifier, whose devices sum the features of synthetic pictures."""

from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256

import numpy as np
from support.fleets.fleet import JOB, Fleet, ScriptedDevice

from bitfleet.aggregator import health
from bitfleet.aggregator.health import Kind, Problem
from bitfleet.aggregator.models import backbone, classes, versions
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.scheduler.ladder import wanted_sums
from bitfleet.aggregator.storage.tables import Model
from bitfleet.protocol.classifier import feature_sums, held_out
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.wire.messages import Offer
from bitfleet.simulation.local.in_process import BIRTH

INPUTS = 32
SOLVED = replace(
    JOB,
    architecture="cnn4:width=0.25,input=1x8x8,classes=12",
    classifier="solved",
    precisions=(TOP,),
    rounds=0,
    deadline_s=3600.0,
)
NAMES = ("ant", "bee", "cat", "dog", "elk", "fox")


def ready(fleet: Fleet) -> Fleet:
    """Wait for the file that computes features."""

    def has_file() -> bool:
        with fleet.context.store.reading() as session:
            return backbone.features_file(session, versions.current(session).backbone) is not None

    while not has_file():
        fleet.run_and_quantize()
    return fleet


def features(name: str, numbers: range, noise: float = 20.0) -> np.ndarray:
    """Codes of pictures of a class, uint8[N, I]: the same number gives the same picture."""
    centre_I = np.random.default_rng(NAMES.index(name)).uniform(0, 200, INPUTS)
    noise_NI = [np.random.default_rng((NAMES.index(name), number)).normal(0, noise, INPUTS) for number in numbers]
    return np.clip(centre_I + np.array(noise_NI), 0, 255).astype(np.uint8)


def sums_of(
    pictures: Mapping[str, range], classes: tuple[str, ...], called: Mapping[str, str], noise: float = 20.0
) -> FeatureSums:
    """Compute a device's sums. `called` has the classes whose folders have a wrong name."""
    parts = []
    for name, numbers in pictures.items():
        if called.get(name, name) not in classes:
            continue  # the aggregator asks again once it knows the class
        label = classes.index(called.get(name, name))
        folds_N = np.array(numbers) % FOLDS
        parts.append(FeatureSums.of(features(name, numbers, noise), np.full(len(numbers), label), folds_N))
    return sum(parts[1:], parts[0])


def has(
    device: ScriptedDevice, called: Mapping[str, str] | None = None, codecs: tuple[str, ...] = (), **pictures: range
) -> None:
    """Give a device pictures, and let it announce them."""
    called = called or {}
    source = sha256(repr((pictures, called)).encode()).digest()

    def add_up(offer: Offer) -> bytes:
        return feature_sums.encode(sums_of(pictures, offer.classes, called), offer.backbone, source)

    device.add_up = add_up
    device.birth |= {
        "codecs": codecs or (*BIRTH.codecs, feature_sums.CAPABILITY, masked_payloads.MASKED_SUMS),
        "classes": tuple(sorted({called.get(name, name) for name in pictures})),
        "class_source": "folders",
        "source": source,
    }
    device.samples = sum(map(len, pictures.values()))
    device.connect()


def joined(fleet: Fleet, name: str, called: Mapping[str, str] | None = None, **pictures: range) -> ScriptedDevice:
    (device,) = fleet.join(name)
    has(device, called, **pictures)
    return device


def round_of(fleet: Fleet) -> None:
    """Run one round, in which every selected device answers."""
    fleet.clock.pass_(wanted_sums.PACE_S + 1)
    fleet.run()
    for device in fleet.devices.values():
        if device.has_offer:
            assert device.deliver_update().outcome == "accepted"
    fleet.run()


def layer(fleet: Fleet) -> dict[str, bytes]:
    """Return the classifier's parameters for each class."""
    tensors, owner = fleet.model().shared, fleet.model().network.layers[-1].name
    with fleet.context.store.reading() as session:
        names = classes.for_models(session)
    assert names
    rows = [np.append(tensors[f"{owner}.weight"][at], tensors[f"{owner}.bias"][at]) for at in range(len(names))]
    return {name: row.tobytes() for name, row in zip(names, rows, strict=True)}


def right(fleet: Fleet, **pictures: range) -> float:
    """Return the fraction of these pictures that the newest model classifies correctly."""
    row = fleet.rows(Model)[-1]
    with fleet.context.store.reading() as session:
        names = classes.for_models(session)
    judges = held_out.decode(fleet.shared.blobs.get(row.held_out))
    found = []
    for name, numbers in pictures.items():
        x_NI = features(name, numbers) * np.float32(step(fleet, row))
        found += (judges.answers(x_NI, np.array(numbers) % FOLDS) == names.index(name)).tolist()
    return float(np.mean(found))


def step(fleet: Fleet, row: Model) -> float:
    """Return the real value of one feature code."""
    with fleet.context.store.reading() as session:
        return backbone.features_step(fleet.context.models.read(backbone.integers_of(session, row)), TOP)


def problems(fleet: Fleet) -> dict[Kind, Problem]:
    with fleet.shared.store.reading() as session:
        return {problem.kind: problem for problem in health.current(session, fleet.shared)}

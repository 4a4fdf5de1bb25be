"""Every pair of features is rejected at start-up, works, or gets a warning that names the setting without effect."""

import re
from itertools import combinations
from pathlib import Path

import numpy as np
import pytest
from support.fleets import solved_fleet
from support.fleets.fleet import Fleet, Opener, ScriptedDevice, delta_tensors
from support.fleets.ladder_fleet import Ladder
from support.fleets.leaf_tree import ROOT
from support.fleets.mask_helpers import answer_all, with_helpers
from support.fleets.real_fleet import running

from bitfleet.aggregator import config
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.rounds import kinds
from bitfleet.aggregator.storage.blobs import Keep
from bitfleet.aggregator.storage.tables import Export, LeafSum, Model, Round, Update
from bitfleet.edge.agent.tasks import masked_vote, vote
from bitfleet.export.weights import Weights, weights_file
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import decode
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.operators.onnx_file import metadata
from bitfleet.protocol.wire.messages import ModelOffer

pytestmark = pytest.mark.processes  # leaves need PostgreSQL

NETWORK = "cnn4:width=0.25,input=1x8x8,classes=12"
NAMES, HELPER = "abc", "hall"
CLASSES = ["ant", "bee", "cat", *map(str, range(9))]
FEATURES = {
    "pretrained": {"classifier": "solved"},
    "leaves": {},
    "masks": {"helpers": [HELPER]},
    "private": {"private": {"epsilon": 20.0, "rounds": 2, "least": 3}, "recipe": "stosign", "classes": CLASSES},
    "buffer": {"buffer": 2, "max_staleness": 1},
    "rates": {"rates": "adaquantfl:16"},
    "calibration": {"calibrate_every": 1},
    "robust": {"merge": "median"},
    "export_every": {"export_every": 10},
}
WORK = {
    *[("pretrained", other) for other in ("leaves", "masks", "rates", "robust")],
    *[("leaves", "calibration"), ("masks", "private"), ("rates", "robust"), ("calibration", "robust")],
    *[(other, "export_every") for other in ("leaves", "private", "buffer", "rates", "calibration", "robust")],
}
WARN = {
    *[("pretrained", other) for other in ("buffer", "calibration", "export_every")],
    *[("masks", other) for other in ("buffer", "rates", "calibration", "robust", "export_every")],
}
"""Earlier releases accepted these, so a fleet that has them must still start."""


def job_of(pair: tuple[str, str], folder: Path) -> Job:
    """Load a pair's settings as `serve` does. Masks need sums or votes to hide."""
    job = {"min_devices": 3, "precisions": ["W8A8"], "calibrate_every": 0}
    for name in (*pair, *["pretrained"] * ("masks" in pair and "private" not in pair)):
        job |= FEATURES[name]
    network = networks.parse(NETWORK + ",norm=group" * ("private" in pair))
    (folder / "start.bf").write_bytes(weights_file(Weights(network, (FP32,), initial_tensors(network, FP32, seed=0))))
    given = {"start": folder / "start.bf"} if "classifier" in job else {"job": job | {"architecture": network.spec}}
    leaves = {"leaves": "postgresql://127.0.0.1/leaves"} if "leaves" in pair else {}
    return config.load(environment={}, overrides={"state_dir": folder / "state", "job": job, **given, **leaves}).job


def answer(ladder: Ladder, device: ScriptedDevice) -> None:
    if not ladder.fleet.job.private:
        return ladder.answer(device)
    offer = device.offer()
    base = decode(ladder.fleet.shared.blobs.get(offer.base.hex())).tensors
    update = delta_tensors(*ladder.fleet.job.precisions, seed=offer.seed, network=ladder.fleet.job.network)
    payload, seeds = (
        (masked_vote(offer, update, base, "test", device.name, device.key))
        if offer.helpers
        else (vote(offer, update), b"")
    )
    return device.upload(offer, payload, samples=1, loss=0.0, accuracy=0.0, seeds=seeds)


def run(job: Job, *, has_leaves: bool, tree, open_fleet: Opener) -> tuple[Fleet, ScriptedDevice]:
    """Run a fleet until a device is offered a model with a class that came later, or a trained one. Return its root."""
    grown = tree("north", job=job, devices=job.min_devices, rounds=0) if has_leaves else None
    root = grown.fleets[ROOT] if grown else open_fleet(job, keep=Keep(rounds=0))
    ladder = Ladder(grown.fleets["north"] if grown else root, {"W8A8": (80, 90)})
    helpers = with_helpers(root, HELPER) if job.helpers else []

    def until(condition) -> None:
        def is_met() -> bool:
            root.clock.pass_(4)
            if root.state() == "unmasking":
                answer_all(helpers)
            return condition()

        if grown:
            grown.answer = lambda device: answer(ladder, device)
            return grown.until(is_met)
        for _ in range(200):
            root.run()
            for device in (each for each in root.devices.values() if each.has_offer):
                answer(ladder, device)
                root.run()
            if is_met():
                return root.run()
        raise AssertionError(root.transitions)

    if not job.solves:
        devices = ladder.fleet.connected(*NAMES)
        until(lambda: ladder.fleet.version() >= 2)
        return root, devices[0]
    solved_fleet.ready(root)
    first, *_ = (ladder.join(name) for name in NAMES)
    until(lambda: ladder.fleet.version() > 0)
    ladder.join("d", {"cat": range(50)})
    until(
        lambda: (
            "cat" in classes_of(first)
            and (job.helpers or any(row.trained and row.released for row in ladder.fleet.rows(Model)))
        )
    )
    return root, first


def classes_of(device: ScriptedDevice) -> str:
    """Return the class names in the newest model file that a device was offered."""
    offers = [each for each in device.inbox if isinstance(each, ModelOffer)]
    return (
        metadata(device.fleet.shared.blobs.get(offers[-1].digest.hex())).get("bitfleet.class_names", "")
        if offers
        else ""
    )


def has_effect(feature: str, fleet: Fleet) -> bool:
    rounds, made = fleet.rows(Round), [row for row in fleet.rows(Round) if row.state in {"announced", "committed"}]
    merged = {row.number: [each for each in fleet.rows(Update) if each.merged == row.number] for row in made}
    match feature:
        case "pretrained":
            return any(row.held_out for row in fleet.rows(Model))
        case "leaves":
            submitted = {number for row in fleet.rows(LeafSum) if row.updates for number in (row.round, row.merged)}
            needs_updates = {row.number for row in made if row.kind not in {"solve", "score"}}  # those keep theirs
            return bool(needs_updates) and submitted >= needs_updates
        case "masks" | "private" | "rates" | "calibration":
            column = {"masks": "masks", "private": "votes", "rates": "coding", "calibration": "calibrates"}[feature]
            return any(getattr(row, column) for row in made)
        case "buffer":
            return any(len(each) == fleet.job.buffer for each in merged.values())
        case "robust":
            return any(
                is_median(fleet, row, merged[row.number])
                for row in made
                if kinds.of_round(row).name in {"train", "tune"}
            )
    return len({row.version for row in fleet.rows(Export)}) < len([row for row in rounds if row.candidate])


def is_median(fleet: Fleet, row: Round, updates: list[Update]) -> bool:
    base = row.terms["start"] or next(each.digest for each in fleet.rows(Model) if each.version == row.base_version)
    before, after = (fleet.context.models.read(digest) for digest in (base, row.candidate))
    name = f"{before.network.layers[2].name}.weight"
    sent = [decode(fleet.shared.blobs.get(each.digest)).tensors[name] for each in updates]
    return np.allclose(after.shared[name] - before.shared[name], np.median(sent, axis=0), atol=1e-6)


@pytest.mark.parametrize("pair", list(combinations(FEATURES, 2)), ids="+".join)
@pytest.mark.slow
def test_a_pair(pair: tuple[str, str], tmp_path: Path, tree, open_fleet: Opener) -> None:
    if pair not in WORK | WARN:
        with pytest.raises(config.ConfigError) as rejected:
            job_of(pair, tmp_path)
        assert re.fullmatch(r"[^\n]+ = [^\n]+: expected [^\n]+", str(rejected.value))
        assert ". " not in str(rejected.value)
        return
    job = job_of(pair, tmp_path)
    root, device = run(job, has_leaves="leaves" in pair, tree=tree, open_fleet=open_fleet)
    assert any(isinstance(each, ModelOffer) for each in device.inbox)
    with root.context.store.reading() as session:
        unread = set(kinds.unread(job, defaults.noted(session, "main")))
    assert unread == (FEATURES[pair[1]].keys() if pair in WARN else set())
    assert all(has_effect(feature, root) for feature in pair[: 1 if pair in WARN else 2])


@pytest.mark.parametrize(
    ("given", "unread"), [({"rates": "adaquantfl:16", "recipe": "sign"}, ["recipe"]), ({"preset": "fedaq"}, [])]
)
def test_a_recipe_has_no_effect_beside_a_bit_policy(given: dict[str, str], unread: list[str], tmp_path: Path) -> None:
    job = config.load(environment={}, overrides={"state_dir": tmp_path, "job": {"architecture": NETWORK, **given}}).job
    assert kinds.unread(job, defaults.NEW_FLEET) == unread


def test_the_log_names_a_setting_without_effect(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    job = {"architecture": NETWORK, "preset": "fedzip", "training_passes": 5, "export_every": 2}
    with running(
        config.load(environment={}, overrides={"state_dir": tmp_path, "http_port": 0, "broker_port": 0, "job": job})
    ):
        assert re.findall(r"job main: (\w+) has no effect", caplog.text) == ["training_passes"]

"""A root aggregator and its leaves on a real PostgreSQL, with scripted devices."""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, replace
from functools import cache
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from sqlalchemy import create_engine, make_url, select, text
from support.fleets import solved_fleet
from support.fleets.fleet import JOB, TOPICS, Fleet
from support.fleets.ladder_fleet import LADDER, Ladder
from support.fleets.leaf_tree import ROOT, SHARED

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.config import ConfigError, load
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.health.maintenance import repair, retention
from bitfleet.aggregator.jobs import shared_job
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.presets import PRESETS
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.merge import PartialSum
from bitfleet.aggregator.merge.serialization import to_bytes
from bitfleet.aggregator.models import classes, deployed, forgotten, scores
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.problems import Kind
from bitfleet.aggregator.rounds import leaf, leaves, schedulers
from bitfleet.aggregator.scheduler import decisions
from bitfleet.aggregator.scheduler.ladder import wanted_sums
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.server.assembly import assemble_fleet
from bitfleet.aggregator.server.service import open_service
from bitfleet.aggregator.storage import entries, history
from bitfleet.aggregator.storage.tables import MAIN, Audit, Device, DeviceSums, Export, LeafSum, Model, Round, Token
from bitfleet.aggregator.transport.leaves import client, peers, registry
from bitfleet.aggregator.transport.leaves.exchange import Exchange, ExchangeError
from bitfleet.aggregator.transport.leaves.messages import JobState, LeafReport, RootRound, RoundTerms, SumNote
from bitfleet.aggregator.transport.leaves.peers import NoLeaf
from bitfleet.aggregator.transport.leaves.registry import SumRejected
from bitfleet.aggregator.transport.mqtt.presence import GRACE_S
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.model import method
from bitfleet.protocol.wire.membership import join_bytes
from bitfleet.protocol.wire.messages import ModelOffer, Status
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.tasks import ENDS_EARLY

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@cache
def alone(names: str) -> bytes:
    """The model that one aggregator makes with these devices in two rounds."""
    with TemporaryDirectory() as folder:
        fleet = Fleet(Path(folder), SHARED)
        fleet.connected(*names)
        while fleet.version() < SHARED.rounds:
            fleet.complete()
        model = fleet.model().to_bytes()
        fleet.context.store.close()
    return model


def class_names(fleet: Fleet) -> tuple[str, ...]:
    with fleet.context.store.reading() as session:
        return classes.known(session).names


def test_three_leaves_and_a_root_make_the_model_of_one_aggregator(tree, monkeypatch):
    """The root has a device too, and the clocks are hours apart."""
    monkeypatch.setattr(registry.Leaves, "take_devices", False)  # or the root could send its device to a leaf
    grown = tree("north", "east", "west", devices=7)
    grown.fleets["north"].clock.wall_s += 5 * 3600
    grown.fleets["east"].clock.wall_s -= 5 * 3600
    for name, devices in (("north", "ab"), ("east", "cde"), ("west", "f"), (ROOT, "g")):
        grown.fleets[name].connected(*devices)
    grown.until(lambda: grown.have(2))
    expected = alone("abcdefg")
    assert all(fleet.model().to_bytes() == expected for fleet in grown.fleets.values())
    sums = {(row.round, row.leaf): row.updates for row in grown.fleets[ROOT].rows(LeafSum)}
    assert sums == {(number, name): n for number in (1, 2) for name, n in (("north", 2), ("east", 3), ("west", 1))}


def test_leaves_and_a_root_solve_the_classifier_of_one_aggregator(tree, open_fleet):
    """Devices join, change their pictures and are removed. The classifier always matches the current pictures."""

    def expect(**pictures: range) -> None:
        other = solved_fleet.ready(open_fleet(solved_fleet.SOLVED))
        solved_fleet.joined(other, "one", **pictures)
        solved_fleet.round_of(other)
        expected = solved_fleet.layer(other)

        def have() -> bool:
            for fleet in grown.fleets.values():
                fleet.clock.pass_(4)
            return all(fleet.version() and solved_fleet.layer(fleet) == expected for fleet in grown.fleets.values())

        grown.until(have)

    grown = tree("north", "east", rounds=0, job=replace(solved_fleet.SOLVED, precisions=JOB.precisions[:2]))
    north, east = grown.fleets["north"], grown.fleets["east"]
    a = solved_fleet.joined(north, "a", ant=range(20))
    solved_fleet.joined(north, "b", bee=range(9))
    solved_fleet.joined(east, "c", bee=range(9, 20))
    expect(ant=range(20), bee=range(20))
    solved_fleet.has(a, ant=range(20), cat=range(20))
    expect(ant=range(20), bee=range(20), cat=range(20))
    fleet_commands.forget(east.shared, "c")
    expect(ant=range(20), bee=range(9), cat=range(20))


def test_leaves_get_patches(tree):
    grown = tree("north", rounds=0, job=replace(solved_fleet.SOLVED, training_share=0.0))
    root, north = grown.fleets.values()
    solved_fleet.joined(north, "a", ant=range(20), bee=range(20))
    grown.until(lambda: grown.have(1))
    assert root.rows(Model)[1].digest in grown.sides["north"].state("main").patches
    assert solved_fleet.layer(north) == solved_fleet.layer(root)


def test_a_report_from_before_a_version_opens_no_further_round(tree):
    """It still counts the sums of that version as new. The leaf would have nothing to send until the deadline."""
    grown = tree("north", rounds=0, job=replace(solved_fleet.SOLVED, training_share=0.0))
    root, north = grown.fleets.values()
    device = solved_fleet.joined(north, "a", ant=range(20), bee=range(20))
    grown.until(lambda: root.version() == 1)
    assert north.version() == 0
    root.clock.pass_(5)
    root.run()
    assert [row.number for row in root.rows(Round)] == [1]

    solved_fleet.has(device, ant=range(20), bee=range(30))
    grown.until(lambda: grown.have(2))


def test_damaged_files_are_exchanged_again_between_root_and_leaf(tree):
    grown = tree("north", rounds=0, job=replace(solved_fleet.SOLVED, training_share=0.0))
    root, north = grown.fleets.values()
    solved_fleet.joined(north, "a", ant=range(20), bee=range(20))

    def is_whole() -> bool:
        for fleet in (root, north):
            fleet.clock.pass_(4)
            repair.Scrubber(fleet.shared).run()
        sums = root.rows(DeviceSums)
        is_solved = root.version() == north.version() > 0 and sums and not sums[0].is_damaged
        return is_solved and not (root.shared.blobs.damaged or north.shared.blobs.damaged)

    grown.until(is_whole)
    for fleet, table in ((root, DeviceSums), (north, Export), (north, Model)):
        digest = fleet.rows(table)[-1].digest
        fleet.shared.blobs.file(digest).write_bytes(b"")
        grown.until(is_whole)
        assert fleet.shared.blobs.get(digest)


def test_leaves_train_the_backbone_of_one_aggregator(tree, open_fleet):
    """A leaf restarts in the middle of the training."""
    right, job = {"W8A8": (80, 90)}, replace(LADDER, precisions=LADDER.precisions[:1], min_devices=3)
    single = Ladder.of(open_fleet, right, "abc", precisions=job.precisions, min_devices=3)
    single.rest()
    grown = tree("north", "east", devices=3, rounds=0, job=job)
    root, north, east = grown.fleets.values()
    ladders = {fleet: Ladder(fleet, right) for fleet in (north, east)}
    grown.answer = lambda device: ladders[device.fleet].answer(device)
    for fleet, name in ((north, "a"), (north, "b"), (east, "c")):
        ladders[fleet].join(name)
    grown.until(lambda: len(ladders[east].trainings()) == 2)
    grown.restart("east")
    grown.until(lambda: grown.have(single.fleet.version()) and {north.state(), east.state()} == {"announced"})
    assert all(fleet.model().to_bytes() == single.fleet.model().to_bytes() for fleet in grown.fleets.values())
    assert north.devices["a"].take(ModelOffer)[-1].digest == single.models["a"][-1].digest
    assert Ladder(root, right).rung("W8A8").trained
    with root.context.store.reading() as session:
        (training,) = recent(session, root.context)
    assert ({step.loss for step in training.steps}, training.results[0].after, training.cost) == ({0.5}, 0.9, None)
    assert not any(row.refusal for row in root.rows(LeafSum))
    assert {row.state for fleet in grown.fleets.values() for row in fleet.rows(Round)} == {"announced"}


@pytest.mark.parametrize("current", ["ab", "a"])
def test_leaves_train_only_centres_if_all_their_devices_can(tree, current):
    job = replace(LADDER, precisions=LADDER.precisions[:1], method="oqfl+centres")
    grown = tree("north", "east", devices=2, rounds=0, job=job)
    root, north, east = grown.fleets.values()
    ladders = {fleet: Ladder(fleet, {"W8A8": (80, 90)}) for fleet in (north, east)}
    grown.answer = lambda device: ladders[device.fleet].answer(device)
    for name, fleet in {"a": north, "b": east}.items():
        device = ladders[fleet].join(name)
        if name in current:
            device.say_birth(codecs=(*device.birth["codecs"], method.CENTRES_CAPABILITY))
    grown.until(lambda: any(row.trained for row in root.rows(Model)))
    methods = {offer.method for ladder in ladders.values() for offer in ladder.trainings()}
    assert methods == {"oqfl+stored+tune+centres" if current == "ab" else "oqfl+stored+tune"}
    assert not any(row.refusal for row in root.rows(LeafSum))


def test_a_leaf_divides_its_work_by_speed_and_adds_spare_energy(tree):
    job = replace(LADDER, precisions=LADDER.precisions[:1], min_devices=3, training_passes=2880, batch=8, epochs=16)
    grown = tree("north", devices=3, rounds=0, job=job)
    ladder = Ladder(grown.fleets["north"], {"W8A8": (80, 90)})
    grown.answer = ladder.answer
    ladder.join("fast")
    ladder.join("slow", energy_mj={"W8A8": 500.0})
    poor = ladder.join_on_budget("poor", 500)
    poor.say_birth(codecs=(*poor.birth["codecs"], ENDS_EARLY))
    grown.until(lambda: len(ladder.trainings()) >= 3)
    assert [ladder.trainings(name)[0].most_steps for name in ("fast", "slow", "poor")] == [50, 10, 2]


def test_the_root_makes_a_rung_that_is_fixed_at_a_leaf_but_only_a_listed_one(tree):
    grown = tree("north", rounds=0, job=replace(LADDER, training_share=0.0))
    north = grown.fleets["north"]
    ladder = Ladder(north, {"W8A8": (90,), "W4A4": (86,)})
    grown.answer = ladder.answer
    ladder.join("a", precisions=("W8A8", "W4A8", "W4A4"))
    with pytest.raises(CommandRefused, match="behind a leaf"):
        device_changes.set_rung(north.shared, "a", "W4A8")
    device_changes.set_rung(north.shared, "a", "W4A4")
    grown.until(lambda: north.device("a").precision == "W4A4")

    with north.context.store.transaction() as session:
        session.get_one(Device, "a").fixed_rung = "W4A8"  # as if it had been listed
    leaf.note_settings(north.context)
    with north.context.store.transaction() as session:
        decisions.choose_all_again(session, north.context)
    assert (north.device("a").fixed_rung, north.device("a").precision) == ("", "W8A8")


def test_leaves_share_the_devices_that_measure_a_version(tree, monkeypatch):
    monkeypatch.setattr(scores, "MOST_DEVICES", 4)
    grown = tree("north", "east", devices=6, rounds=0, job=replace(LADDER, precisions=LADDER.precisions[:1]))
    root, north, east = grown.fleets.values()
    ladders = {fleet: Ladder(fleet, {"W8A8": (80, 90)}) for fleet in (north, east)}
    grown.answer = lambda device: ladders[device.fleet].answer(device)
    for name in "abcdef":
        ladders[north if name < "d" else east].join(name)
    grown.until(lambda: any(row.scores for row in root.rows(Model)))
    assert next(sorted(row.scores) for row in root.rows(Model) if row.scores) == ["a", "b", "d", "e"]


def test_the_root_waits_for_a_leafs_energy_and_stops_its_training_at_the_fleets_limit(tree, monkeypatch):
    monkeypatch.setattr(schedulers, "CHECK_EVERY_S", 0.0)
    grown = tree("north", rounds=0, job=replace(LADDER, precisions=LADDER.precisions[:1], fleet_j_per_day=1000.0))
    root, north = grown.fleets.values()
    ladder = Ladder(north, {"W8A8": (80, 90)})
    device = ladder.join_on_budget("a", 1e5, lacks_energy=True)
    trainings = []

    def answer_all_but_training(_) -> None:
        if north.rows(Round)[-1].kind == "tune":
            trainings.append(device.offer())
        else:
            ladder.answer(device)

    grown.answer = answer_all_but_training
    grown.until(lambda: "waits for a to save up energy" in root.context.waits_for)
    device.say_birth(lacks_energy=False)
    grown.until(lambda: trainings)
    with north.context.store.transaction() as session:
        history.add(session, north.clock.wall(), "main", "a", training_modelled_mj=900_000.0)
    grown.until(lambda: "fleet_j_per_day leaves 0.0 J" in root.context.waits_for)
    receipt = device.receipt()
    assert (receipt.task, receipt.outcome) == (trainings[0].task, "refused")
    grown.until(lambda: root.rows(Round)[-1].ending != Ending.PAUSED)  # until the leaf's next report
    assert [fleet.rows(Round)[-1].ending for fleet in (root, north)] == [Ending.SUPERSEDED] * 2


@pytest.mark.parametrize("missing", ["{jobs,main,ladder}", "{jobs,main,ladder,constrained}"])
def test_a_leaf_that_is_too_old_is_named_and_neither_gets_devices_nor_adds_sums(tree, missing):
    grown = tree("north", rounds=0, job=LADDER)
    root = grown.sides[ROOT]
    grown.until(lambda: root.ladders("main"))
    grown.stop("north")
    engine = create_engine(grown.url)
    with engine.begin() as connection:
        without = text("UPDATE bitfleet_leaves SET report = (report::jsonb #- CAST(:path AS text[]))::json")
        connection.execute(without, {"path": missing})
    engine.dispose()
    grown.until(lambda: root.complaint)
    assert root.complaint == "leaf aggregator north is too old for this root; install the same version"
    with pytest.raises(NoLeaf, match="no leaf aggregator is available"):
        root.invite("a", "secret", "")
    note = SumNote("main", "north", 1, "", 0, 0, 0.0, classifier_alone=False)
    assert not root._take_one("main/1/north", asdict(note))


def test_a_leaf_rejects_fine_tuning_from_a_root_that_is_too_old(server):
    opened = RootRound(1, RoundTerms(method="oqfl"), left_s=60.0, failed="")
    with closing(Exchange(server.new_database())) as exchange:
        exchange.prepare()
        exchange.publish("main", JobState("fleet", {}, {}, [], opened))
        with pytest.raises(ExchangeError, match="the root aggregator is too old to fine-tune with this leaf"):
            exchange.state("main")


def test_devices_without_new_pictures_count_when_the_root_opens_a_round(tree):
    """Neither a late sum nor one device's new pictures would reach `min_devices` otherwise."""
    grown = tree("north", devices=2, rounds=0, job=solved_fleet.SOLVED)
    root, north = grown.fleets.values()

    def next_layer() -> dict[str, bytes]:
        version = root.version() + 1
        root.clock.pass_(wanted_sums.PACE_S)
        grown.until(lambda: grown.have(version) and not root.shared.peers.with_devices("main"))
        return solved_fleet.layer(north)

    a = solved_fleet.joined(north, "a", ant=range(20))
    solved_fleet.joined(north, "b", bee=range(9))
    first = next_layer()
    sums = solved_fleet.sums_of({"bee": range(9, 20)}, ("ant", "bee"), {})
    data = feature_sums.encode(sums, bytes.fromhex(root.rows(Model)[-1].backbone), bytes(32))
    late = SumNote("main", "east", 1, sha256(data).hexdigest(), 1, sums.count, 0.0, classifier_alone=False)
    leaves.take(root.shared, lambda run: run(), late, lambda: data)
    assert next_layer() != first
    solved_fleet.has(a, ant=range(20), cat=range(20))
    grown.until(lambda: "cat" in class_names(north))  # an earlier round would not ask for it
    assert "cat" in next_layer()


@pytest.mark.parametrize("states", [{"offered", "merging", "committed"}, {"collecting", "validating"}])
def test_nothing_is_lost_or_counted_twice_if_root_and_leaf_restart(tree, states):
    """Both restart whenever they reach one of these states.

    Restarts skip every other state, so that stale memory from one state can still affect the next.
    """
    grown = tree("north", "east", devices=3)
    grown.fleets["north"].connected("a", "b")
    grown.fleets["east"].connected("c")
    restarted = set()

    def restart() -> None:
        for name in (ROOT, "north"):
            fleet = grown.fleets[name]
            if (
                fleet.transitions
                and fleet.transitions[-1][1] in states
                and (name, fleet.transitions[-1]) not in restarted
            ):
                restarted.add((name, fleet.transitions[-1]))
                grown.restart(name)

    grown.until(lambda: grown.have(2), between=restart)
    assert len(restarted) == 4 * len(states), "both restarted in both rounds"
    assert grown.fleets[ROOT].model().to_bytes() == alone("abc")


def test_an_offline_leaf_delays_no_round_and_counts_in_the_next(tree, monkeypatch):
    monkeypatch.setattr(peers, "AWAY_S", 8.0)
    grown = tree("north", "east", devices=2)
    root, north, east = grown.fleets.values()
    north.connected("a")
    east.connected("b")
    grown.until(east.accepted)
    grown.stop("east")
    grown.until(lambda: root.version() == 1)
    assert [row.leaf for row in root.rows(LeafSum)] == ["north"]
    grown.start("east")
    grown.until(lambda: grown.have(2))
    assert {(row.leaf, row.round): row.merged for row in root.rows(LeafSum)}["east", 1] == 2
    assert root.model().to_bytes() == east.model().to_bytes()


def test_a_sum_is_kept_while_old_files_are_removed(open_fleet):
    shared = open_fleet(SHARED).shared
    data = to_bytes(PartialSum(SHARED.architecture))
    note = SumNote("main", "north", 1, sha256(data).hexdigest(), 1, 10, 1.0, classifier_alone=False)

    def submit(run) -> None:
        retention.remove_old(shared)
        run()

    leaves.take(shared, submit, note, lambda: data)
    assert note.digest in shared.blobs


def test_a_sum_that_is_too_old_is_not_kept(tree):
    grown = tree("north", rounds=6)
    root, north = grown.fleets.values()
    north.connected("a")
    grown.until(lambda: root.version() == 4)
    data = to_bytes(PartialSum(SHARED.architecture))
    note = SumNote("main", "east", 1, sha256(data).hexdigest(), 1, 10, 1.0, classifier_alone=False)
    leaves.take(root.shared, lambda run: run(), note, lambda: data)
    grown.until(lambda: grown.have(6))
    assert [row.refusal for row in root.rows(LeafSum) if row.leaf == "east"] == [leaves.TOO_LATE]
    assert note.digest not in root.shared.blobs


def test_a_new_leaf_takes_the_newest_version_and_takes_part(tree):
    """The round that is open may close before the root has heard of the leaf, so the job has no last round."""
    grown = tree("north", "east", rounds=0)
    root, north, east = grown.fleets.values()
    grown.stop("east")
    north.connected("a")
    grown.until(lambda: north.version() == 2)
    grown.start("east")
    east.connected("b")
    grown.until(lambda: any(row.leaf == "east" and row.merged == row.round for row in root.rows(LeafSum)))
    assert min(row.round for row in root.rows(LeafSum) if row.leaf == "east") >= 3
    merged = root.version()
    grown.until(lambda: all(fleet.version() >= merged for fleet in grown.fleets.values()))


def test_rounds_continue_after_a_database_outage(tree, server):
    """As during a restart, connections are closed and new ones are rejected for a while."""
    grown = tree("north")
    grown.fleets["north"].connected("a")
    database = make_url(grown.url).database
    grown.until(lambda: grown.fleets["north"].state() == "collecting")
    with server.connect() as connection:
        connection.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS false")
        connection.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{database}'")
        grown.until(lambda: all(side.complaint for side in grown.sides.values()))
        connection.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS true")
    grown.until(lambda: grown.have(2))
    assert grown.fleets[ROOT].model().to_bytes() == alone("a")


def test_a_sum_counts_once_and_a_wrong_one_is_rejected(tree):
    grown = tree()
    note = SumNote("main", "north", 1, "", 1, 10, 1.0, classifier_alone=False)
    good, other = (
        to_bytes(PartialSum(spec)) for spec in (SHARED.architecture, "cnn4:width=0.25,input=1x8x8,classes=2")
    )

    def take(number: int, data: bytes) -> None:
        given = replace(note, round=number, digest=sha256(data).hexdigest())
        leaves.take(grown.fleets[ROOT].shared, lambda run: run(), given, lambda: data)

    take(1, good)
    take(1, good)
    take(1, other)  # the first one counts
    for number, data, why in ((2, good[:-9], "expected"), (3, other, "network"), (4, b"", "expected")):
        with pytest.raises(SumRejected, match=why):
            take(number, data)
        take(number, good)
    rows = grown.fleets[ROOT].rows(LeafSum)
    assert [(row.round, bool(row.digest)) for row in rows] == [(1, True), (2, False), (3, False), (4, False)]


def test_leaves_with_duplicate_names_or_other_formats_are_rejected(tree, monkeypatch, server):
    grown = tree("north")
    grown.until(lambda: grown.sides["north"].state("main"))
    grown.until(grown.sides[ROOT].all)
    exchange = Exchange(grown.url)
    with pytest.raises(ExchangeError, match="another leaf aggregator has this name"):
        exchange.report("north", b"another key", LeafReport("", "", 0, 0, {}))
    monkeypatch.setattr("bitfleet.aggregator.transport.leaves.exchange.FORMAT", 2)
    with pytest.raises(ExchangeError, match="uses format 1, and this aggregator 2: this one is newer"):
        exchange.changes()
    exchange.close()
    unused = Exchange(server.new_database())
    with pytest.raises(ExchangeError, match="no root aggregator has used this database yet"):
        unused.changes()
    unused.close()


def test_a_root_names_a_leaf_of_another_format_and_continues_with_the_others(tree):
    """This happens if an upgrade misses a leaf."""
    grown = tree("north", "east", rounds=1)
    root, _, east = grown.fleets.values()
    grown.until(lambda: len(grown.sides[ROOT].all()) == 2)
    grown.stop("north")
    engine = create_engine(grown.url)
    with engine.begin() as connection:
        connection.execute(text("UPDATE bitfleet_leaves SET format = 0 WHERE name = 'north'"))
    engine.dispose()
    grown.until(lambda: grown.sides[ROOT].complaint)
    assert grown.sides[ROOT].complaint == (
        "leaf aggregator north uses format 0, and this aggregator 1: this one is newer; install the same version"
    )
    east.connected("b")
    grown.until(lambda: root.version() == east.version() == 1)


def test_unused_files_are_removed_from_the_exchange(tree):
    grown = tree()
    exchange = Exchange(grown.url)
    grown.until(lambda: grown.sides[ROOT].is_ready)
    for data in (b"old", b"new"):
        exchange.put(data, sha256(data).hexdigest())
    engine = create_engine(grown.url)
    with engine.begin() as connection:
        connection.execute(text("UPDATE bitfleet_files SET made_at = made_at - interval '2 hours' WHERE data = 'old'"))
    exchange.keep_only([])
    assert exchange.missing([sha256(b"old").hexdigest(), sha256(b"new").hexdigest()]) == {sha256(b"old").hexdigest()}
    engine.dispose()
    exchange.close()


def test_settings_that_need_all_updates_in_one_place_are_rejected_with_leaves():
    for changes, name in (
        ({"merge": "median", "recipe": "fp32", "min_devices": 3}, "merge"),
        ({"gate": "devices", "gate_points": 1.0}, "gate"),
        ({"buffer": 2, "max_staleness": 1}, "buffer"),
    ):
        assert shared_job.objection(replace(SHARED, **changes)).startswith(f"{name} = ")
    masked = replace(solved_fleet.SOLVED, helpers=("hall",), min_devices=2)
    assert shared_job.objection(masked).startswith("helpers = ")
    assert not shared_job.objection(SHARED)


def test_a_job_is_unchanged_after_it_is_sent_to_a_leaf():
    for preset in PRESETS.values():
        job = Job(**{"architecture": SHARED.architecture, **preset.job})
        plain = json.loads(json.dumps(shared_job.to_plain(job)))
        assert shared_job.from_plain(plain) == replace(job, gate_points=0.0, min_devices=1)


def test_a_device_joins_at_a_leaf_and_does_not_return_after_it_was_revoked(tree):
    """BF-126"""
    grown = tree("north")
    root, north = grown.fleets.values()
    grown.until(grown.sides[ROOT].all)
    token = joining.create_token(root.shared, uses=2, ttl_s=60)
    key = SigningKey.generate()

    def joined(fleet: Fleet, secret: str) -> joining.JoinResult:
        signature = key.sign(join_bytes("a", secret))
        return joining.join(fleet.shared, device="a", public_key=key.public.raw, token=secret, signature=signature)

    for _ in range(2):  # the first answer may be lost
        leaf = joined(root, token).leaf
        address, at_leaf = grown.sides[ROOT].invite("a", leaf.secret, leaf.group)
        assert address == "http://127.0.0.1:1"
    joined(north, at_leaf)
    assert not root.rows(Device)
    assert [row.uses_left for row in root.rows(Token)] == [1]
    fleet_commands.revoke(north.shared, "a")
    leaf = joined(root, token).leaf
    grown.sides[ROOT].invite("a", leaf.secret, leaf.group)
    with pytest.raises(CommandRefused, match="revoked"):
        joined(north, leaf.secret)


def test_a_leaf_reports_no_change_in_a_setting_that_only_its_root_acts_on(tree, tmp_path):
    grown = tree("north")
    grown.until(lambda: grown.sides[ROOT].is_ready)
    given = {"fleet": TOPICS.fleet, "root": grown.url, "leaf": "west", "state_dir": tmp_path / "west"}
    settings = load(environment={}, overrides=given)
    with closing(assemble_fleet(settings).store) as store, store.of(MAIN).transaction() as session:
        entries.LAST_SETTINGS.put(session, entries.LAST_SETTINGS.get(session) | {"hours": "22:00-06:00", "seed": "7"})
    with closing(assemble_fleet(settings).store) as store, store.reading() as session:
        (entry,) = session.scalars(select(Audit))
    assert list(entry.detail) == ["seed"]


def test_a_leaf_that_has_run_before_starts_during_a_database_outage(tree, tmp_path):
    grown = tree("north")
    grown.until(lambda: grown.sides[ROOT].is_ready)
    given = {"fleet": TOPICS.fleet, "root": grown.url, "leaf": "west", "http_port": 0, "broker_port": 0, "page": False}
    given |= {"broker": "embedded", "state_dir": tmp_path / "west"}
    away = {"root": "postgresql://postgres@/leaves?host=/nowhere"}
    with pytest.raises(ConfigError, match="cannot be reached"):
        load(environment={}, overrides=given | away)
    found = load(environment={}, overrides=given)
    with open_service(found):
        pass
    assert load(environment={}, overrides=given | away).job == found.job


def test_a_sum_waits_until_the_root_has_space_for_it(tree, caplog):
    grown = tree("north")
    root, north = grown.fleets.values()
    north.connected("a")
    grown.until(lambda: root.state() == "collecting")
    with small_disk(root.shared.blobs.folder) as folder:
        filler = folder / "filler"
        with filler.open("wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(4096))
        grown.until(lambda: re.search("cannot store its sum, will retry: .*the disk is full", caplog.text))
        assert not root.rows(LeafSum)
        filler.unlink()
        grown.until(lambda: grown.have(1))
        assert [row.refusal for row in root.rows(LeafSum)] == [""]


@contextmanager
def small_disk(folder: Path) -> Iterator[Path]:
    """A disk of 1 MB in place of a folder, with the same files."""
    files = {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    mount = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("mounting a small disk takes more rights than this user has")
    try:
        for path, data in files.items():
            (folder / path).parent.mkdir(exist_ok=True)
            (folder / path).write_bytes(data)
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)


def test_half_a_sum_is_rejected_once_and_named(tree, caplog):
    """The sum arrives twice through PostgreSQL."""
    grown = tree("north")
    root = grown.fleets[ROOT]
    grown.until(lambda: grown.sides[ROOT].is_ready)
    half = to_bytes(PartialSum(SHARED.architecture))[:-9]
    exchange = Exchange(grown.url)
    for _ in range(2):
        exchange.hand_in(
            SumNote("main", "north", 1, sha256(half).hexdigest(), 1, 10, 1.0, classifier_alone=False), half
        )
    exchange.close()
    grown.until(lambda: "rejected a sum: leaf north, round 1: " in caplog.text)
    assert len(root.rows(LeafSum)) == 1
    with root.context.store.reading() as session:
        (problem,) = [each for each in health.current(session, root.shared) if each.kind is Kind.REFUSED_SUM]
    assert problem.summary.startswith("The updates of leaf aggregator north were rejected: round 1, ")


def test_postgresql_is_killed_in_every_state(tree, server, monkeypatch):
    monkeypatch.setattr(registry, "PAUSE_S", 0.5)
    monkeypatch.setattr(client, "LONGEST_PAUSE_S", 0.5)
    grown = tree("north", "east", devices=2)
    root, north, east = grown.fleets.values()
    north.connected("a")
    east.connected("b")
    left = {"offered", "collecting", "merging", "validating", "committed"}

    def kill() -> None:
        state = root.transitions[-1][1] if root.transitions else ""
        if state in left:
            left.remove(state)
            server.kill()
            server.start()

    grown.until(lambda: grown.have(2), between=kill)
    assert not left
    assert root.model().to_bytes() == alone("ab")


def test_a_root_raises_no_alarm_while_the_first_devices_gather(tree):
    grown = tree("north", job=replace(SHARED, gather_s=20.0))
    grown.fleets["north"].connected("a")
    root = grown.fleets[ROOT].shared
    grown.until(lambda: any(leaf.report.online and leaf.report.jobs["main"].precisions for leaf in root.peers.all()))
    with root.store.reading() as session:
        assert [problem for problem in health.current(session, root) if not problem.leaf] == []


def test_a_restored_version_reaches_the_devices_of_a_leaf_before_the_next_calibration(tree):
    grown = tree("north", rounds=2, job=replace(SHARED, calibrate_every=2))
    (device,) = grown.fleets["north"].connected("a")
    root = grown.fleets[ROOT].context
    grown.until(lambda: grown.have(3))
    first = device.take(ModelOffer)[0]
    grown.fleets[ROOT].context.job = replace(root.job, rounds=9)
    fleet_commands.pause(root)
    grown.until(lambda: grown.fleets["north"].context.job.rounds == 9)
    assert fleet_commands.go_back(root, 1) == 4
    grown.until(lambda: grown.have(4))
    assert device.take(ModelOffer)[-1].digest == first.digest
    device.say_birth(model_digest=first.digest)

    def running():
        with root.store.reading() as session:
            return [(each.version, each.devices) for each in deployed.in_fleet(session, root)]

    grown.until(lambda: running() == [(4, 1)])


def test_a_root_does_not_wait_for_a_leaf_whose_devices_are_gone(tree):
    grown = tree("north", "east", devices=2, rounds=1)
    root, north, east = grown.fleets.values()
    (lost,), _ = north.connected("a"), east.connected("b")
    del north.devices["a"]
    grown.until(lambda: north.state() == "collecting" and root.rows(LeafSum))
    lost.say_state(Status.OFFLINE)
    north.clock.pass_(GRACE_S)
    grown.until(lambda: root.version() == east.version() == 1)
    grown.until(lambda: north.version() == 1)


def test_files_are_read_in_pieces(server, monkeypatch):
    monkeypatch.setattr("bitfleet.aggregator.transport.leaves.exchange.PIECE_BYTES", 1000)
    exchange = Exchange(server.new_database())
    exchange.prepare()
    for data in map(os.urandom, (0, 1000, 2500)):
        exchange.put(data, sha256(data).hexdigest())
        assert exchange.get(sha256(data).hexdigest()) == data
    exchange.close()


def test_a_report_that_names_forgotten_versions_but_no_new_sums_leaves_the_device_out(tree, monkeypatch):
    """A leaf's report is not read in one transaction, so a device can be forgotten in the middle of it."""
    grown = tree("east", rounds=0, job=replace(solved_fleet.SOLVED, training_share=0.0))
    root, east = grown.fleets.values()

    def has(version: int) -> bool:
        for fleet in (root, east):
            fleet.clock.pass_(4)
        return root.version() == east.version() >= version

    solved_fleet.joined(east, "a", ant=range(20), bee=range(20))
    solved_fleet.joined(east, "c", cat=range(20))
    grown.until(lambda: has(1) and "cat" in root.rows(Model)[-1].coverage)
    taught = root.version()
    monkeypatch.setattr(wanted_sums, "changed_devices", lambda *_: 0)
    fleet_commands.forget(east.shared, "c")
    grown.until(lambda: has(taught + 1))
    assert set(root.rows(Model)[taught + 1].coverage) == {"ant", "bee"}


@pytest.mark.parametrize("home", [ROOT, "east"])
def test_all_aggregators_delete_the_versions_of_a_forgotten_device(tree, home):
    grown = tree("north", "east", rounds=0, job=replace(solved_fleet.SOLVED, training_share=0.0))
    fleets = grown.fleets.values()

    def have(*names: str) -> bool:
        for fleet in fleets:
            fleet.clock.pass_(4)
        return all(fleet.version() and set(fleet.rows(Model)[-1].coverage) == set(names) for fleet in fleets)

    solved_fleet.joined(grown.fleets["north"], "a", ant=range(20), bee=range(20))
    solved_fleet.joined(grown.fleets[home], "c", cat=range(20))
    grown.until(lambda: have("ant", "bee", "cat"))
    taught = {row.digest for row in grown.fleets[ROOT].rows(Model) if "cat" in row.coverage}
    fleet_commands.forget(grown.fleets[home].shared, "c")
    grown.until(lambda: have("ant", "bee") and not any(taught & fleet.shared.blobs.digests() for fleet in fleets))
    for fleet in fleets:
        with fleet.context.store.reading() as session:
            assert all(
                forgotten.is_file_withheld(session, row.digest) for row in fleet.rows(Model) if "cat" in row.coverage
            )

"""BF-114, BF-115: devices vote, the counts update the model, and the accountant tracks the privacy loss."""

from dataclasses import replace
from io import StringIO

import numpy as np
import pytest
from rich.console import Console
from support.fleets.api_contexts import api_context_of, client_of
from support.fleets.fleet import JOB, Fleet
from support.inputs.strategies import SHALLOW, random_tensors

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.fleet import privacy_view
from bitfleet.aggregator.commands.jobs import privacy_account
from bitfleet.aggregator.jobs import privacy
from bitfleet.aggregator.jobs.checked import Private
from bitfleet.aggregator.storage.backup import back_up
from bitfleet.aggregator.storage.restoring import restore
from bitfleet.aggregator.storage.tables import Model, Pause, Round, Task, Update
from bitfleet.edge.agent.tasks import vote
from bitfleet.protocol.codec.layout import layout_of_head
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.errors import Refusal
from bitfleet.protocol.model.architecture import Norm
from bitfleet.protocol.model.precision import parse_several
from bitfleet.protocol.networks import cnn4
from bitfleet.protocol.wire.messages import Outcome

NETWORK = cnn4(width=0.125, input_shape=(1, 8, 8), classes=3, norm=Norm.GROUP)
NAMES = ("a", "b", "c", "d")
BUDGET = Private(epsilon=20.0, rounds=2, least=4)
PRIVATE = replace(
    JOB, architecture=NETWORK.spec, recipe="stosign", classes=("cat", "dog", "owl"), rounds=0, private=BUDGET
)


def voted(device):
    """Vote on an update that moves every value up."""
    offer = device.offer()
    learned = {spec.name: np.ones(spec.shape, np.float32) for spec in NETWORK.tensors(*parse_several(offer.precision))}
    device.upload(offer, vote(offer, learned), samples=1, loss=0.0, accuracy=0.0)
    return device.receipt()


def play(fleet, devices):
    """A round in which everybody votes."""
    fleet.run()
    for device in devices:
        assert voted(device).outcome is Outcome.ACCEPTED
    fleet.run()


def model(fleet, version):
    with fleet.context.store.reading() as session:
        return fleet.context.models.read(session.get_one(Model, version).digest)


def account(fleet):
    with fleet.context.store.reading() as session:
        return privacy.account(session, fleet.context.job)


@pytest.mark.scenario
def test_the_model_moves_by_the_counts(open_fleet):
    fleet = open_fleet(PRIVATE)
    devices = fleet.connected(*NAMES)
    fleet.run()
    offers = [device.inbox[-1] for device in devices]
    assert {(offer.recipe, offer.clip, offer.codec_steps) for offer in offers} == {("stosign", BUDGET.clip, ())}
    step = offers[0].vote_step
    play(fleet, devices)
    before, after = model(fleet, 0), model(fleet, 1)
    moved_N = np.concatenate([(after.shared[name] - before.shared[name]).reshape(-1) for name in before.shared])
    assert set(np.round(moved_N / step, 3)) == {-1, -0.5, 0, 0.5, 1}
    assert set(after.profiles) == {str(precision) for precision in PRIVATE.precisions}
    for update in fleet.rows(Update):
        assert (update.samples, update.loss, update.accuracy, update.norm) == (1, 0, 0, 0)


@pytest.mark.scenario
def test_the_budget_ends_the_rounds_and_the_amount_spent_is_never_forgotten(open_fleet):
    fleet = open_fleet(PRIVATE)
    devices = fleet.connected(*NAMES)
    assert account(fleet).spent == 0
    fleet.run()
    after_one = account(fleet).spent
    assert 0 < after_one < BUDGET.epsilon, "spent as soon as the offers are out"
    fleet.restart()
    assert account(fleet).spent == after_one
    play(fleet, devices)
    play(fleet, devices)
    found = account(fleet)
    assert (found.rounds, found.rounds_left) == (2, 0)
    assert 0.99 * BUDGET.epsilon < found.spent <= BUDGET.epsilon
    assert fleet.state() == "announced"
    assert len(fleet.rows(Round)) == 2
    (pause,) = fleet.rows(Pause)
    assert "of 20 is spent after 2 private rounds" in pause.because


@pytest.mark.scenario
def test_a_restored_fleet_waits_until_the_missing_rounds_are_counted(open_fleet, tmp_path):
    fleet = open_fleet(PRIVATE)
    play(fleet, fleet.connected(*NAMES))
    back_up(fleet.folder, tmp_path / "fleet.tar", lambda *_: None)
    restore(tmp_path / "fleet.tar", tmp_path / "restored", lambda *_: None)
    restored = Fleet(tmp_path / "restored", replace(PRIVATE, private=replace(BUDGET, earlier=1)))
    (pause,) = restored.rows(Pause)
    assert "lacks the private rounds since" in pause.because
    assert (account(restored).rounds, account(restored).rounds_left) == (2 + len(fleet.rows(Round)) - 1, 0)
    restored.context.store.close()


def test_nobody_can_fetch_votes(open_fleet):
    """Anybody who knows a blob's digest can download it, and viewers see digests in the list of updates."""
    fleet = open_fleet(PRIVATE)
    device, *_ = fleet.connected(*NAMES)
    fleet.run()
    voted(device)
    (update,) = fleet.rows(Update)
    (base,) = {task.base for task in fleet.rows(Task)} & set(fleet.shared.blobs.sizes())
    assert update.digest in fleet.shared.blobs
    with client_of(api_context_of(fleet)) as client:
        answers = [client.get(f"/api/v1/blobs/{digest}") for digest in (update.digest, base)]
    assert [answer.status_code for answer in answers] == [404, 200]


def test_a_failed_round_still_spends_the_budget(open_fleet):
    """Too few devices vote. Their votes are never merged, whatever the quorum, but the budget is still spent."""
    fleet = open_fleet(replace(PRIVATE, quorum=0.1))
    devices = fleet.connected(*NAMES)
    fleet.run()
    for device in devices[:3]:
        voted(device)
    for _ in range(6):
        fleet.clock.pass_(PRIVATE.deadline_s + PRIVATE.extension_s + 1)
        fleet.run()
    assert len(fleet.rows(Model)) == 1
    assert "merging" not in fleet.states()
    assert account(fleet).rounds == 1


def test_too_few_devices_open_no_round(open_fleet):
    fleet = open_fleet(PRIVATE)
    fleet.connected(*NAMES[:3])
    fleet.run()
    assert fleet.state() == "none"


def test_an_agent_that_cannot_vote_is_not_selected(open_fleet):
    fleet = open_fleet(PRIVATE)
    fleet.connected(*NAMES)
    fleet.devices["a"].say_birth(codecs=("stosign", "fp32"))
    fleet.run()
    assert fleet.state() == "none"


@pytest.mark.parametrize(("spoil", "refusal"), [("changes", Refusal.MALFORMED), ("a byte less", Refusal.INCOMPLETE)])
def test_anything_but_votes_is_rejected(open_fleet, spoil, refusal):
    fleet = open_fleet(PRIVATE)
    device, *_ = fleet.connected(*NAMES)
    fleet.run()
    offer = device.offer()
    learned = random_tensors(NETWORK, *parse_several(offer.precision))
    header = Header(offer.architecture, "stosign", offer.precision, Content.DELTA, pictures=0)
    changes = encode(header, learned, np.random.default_rng(0))
    device.upload(offer, changes if spoil == "changes" else vote(offer, learned)[:-1])
    assert device.receipt().refusal == refusal


def test_votes_can_train_only_the_classifier(open_fleet, tmp_path):
    """The network was trained elsewhere and may use any normalisation. Devices train only its classifier."""
    start = tmp_path / "start.bf"
    header = Header(SHALLOW.spec, "fp32", "W8A8", Content.WEIGHTS, pictures=100)
    start.write_bytes(encode(header, random_tensors(SHALLOW, *header.precisions), np.random.default_rng(0)))
    budget = replace(BUDGET, layers="classifier")
    fleet = open_fleet(replace(PRIVATE, architecture=SHALLOW.spec, private=budget), start=start)
    devices = fleet.connected(*NAMES, "e", precisions=("W8A8",))  # an odd number, to avoid ties
    fleet.run()
    for device in devices:
        offer = device.offer()
        assert offer.features
        learned = {spec.name: np.ones(spec.shape, np.float32) for spec in layout_of_head(SHALLOW.spec).specs}
        device.upload(offer, vote(offer, learned))
        assert device.receipt().outcome is Outcome.ACCEPTED
    fleet.run()
    before, after = model(fleet, 0), model(fleet, 1)
    changed = {name for name in before.shared if (before.shared[name] != after.shared[name]).any()}
    assert changed == {spec.name for spec in layout_of_head(SHALLOW.spec).specs}


def test_the_privacy_account_is_explained_in_words(open_fleet):
    fleet = open_fleet(PRIVATE)
    devices = fleet.connected(*NAMES)
    with fleet.context.store.reading() as session:
        before = privacy_view(session, PRIVATE)
    assert before.summary == "The budget of ε = 20 is unused. It lasts for 2 rounds."
    assert "With 4 devices per round, noise drowns out learning" in before.warning
    assert before.devices_needed > 4
    play(fleet, devices)
    with fleet.context.store.reading() as session:
        after = privacy_view(session, PRIVATE)
        assert not privacy_view(session, JOB).private
    assert after.summary.endswith("of 20 is spent after 2 rounds. 0 more rounds fit the budget.")
    assert "correct in at most" in after.meaning
    console = Console(width=400, file=StringIO(), record=True)
    console.print(privacy_account(after))
    lines = console.export_text().splitlines()
    assert lines[0] == after.summary
    assert lines[-len(after.assumptions) :] == [f"- {each}" for each in after.assumptions]


def test_a_job_that_ran_without_votes_has_no_epsilon(open_fleet):
    """Changing the settings does not make earlier updates private."""
    fleet = open_fleet(replace(PRIVATE, private=None, recipe="sign"))
    fleet.connected(*NAMES)
    fleet.run()
    fleet_commands.abort_round(fleet.context)
    fleet.jobs["main"] = PRIVATE
    fleet.restart()
    fleet.clock.pass_(PRIVATE.extension_s + 1)
    fleet.run()
    (pause,) = fleet.rows(Pause)
    assert "1 round of this job ran without privacy" in pause.because
    assert account(fleet).spent == np.inf

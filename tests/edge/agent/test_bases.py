"""Base models sent as steps: fetched over real HTTP, applied to local files, and downloaded whole after any error."""

from collections.abc import Iterator
from dataclasses import replace
from hashlib import sha256
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
import urllib3
from support.commands.edge_support import LowJitter, reply, serving

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models.base_models import next_step
from bitfleet.edge.connection.downloads import BaseModels, Broadcasts, Downloads
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.messages import Offer, Step

SPEC = "cnn4:width=0.25,input=1x8x8,classes=10"
W8A8 = Precision(8, 8)

Pool = urllib3.PoolManager
Made = tuple[list[Offer], dict[str, bytes]]


def offers(count: int) -> Made:
    """Offers of consecutive rounds, and the blobs behind them by name."""
    blobs: dict[str, bytes] = {}
    made: list[Offer] = []
    state, steps = None, ()
    for number in range(count):
        model = GlobalModel.fresh(SPEC, number)
        payload, after = next_step(model, [W8A8], state, Recipe.parse("stc:0.01"), number)
        before = b"" if state is None else sha256(state).digest()
        steps = (*steps, Step(before, _kept(blobs, payload), len(payload)))
        fields = ("t", number, SPEC, "W8A8", "sign", _kept(blobs, after), len(after), "s0", b"", 60.0, 1, 8, 0.1, 7)
        made.append(Offer(*fields, steps=steps))
        state = after
    return made, blobs


def _kept(blobs: dict[str, bytes], data: bytes) -> bytes:
    digest = sha256(data).digest()
    blobs[digest.hex()] = data
    return digest


class Store:
    """A blob server that records what was fetched."""

    def __init__(self, blobs: dict[str, bytes]) -> None:
        self.blobs, self.asked = blobs, []

    def __call__(self, request: BaseHTTPRequestHandler) -> None:
        name = request.path.rpartition("/")[2]
        self.asked.append(name)
        found = self.blobs.get(name)
        reply(request, 404 if found is None else 200, found or b"")


@pytest.fixture
def http() -> Iterator[Pool]:
    with Pool() as pool:
        yield pool


@pytest.fixture(scope="module")
def made() -> Made:
    return offers(5)


def fetch(folder: Path, server: Store, http: Pool, offer: Offer) -> bytes:
    with serving(server) as url:
        return BaseModels(Downloads(folder, url, http, LowJitter()), Broadcasts()).fetch(offer)


def test_a_new_device_takes_the_step_that_needs_nothing(tmp_path: Path, http: Pool, made: Made) -> None:
    """BF-028."""
    (first, *_), blobs = made
    server = Store(blobs)
    assert fetch(tmp_path, server, http, first) == blobs[first.base.hex()]
    assert server.asked == [first.steps[0].digest.hex()]
    assert [path.name for path in tmp_path.iterdir()] == [first.base.hex()]


def test_a_returning_device_fetches_what_it_missed(tmp_path: Path, http: Pool, made: Made) -> None:
    """BF-028: it fetches one step after one round, and three steps after three."""
    (first, second, *_, last), blobs = made
    fetch(tmp_path, Store(blobs), http, first)
    server = Store(blobs)
    assert fetch(tmp_path, server, http, second) == blobs[second.base.hex()]
    assert server.asked == [second.steps[-1].digest.hex()]
    server = Store(blobs)
    assert fetch(tmp_path, server, http, last) == blobs[last.base.hex()]
    assert server.asked == [step.digest.hex() for step in last.steps[2:]]
    server = Store(blobs)
    assert fetch(tmp_path, server, http, last) == blobs[last.base.hex()]
    assert server.asked == []


def test_a_damaged_state_is_not_built_upon(tmp_path: Path, http: Pool, made: Made) -> None:
    (first, second, *_), blobs = made
    fetch(tmp_path, Store(blobs), http, first)
    (tmp_path / first.base.hex()).write_bytes(b"x" * first.base_bytes)
    server = Store(blobs)
    assert fetch(tmp_path, server, http, second) == blobs[second.base.hex()]
    assert server.asked == [step.digest.hex() for step in second.steps], "from nothing, as if it were new"


@pytest.mark.parametrize("spoil", ["missing", "another"])
def test_a_step_that_goes_wrong_costs_only_bytes(tmp_path: Path, http: Pool, made: Made, spoil: str) -> None:
    """BF-028: the base's digest decides whether the result is right."""
    (first, second, third, *_), blobs = made
    fetch(tmp_path, Store(blobs), http, first)
    if spoil == "missing":
        gone = second.steps[-1].digest.hex()
        server, offer = Store({name: data for name, data in blobs.items() if name != gone}), second
    else:
        server, offer = (
            Store(blobs),
            replace(second, steps=(*second.steps[:-1], replace(third.steps[-1], before=first.base))),
        )
    assert fetch(tmp_path, server, http, offer) == blobs[second.base.hex()]
    assert server.asked[-1] == second.base.hex()


def test_an_offer_without_steps_is_fetched_whole(tmp_path: Path, http: Pool, made: Made) -> None:
    """BF-022."""
    (first, *_), blobs = made
    server = Store(blobs)
    assert fetch(tmp_path, server, http, replace(first, steps=())) == blobs[first.base.hex()]
    assert server.asked == [first.base.hex()]


def test_steps_from_an_unknown_state_are_skipped(tmp_path: Path, http: Pool, made: Made) -> None:
    (_, second, *_), blobs = made
    server = Store(blobs)
    fetch(tmp_path, server, http, replace(second, steps=second.steps[1:]))
    assert server.asked == [second.base.hex()]


def test_files_of_earlier_rounds_are_removed(tmp_path: Path, http: Pool, made: Made) -> None:
    (first, second, *_), blobs = made
    fetch(tmp_path, Store(blobs), http, first)
    (tmp_path / ("0" * 64 + ".part")).write_bytes(b"half of something")
    fetch(tmp_path, Store(blobs), http, second)
    assert [path.name for path in tmp_path.iterdir()] == [second.base.hex()]


def tuning(offer: Offer) -> Offer:
    return replace(offer, method="oqfl+stored+tune")


def test_fine_tuning_keeps_the_steps_until_they_are_many_and_fetches_each_once(tmp_path: Path, http: Pool) -> None:
    rounds, blobs = offers(11)
    server = Store(blobs)
    written = set()
    for offer in rounds:
        for _ in ("first", "after a restart"):
            assert fetch(tmp_path, server, http, tuning(offer)) == blobs[offer.base.hex()]
        written.update(path.name for path in tmp_path.iterdir())
    assert [name for name in server.asked if name in blobs] == [step.digest.hex() for step in rounds[-1].steps]
    assert [offer.round for offer in rounds if offer.base.hex() in written] == [8]
    assert len(list(tmp_path.iterdir())) == 3


def test_fine_tuning_replaces_a_damaged_step_and_rejects_a_wrong_one(tmp_path: Path, http: Pool, made: Made) -> None:
    (first, second, third, *_), blobs = made
    fetch(tmp_path, Store(blobs), http, tuning(second))
    (tmp_path / first.steps[0].digest.hex()).write_bytes(b"worn")
    assert fetch(tmp_path, Store(blobs), http, tuning(second)) == blobs[second.base.hex()]
    wrong = replace(tuning(third), steps=second.steps)
    assert fetch(tmp_path, Store(blobs), http, wrong) == blobs[third.base.hex()]

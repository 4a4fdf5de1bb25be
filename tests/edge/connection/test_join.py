"""Joining, against a real HTTP server that gives every response that an aggregator might."""

import json
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
import urllib3
from support.commands.edge_support import reply, serving

from bitfleet.edge.agent.provisioning import Provisioner
from bitfleet.edge.commands.starting import settings_of
from bitfleet.edge.connection.join import JoinError, NameTaken, OtherFleet, Pending, TokenRefused, Unavailable, join
from bitfleet.edge.connection.membership import Membership, MembershipError, device_key, leave_fleet, load_membership
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal, Lifecycle
from bitfleet.protocol.wire.membership import join_bytes
from bitfleet.protocol.wire.signing import SigningKey

SERVER = SigningKey.generate().public.raw.hex()
ANSWER = {"fleet": "test", "server_key": SERVER, "broker": "mqtt://10.0.0.2:1883"}
PROBLEM = {"title": "no", "detail": "the reason"}


class JoinServer:
    """Answers join requests with the given (status, body) pairs in turn, and then repeats the last one."""

    def __init__(self, *answers: tuple[int, object]) -> None:
        self.answers, self.asked = list(answers), []

    asked: list[dict[str, str]]

    def __call__(self, request: BaseHTTPRequestHandler) -> None:
        self.asked.append(json.loads(request.rfile.read(int(request.headers["Content-Length"]))))
        status, body = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        reply(request, status, body if isinstance(body, bytes) else json.dumps(body).encode())


def ask(answer: Callable[[BaseHTTPRequestHandler], None]) -> Membership:
    with serving(answer) as url, urllib3.PoolManager() as http:
        return join(http, url, device="pi-1", key=SigningKey(bytes(32)), token="secret")


def test_a_valid_token_gives_fleet_key_and_broker() -> None:
    door = JoinServer((201, ANSWER))
    assert ask(door) == Membership("pi-1", "test", SERVER, "mqtt://10.0.0.2:1883")
    key = SigningKey(bytes(32))
    signature = key.sign(join_bytes("pi-1", "secret")).hex()
    asked = {"device": "pi-1", "public_key": key.public.raw.hex(), "token": "secret", "signature": signature}
    assert door.asked == [asked]


@pytest.mark.parametrize(
    ("status", "body", "kind"),
    [
        (202, {}, Pending),
        (401, PROBLEM, TokenRefused),
        (403, PROBLEM, TokenRefused),
        (409, PROBLEM, NameTaken),
        (422, PROBLEM, JoinError),
        (503, PROBLEM, Unavailable),
        (201, b"not json", Unavailable),
        (201, [], Unavailable),
        (201, {**ANSWER, "server_key": "00"}, Unavailable),
        (201, {**ANSWER, "broker": "10.0.0.2"}, Unavailable),
        (201, {**ANSWER, "fleet": "A fleet"}, Unavailable),
        (201, {**ANSWER, "fleet": 5}, Unavailable),
    ],
)
def test_every_other_answer_has_its_error(status: int, body: object, kind: type[JoinError]) -> None:
    with pytest.raises(JoinError) as caught:
        ask(JoinServer((status, body)))
    assert type(caught.value) is kind
    assert "secret" not in str(caught.value)
    if body == PROBLEM:
        assert "the reason" in str(caught.value)


def test_an_unreachable_aggregator_is_reported() -> None:
    with urllib3.PoolManager() as http, pytest.raises(Unavailable, match=r"http://127\.0\.0\.1:9: not reachable"):
        join(http, "http://127.0.0.1:9", device="pi-1", key=SigningKey(bytes(32)), token="t")


def provision(
    folder: Path, url: str, *, token: str = "", stop_after: int = 99, patience_s: float | None = None
) -> tuple[Membership | None, list[Lifecycle]]:
    """Provision without waiting, and also return the states passed."""
    if token:
        (folder / "token").write_text(token)
    states: list[Lifecycle] = []
    waits = iter([False] * stop_after + [True])
    journal, _ = Journal.open(folder / "journal", on_state=states.append)
    config = Config(state_dir=folder, device="pi-1", aggregator=url)
    with urllib3.PoolManager() as http:
        key = device_key(folder)
        made = Provisioner(config, journal, key, http, lambda _: next(waits), patience_s=patience_s).membership()
        return made, states


def test_a_device_waits_for_aggregator_and_approval_and_then_erases_its_token(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret\n")
    door = JoinServer((503, PROBLEM), (202, {}), (202, {}), (201, ANSWER))
    with serving(door) as url:
        membership, states = provision(tmp_path, url)
    assert membership == load_membership(tmp_path)
    waiting = [Lifecycle.PENDING, Lifecycle.JOINING]
    assert states == [Lifecycle.JOINING, *waiting, *waiting, Lifecycle.IDLE]
    assert not (tmp_path / "token").exists()
    assert {asked["token"] for asked in door.asked} == {"secret"}
    assert len({asked["public_key"] for asked in door.asked}) == 1


def test_a_member_does_not_ask_again_even_with_a_fresh_journal(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret")
    with serving(JoinServer((201, ANSWER))) as url:
        membership, _ = provision(tmp_path, url)
    (tmp_path / "journal").write_bytes(b"damaged")
    again, states = provision(tmp_path, "http://127.0.0.1:9")
    assert again == membership
    assert states == [Lifecycle.JOINING, Lifecycle.IDLE]


def test_a_rejected_token_ends_it_and_keeps_the_token(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret")
    with serving(JoinServer((403, PROBLEM))) as url, pytest.raises(TokenRefused):
        provision(tmp_path, url)
    assert (tmp_path / "token").exists()
    assert Journal.open(tmp_path / "journal")[0].record.lifecycle is Lifecycle.UNPROVISIONED


def test_the_program_can_end_while_it_waits(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret")
    membership, _ = provision(tmp_path, "http://127.0.0.1:9", stop_after=3)
    assert membership is None


def test_without_token_or_aggregator_it_says_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(TokenRefused, match="--token"):
        provision(tmp_path, "http://127.0.0.1:9")
    with pytest.raises(ConfigError, match="--aggregator"):
        provision(tmp_path, "")


def test_a_key_is_created_once_and_is_private(tmp_path: Path) -> None:
    key = device_key(tmp_path)
    assert device_key(tmp_path).raw == key.raw
    assert (tmp_path / "device.key").stat().st_mode & 0o777 == 0o600


def test_a_damaged_key_is_left_alone_and_reported(tmp_path: Path) -> None:
    (tmp_path / "device.key").write_bytes(b"short")
    with pytest.raises(MembershipError, match="5 bytes, expected 32"):
        device_key(tmp_path)
    assert (tmp_path / "device.key").read_bytes() == b"short"


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b'{"device": "pi-1"}'])
def test_a_damaged_membership_says_how_to_join_again(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "membership.json").write_bytes(content)
    with pytest.raises(MembershipError, match="join again"):
        load_membership(tmp_path)


OTHER = {"fleet": "other", "server_key": SigningKey(bytes(32)).public.raw.hex(), "broker": "mqtt://10.0.0.3:1883"}


@pytest.fixture
def member(tmp_path: Path) -> Membership:
    """A member of fleet `test`, with an update for it that was not sent yet."""
    with serving(JoinServer((201, ANSWER))) as url:
        membership, _ = provision(tmp_path, url, token="first")
    (tmp_path / "outbox").mkdir()
    (tmp_path / "outbox" / "task").write_text("update")
    (tmp_path / "measured.json").write_text("{}")
    journal, _ = Journal.open(tmp_path / "journal")
    journal.change(server_boot=7, done="task-0", architecture="a")
    assert membership is not None
    return membership


def files(folder: Path) -> dict[str, bytes]:
    """Return all files in a state folder except the journal, which counts starts."""
    found = (path for path in folder.rglob("*") if path.is_file() and path.name != "journal")
    return {str(path.relative_to(folder)): path.read_bytes() for path in found}


def test_a_member_joins_another_fleet_with_a_new_token_and_keeps_nothing_from_the_old_one(
    tmp_path: Path, member: Membership
) -> None:
    key = device_key(tmp_path)
    with serving(JoinServer((201, OTHER))) as url:
        moved, states = provision(tmp_path, url, token="second")
    assert (
        moved == load_membership(tmp_path) == Membership(member.device, "other", OTHER["server_key"], OTHER["broker"])
    )
    assert set(files(tmp_path)) == {"device.key", "membership.json", "measured.json"}
    assert device_key(tmp_path).raw == key.raw
    record = Journal.open(tmp_path / "journal")[0].record
    assert (record.server_boot, record.done, record.architecture) == (0, "", "")
    assert states[-1] is Lifecycle.IDLE


@pytest.mark.parametrize("status", [403, 409, 422])
@pytest.mark.parametrize("patience_s", [None, 60.0], ids=["run", "join"])
def test_a_member_whose_new_token_is_rejected_keeps_its_membership(
    tmp_path: Path, member: Membership, status: int, patience_s: float | None
) -> None:
    before = files(tmp_path)
    with serving(JoinServer((status, PROBLEM))) as url, pytest.raises(JoinError, match="stays a member of fleet test"):
        provision(tmp_path, url, token="second", patience_s=patience_s)
    assert files(tmp_path) == before
    assert provision(tmp_path, "http://127.0.0.1:9")[0] == member, "the next start goes on"


def test_a_token_passed_at_every_start_is_sent_only_once(tmp_path: Path) -> None:
    door = JoinServer((201, ANSWER))
    with serving(door) as url:
        for _ in range(3):
            provision(tmp_path, url, token="the same")
            assert not (tmp_path / "token").exists()
        assert len(door.asked) == 1
        provision(tmp_path, url, token="another")
    assert [asked["token"] for asked in door.asked] == ["the same", "another"]


def test_a_service_continues_as_a_member_while_the_aggregator_of_a_new_token_is_away(
    tmp_path: Path, member: Membership
) -> None:
    assert provision(tmp_path, "http://127.0.0.1:9", token="second")[0] == member
    with serving(JoinServer((201, OTHER))) as url:
        moved, _ = provision(tmp_path, url)
    assert moved is not None
    assert moved.fleet == "other", "the token was kept for the next start"


def test_a_member_remembers_its_aggregator_until_it_is_given_another(tmp_path: Path) -> None:
    with serving(JoinServer((201, ANSWER))) as url:
        provision(tmp_path, url, token="secret")
    assert settings_of(None, tmp_path).aggregator == url
    assert settings_of(None, tmp_path, aggregator="http://10.0.0.2:8700").aggregator == "http://10.0.0.2:8700"


def test_joining_ends_after_a_while_if_nobody_answers(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="not reachable"):
        provision(tmp_path, "http://127.0.0.1:9", token="first", patience_s=0.0)


def test_a_member_without_a_token_learns_whether_the_aggregator_knows_it(tmp_path: Path, member: Membership) -> None:
    with serving(JoinServer((201, ANSWER))) as url:
        assert provision(tmp_path, url, patience_s=1.0)[0] == member
    for answer in ((403, PROBLEM), (409, PROBLEM), (201, OTHER)):
        with (
            serving(JoinServer(answer)) as url,
            pytest.raises(OtherFleet, match=f"member of fleet test, but .*{url}.*--token"),
        ):
            provision(tmp_path, url, patience_s=1.0)
    with pytest.raises(Unavailable, match="stays a member of fleet test"):
        provision(tmp_path, "http://127.0.0.1:9", patience_s=1.0)
    assert load_membership(tmp_path) == member


def test_a_revoked_device_needs_a_new_token_and_keeps_what_it_had(tmp_path: Path, member: Membership) -> None:
    journal, _ = Journal.open(tmp_path / "journal")
    journal.move(Lifecycle.REVOKED)
    with pytest.raises(JoinError, match=r"revoked by its aggregator; to join again, .* --token TOKEN"):
        provision(tmp_path, "http://127.0.0.1:9")
    with serving(JoinServer((403, PROBLEM))) as url, pytest.raises(TokenRefused):
        provision(tmp_path, url, token="bad")
    assert Journal.open(tmp_path / "journal")[0].record.lifecycle is Lifecycle.REVOKED
    with serving(JoinServer((201, ANSWER))) as url:
        assert provision(tmp_path, url, token="first")[0] == member, "even the same token may have been renewed"
    assert (tmp_path / "outbox" / "task").exists()


def test_an_interrupted_change_of_fleet_is_finished_by_the_next_start(
    tmp_path: Path, member: Membership, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched, serving(JoinServer((201, OTHER))) as url:
        patched.setattr(Journal, "start_over", full)
        with pytest.raises(OSError, match="No space"):
            provision(tmp_path, url, token="second")
    assert load_membership(tmp_path) == member
    moved, _ = provision(tmp_path, "http://127.0.0.1:9")
    assert moved is not None
    assert moved.fleet == "other"
    assert "outbox/task" not in files(tmp_path)


@pytest.mark.parametrize("new_key", [False, True])
def test_leaving_removes_what_came_from_the_fleet_and_nothing_else(
    tmp_path: Path, member: Membership, new_key: bool
) -> None:
    journal, _ = Journal.open(tmp_path / "journal")
    assert leave_fleet(tmp_path, journal, tmp_path / "token", new_key=new_key) == member
    assert set(files(tmp_path)) == {"measured.json"} | (set() if new_key else {"device.key"})
    assert journal.record.lifecycle is Lifecycle.UNPROVISIONED
    assert leave_fleet(tmp_path, journal, tmp_path / "token") is None
    with pytest.raises(TokenRefused, match="has not joined a fleet"):
        provision(tmp_path, "http://127.0.0.1:9")

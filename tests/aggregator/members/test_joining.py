"""Joining: who may join, with which token, and into which group."""

from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256

import pytest
from support.fleets.fleet import TOPICS, Fleet, ScriptedDevice

from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.tables import Applicant, Audit, Device, Token
from bitfleet.protocol.wire.membership import join_bytes
from bitfleet.protocol.wire.messages import Telemetry
from bitfleet.protocol.wire.signing import SigningKey

SIGNING = SigningKey(bytes(range(32)))
KEY = SIGNING.public.raw
OTHER = SigningKey(bytes(32))


def join(fleet: Fleet, device: str, key: SigningKey, token: str) -> joining.JoinResult:
    """Send a join request like the current agent's."""
    signature = key.sign(join_bytes(device, token))
    return joining.join(fleet.shared, device=device, public_key=key.public.raw, token=token, signature=signature)


def test_a_device_joins_with_a_token(fleet: Fleet) -> None:
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    assert join(fleet, "a", SIGNING, token) == joining.JoinResult()
    assert fleet.device("a").public_key == KEY


def test_the_secret_of_a_token_is_not_kept(fleet: Fleet) -> None:
    token = joining.create_token(fleet.shared, uses=3, ttl_s=60.0, note="kitchen")
    (row,) = fleet.rows(Token)
    assert (row.digest, row.uses_left, row.note) == (sha256(token.encode()).digest(), 3, "kitchen")
    assert token.encode() not in (fleet.folder / DATABASE).read_bytes()


def test_a_token_is_valid_for_the_stated_number_of_devices(fleet: Fleet) -> None:
    token = joining.create_token(fleet.shared, uses=2, ttl_s=60.0)
    for name in ("a", "b"):
        join(fleet, name, SIGNING, token)
    with pytest.raises(CommandRefused, match="spent") as refusal:
        join(fleet, "c", SIGNING, token)
    assert refusal.value.fault is Fault.FORBIDDEN


def test_an_expired_token_admits_nobody(fleet: Fleet) -> None:
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    fleet.clock.pass_(61.0)
    with pytest.raises(CommandRefused, match="expired"):
        join(fleet, "a", SIGNING, token)
    assert fleet.rows(Device) == []


@pytest.mark.parametrize("token", ["", "x", "ä" * 100])
def test_an_unknown_token_admits_nobody(fleet: Fleet, token: str) -> None:
    with pytest.raises(CommandRefused, match="unknown"):
        join(fleet, "a", SIGNING, token)


@pytest.mark.parametrize(
    ("device", "key", "message"),
    [
        ("A", KEY, "'A'"),
        ("", KEY, "a-z"),
        ("a/b", KEY, "a-z"),
        ("aggregator", KEY, "aggregator"),
        ("a", KEY[:31], "31 bytes"),
    ],
)
def test_a_bad_name_or_key_is_rejected_before_the_token_is_spent(
    fleet: Fleet, device: str, key: bytes, message: str
) -> None:
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    with pytest.raises(CommandRefused, match=message) as refusal:
        joining.join(fleet.shared, device=device, public_key=key, token=token)
    assert refusal.value.fault is Fault.INVALID
    assert fleet.rows(Token)[0].uses_left == 1


def test_a_name_cannot_be_taken_by_another_key(fleet: Fleet) -> None:
    token = joining.create_token(fleet.shared, uses=2, ttl_s=60.0)
    join(fleet, "a", SIGNING, token)
    with pytest.raises(CommandRefused, match="taken") as refusal:
        join(fleet, "a", OTHER, token)
    assert refusal.value.fault is Fault.CONFLICT
    assert fleet.device("a").public_key == KEY
    assert fleet.rows(Token)[0].uses_left == 1


def test_a_device_whose_answer_was_lost_may_ask_again_with_the_spent_token(fleet: Fleet) -> None:
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    first = join(fleet, "a", SIGNING, token)
    assert join(fleet, "a", SIGNING, token) == first


def test_a_device_that_lost_its_journal_starts_over_with_a_new_token(fleet: Fleet) -> None:
    (a,) = fleet.connected("a")
    a.session, a.stamp = 0, replace(a.stamp, boot=0)
    a.send(TOPICS.device("a", "tele"), Telemetry("idle", "", 0.0, 0, 0, 0, 0.0))
    a.connect()
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    join(fleet, "a", a.key, token)
    a.session = 0
    a.connect()
    assert fleet.device("a").session == 1


@pytest.mark.parametrize("approve", ["auto", "manual"])
@pytest.mark.parametrize("reflashed", [False, True])
def test_a_revoked_device_rejoins_with_a_newer_token(fleet: Fleet, approve: str, reflashed: bool) -> None:
    """It keeps its name but may have a new key, as when a board is replaced or its card is rewritten."""
    old = joining.create_token(fleet.shared, uses=9, ttl_s=600.0)
    (a,) = fleet.connected("a")
    device_changes.set_budget(fleet.shared, "a", 40.0)
    fleet.clock.pass_(1.0)
    fleet_commands.revoke(fleet.shared, "a")
    key = SIGNING if reflashed else a.key
    for token in ("", old):
        with pytest.raises(CommandRefused, match="unknown, spent" if reflashed else "revoked") as refusal:
            join(fleet, "a", key, token)
        assert refusal.value.fault is Fault.FORBIDDEN
    fleet.clock.pass_(1.0)
    fleet.shared.approve = approve
    new = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    if join(fleet, "a", key, new).waits:
        assert fleet.device("a").revoked, "until somebody approves it"
        joining.approve(fleet.shared, "a")
    assert not join(fleet, "a", key, "").waits
    device = fleet.device("a")
    assert (device.revoked, device.public_key, device.birth, device.budget_j_per_day) == (
        False,
        key.public.raw,
        {},
        40.0,
    )
    if not reflashed:
        a.connect()
        assert fleet.device("a").status == "online"


@pytest.mark.parametrize(("uses", "ttl_s"), [(0, 1.0), (-1, 1.0), (1, 0.0), (1, float("nan")), (1, float("inf"))])
def test_an_unusable_token_is_not_created(fleet: Fleet, uses: int, ttl_s: float) -> None:
    with pytest.raises(CommandRefused, match="token"):
        joining.create_token(fleet.shared, uses, ttl_s)
    assert fleet.rows(Token) == []


def test_a_device_comes_into_the_group_of_its_token_and_can_be_moved(fleet: Fleet) -> None:
    token = joining.create_token(fleet.shared, uses=2, ttl_s=60.0, group="kitchen")
    for name in ("a", "b"):
        join(fleet, name, SIGNING, token)
    fleet_commands.set_group(fleet.shared, "b", "garden")
    assert {row.id: row.group for row in fleet.rows(Device)} == {"a": "kitchen", "b": "garden"}
    fleet_commands.set_group(fleet.shared, "b", "")
    assert fleet.device("b").group == ""


def test_a_token_without_a_group_leaves_a_returning_device_where_it_is(fleet: Fleet) -> None:
    for group in ("kitchen", "", "garden"):
        token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0, group=group)
        join(fleet, "a", SIGNING, token)
        assert fleet.device("a").group == (group or "kitchen")


@pytest.mark.parametrize("group", ["a\nb", "\x1b[2J", "x" * 65, "*"])
def test_a_groups_name_can_be_shown(fleet: Fleet, group: str) -> None:
    with pytest.raises(CommandRefused, match="group") as refusal:
        joining.create_token(fleet.shared, uses=1, ttl_s=60.0, group=group)
    assert refusal.value.fault is Fault.INVALID
    assert fleet.rows(Token) == []
    with pytest.raises(CommandRefused, match="group"):
        fleet_commands.set_group(fleet.shared, "a", group)


def test_groups_have_names_of_any_script(fleet: Fleet) -> None:
    join(fleet, "a", SIGNING, joining.create_token(fleet.shared, uses=1, ttl_s=60.0, group="Ku\u0308che"))
    assert fleet.device("a").group == "Küche", "composed, as most keyboards write it"


def test_a_name_belongs_to_one_member(fleet: Fleet) -> None:
    fleet.join("a", "b")
    fleet_commands.rename(fleet.shared, "a", "厨房")
    for taken in ("厨房", "a"):
        with pytest.raises(CommandRefused, match="device a is already called"):
            fleet_commands.rename(fleet.shared, "b", taken)
    fleet_commands.revoke(fleet.shared, "a")
    fleet_commands.rename(fleet.shared, "b", "厨房")
    assert [fleet.device(name).display_name for name in "ab"] == ["", "厨房"]


def test_only_members_can_be_put_in_a_group(fleet: Fleet) -> None:
    with pytest.raises(CommandRefused, match="'ghost'") as refusal:
        fleet_commands.set_group(fleet.shared, "ghost", "kitchen")
    assert refusal.value.fault is Fault.NOT_FOUND


def test_a_revoked_token_admits_nobody_and_removes_nobody(fleet: Fleet) -> None:
    token = joining.create_token(fleet.shared, uses=2, ttl_s=60.0)
    join(fleet, "a", SIGNING, token)
    (row,) = fleet.rows(Token)
    joining.revoke_token(fleet.shared, joining.token_name(row))
    with pytest.raises(CommandRefused, match="unknown"):
        join(fleet, "b", SIGNING, token)
    assert [device.id for device in fleet.rows(Device)] == ["a"]
    with pytest.raises(CommandRefused, match="not known"):
        joining.revoke_token(fleet.shared, joining.token_name(row))


def test_an_operator_approves_a_device_with_a_valid_token(fleet: Fleet) -> None:
    fleet.shared.approve = "manual"
    token = joining.create_token(fleet.shared, uses=2, ttl_s=60.0, group="kitchen")
    for shown in (token, token, ""):
        assert join(fleet, "a", SIGNING, shown).waits, "it asks again, and waits"
    assert fleet.rows(Device) == []
    with pytest.raises(CommandRefused, match="taken by another key"):
        join(fleet, "a", OTHER, token)
    with pytest.raises(CommandRefused, match="token is unknown"):
        join(fleet, "b", SIGNING, "")
    joining.approve(fleet.shared, "a")
    assert not join(fleet, "a", SIGNING, "").waits
    assert fleet.device("a").group == "kitchen"
    assert fleet.rows(Applicant) == []
    assert [row.action for row in fleet.rows(Audit)] == ["apply"]


def test_a_rejected_device_is_notified_and_may_return_with_another_token(fleet: Fleet) -> None:
    fleet.shared.approve = "manual"
    tokens = [joining.create_token(fleet.shared, uses=1, ttl_s=60.0) for _ in range(3)]
    join(fleet, "a", SIGNING, tokens[0])
    joining.reject(fleet.shared, "a")
    with pytest.raises(CommandRefused, match="rejected") as refusal:
        join(fleet, "a", SIGNING, tokens[0])
    assert refusal.value.fault is Fault.FORBIDDEN
    assert join(fleet, "a", SIGNING, tokens[1]).waits
    joining.reject(fleet.shared, "a")
    assert join(fleet, "a", OTHER, tokens[2]).waits, "the name is free again"


@pytest.mark.parametrize("command", [joining.approve, joining.reject])
def test_only_pending_devices_can_be_approved_or_rejected(
    fleet: Fleet, command: Callable[[JobContext, str], None]
) -> None:
    with pytest.raises(CommandRefused, match="is not waiting") as refusal:
        command(fleet.context, "ghost")
    assert refusal.value.fault is Fault.NOT_FOUND


def proven(fleet: Fleet, device: str, key: SigningKey, token: str) -> None:
    join(fleet, device, key, token)


def unproven(fleet: Fleet, device: str, key: SigningKey, token: str) -> None:
    joining.join(fleet.shared, device=device, public_key=key.public.raw, token=token)


@pytest.mark.parametrize("approve", ["auto", "manual"])
def test_without_proof_of_a_devices_key_nothing_is_revealed_or_changed(fleet: Fleet, approve: str) -> None:
    """BF-104: every viewer sees a member's name and its public key."""
    fleet.join("a")
    before = fleet.device("a")
    fleet.shared.approve = approve
    join(fleet, "applicant", SIGNING, joining.create_token(fleet.shared, uses=1, ttl_s=60.0))
    cellar = joining.create_token(fleet.shared, uses=9, ttl_s=60.0, group="cellar")
    answers = set()
    for device, key, ask in [
        ("a", fleet.devices["a"].key, unproven),
        ("a", OTHER, unproven),
        ("a", OTHER, proven),
        ("applicant", SIGNING, unproven),
        ("applicant", OTHER, proven),
        ("free", OTHER, unproven),
    ]:
        with pytest.raises(CommandRefused) as refusal:
            ask(fleet, device, key, "no token")
        answers.add((refusal.value.fault, str(refusal.value)))
        if (ask, device) in {(unproven, "a"), (unproven, "applicant")}:
            with pytest.raises(CommandRefused) as refusal:
                ask(fleet, device, key, cellar)
            answers.add((refusal.value.fault, str(refusal.value)))
    assert answers == {(Fault.FORBIDDEN, joining.REFUSED)}
    after = fleet.device("a")
    assert (after.group, after.session, after.stamps) == (before.group, before.session, before.stamps)


def test_a_proof_is_invalid_with_another_token(fleet: Fleet) -> None:
    """BF-104: an aggregator cannot replay a device's proof with another token at a second aggregator."""
    tokens = [joining.create_token(fleet.shared, uses=1, ttl_s=60.0, group=group) for group in ("kitchen", "cellar")]
    join(fleet, "a", SIGNING, tokens[0])
    signature = SIGNING.sign(join_bytes("a", tokens[0]))
    with pytest.raises(CommandRefused, match="not signed"):
        joining.join(fleet.shared, device="a", public_key=KEY, token=tokens[1], signature=signature)
    assert fleet.device("a").group == "kitchen"


@pytest.mark.parametrize("approve", ["auto", "manual"])
def test_a_token_is_spent_once_by_a_device_however_often_it_asks(fleet: Fleet, approve: str) -> None:
    fleet.shared.approve = approve
    token = joining.create_token(fleet.shared, uses=2, ttl_s=60.0, group="kitchen")
    for _ in range(5):
        join(fleet, "a", SIGNING, token)
    assert fleet.rows(Token)[0].uses_left == 1
    if approve == "manual":
        joining.approve(fleet.shared, "a")
    fleet_commands.set_group(fleet.shared, "a", "garden")
    join(fleet, "a", SIGNING, token)
    assert fleet.device("a").group == "garden", "where an operator has put it since"


def test_an_agent_that_cannot_prove_its_key_joins_with_the_token_alone_until_it_has_connected(fleet: Fleet) -> None:
    """Agents of the first release do this in a fleet without certificates."""
    fleet.shared.approve = "manual"
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    device = ScriptedDevice("old", fleet)
    for _ in range(2):
        unproven(fleet, "old", device.key, token)
    joining.approve(fleet.shared, "old")
    unproven(fleet, "old", device.key, token)
    device.connect()
    with pytest.raises(CommandRefused, match="unknown, spent"):
        unproven(fleet, "old", device.key, token)


def test_a_pending_device_joins_with_another_token_once_approval_is_off(fleet: Fleet) -> None:
    tokens = [joining.create_token(fleet.shared, uses=1, ttl_s=60.0) for _ in range(2)]
    fleet.shared.approve = "manual"
    assert join(fleet, "a", SIGNING, tokens[0]).waits
    fleet.shared.approve = "auto"
    assert not join(fleet, "a", SIGNING, tokens[1]).waits
    assert fleet.rows(Applicant) == []

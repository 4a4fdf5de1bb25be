"""What the server guarantees for every action, whatever a browser sends."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import troubles
from made_up_fleet import made_up_fleet
from support.fleets.api_contexts import TOKEN, api_context_of
from support.fleets.fleet import Fleet, Opener, collecting
from support.fleets.web_page import PageUser, Refused, administrator, page_app
from support.inputs.bundles import small_bundle

from bitfleet.aggregator import roles
from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.dashboard.app import ACTIONS, PAGES
from bitfleet.aggregator.dashboard.device_actions import parse_budget
from bitfleet.aggregator.dashboard.dialogs import MOST_OPEN
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.roles import Actor
from bitfleet.aggregator.storage.tables import Applicant, Audit, User
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY

TARGETS = {"approve": "pi-2", "reject": "pi-2", "restore": "0", "roll_back": "0", "release": "wet", "forget": "gone"}
"""The others get pi-1, which those for the whole job ignore."""
TYPED = {"name": "ada", "budget": "5", "training_budget": "5", "reason": "it lies", "names": "cat\ndog"}
ROUTES = {"add_card": "create_token", "free_rung": "set_rung", "follow_latest": "pin"}
ELSEWHERE = {"add_card", "plan_export", "undo_fall", "accept_fall", "pin_job"}
"""These need a package, a ladder, a version or a fall in accuracy. Their rights are tested here too."""


@pytest.mark.scenario
@pytest.mark.usefixtures("small_usual")
@pytest.mark.parametrize("name", [action.__name__ for action in ACTIONS])
def test_every_action_needs_the_role_of_its_route_and_is_logged(open_fleet: Opener, name: str) -> None:
    fleet, _ = collecting(open_fleet, "pi-1", "wet", "gone")
    fleet_commands.shut_out(fleet.shared, "wet", "rain")
    fleet_commands.revoke(fleet.shared, "gone")
    with fleet.context.store.transaction() as session:
        session.add(Applicant(device="pi-2", public_key=bytes(32), asked_at=1.0))
    app = page_app(api_context_of(fleet))
    needed = roles.LEAST[ROUTES.get(name, name)]
    for role in roles.GIVEN:
        user = PageUser(app, users.add_user(fleet.shared, f"a-{role}", role))
        if Actor("", role).may(needed):
            break
        with pytest.raises(Refused, match=f"a-{role} is {role}: this requires the {needed} role"):
            user.open(name, TARGETS.get(name, "pi-1"))
        assert "this requires" in fleet.rows(Audit)[-1].outcome
    if name not in ELSEWHERE:
        form = user.open(name, TARGETS.get(name, "pi-1"))
        with suppress(Refused):  # no such token, user or rollout exists
            form.submit((small_bundle(), b"ab" * 64) if name == "add_agent" else (), **TYPED)
        entry = fleet.rows(Audit)[-1]
        assert (entry.who, entry.role, entry.action != "sign_in") == (f"a-{needed}", needed, True)


def test_a_form_runs_once_and_repeats_its_answer(fleet: Fleet) -> None:
    form = administrator(fleet).open("add_user")
    with ThreadPoolExecutor(4) as pool:
        answers = set(pool.map(lambda name: form.submit(name=name).text, ("ada", "ada", "bob", "eve")))
    (user,) = fleet.rows(User)
    (answer,) = answers
    assert f"The token of {user.name}" in answer


def test_a_rejected_form_can_be_corrected(fleet: Fleet) -> None:
    form = administrator(fleet).open("add_user")
    for values, words in (({"name": "Ada"}, "expected 1 to 64"), ({"role": "king"}, "choose one of the options")):
        with pytest.raises(Refused, match=words):
            form.submit(**values)
    assert "The token of ada" in form.submit(name="ada").text


def test_a_secret_is_only_for_its_user_and_gone_when_its_dialog_closes(fleet: Fleet) -> None:
    owner = administrator(fleet)
    form = owner.open("add_user")
    sheet = form.submit(name="ada")
    url = form.html.attributes("hx-post")[0]
    other = PageUser(owner.app, users.add_user(fleet.shared, "eve", "admin"))
    assert other.http.get(url).status_code == 204
    with pytest.raises(Refused, match="has expired"):
        other.post(url)
    assert owner.read(url).text == sheet.text
    owner.post(*sheet.attributes("data-close"))
    with pytest.raises(Refused, match="has expired"):
        form.submit(name="bob")
    assert [user.name for user in fleet.rows(User)] == ["ada", "eve"]


@pytest.mark.scenario
def test_only_a_users_own_dialogs_displace_the_oldest(fleet: Fleet) -> None:
    owner = administrator(fleet)
    other = PageUser(owner.app, users.add_user(fleet.shared, "eve", "operator"))
    kept = owner.open("pause")
    oldest, *_ = (other.open("pause") for _ in range(MOST_OPEN + 1))
    with pytest.raises(Refused, match="has expired"):
        oldest.submit()
    assert "Rounds are paused" in kept.submit().text


def test_a_form_for_several_devices_tells_that_one_was_removed(fleet: Fleet) -> None:
    fleet.join("a", "b")
    user = administrator(fleet)
    form = user.open("set_budget", "a", "b")
    fleet_commands.revoke(fleet.shared, "b")
    form.html = form.submit(budget="40")
    assert "b was removed from the fleet" in form.html.text
    assert fleet.device("a").budget == ""
    form.submit()
    assert (fleet.device("a").budget, fleet.device("b").budget) == ("40 J a day", "")


@pytest.mark.parametrize("action", ["revoke", "shut_out", "set_budget", "rename"])
def test_a_form_is_not_for_another_board_that_took_the_name(fleet: Fleet, action: str) -> None:
    fleet.join("a")
    form = administrator(fleet).open(action, "a")
    fleet_commands.revoke(fleet.shared, "a")
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    joining.join(fleet.shared, device="a", public_key=b"\x11" * 32, token=token)
    assert f"the key {'11' * 8}… has joined as a" in form.submit(**TYPED).text
    new = fleet.device("a")
    assert (new.revoked, new.quarantined, new.budget, new.display_name) == (False, "", "", "")


def test_an_abort_is_not_for_a_round_that_began_later(open_fleet: Opener) -> None:
    fleet, _ = collecting(open_fleet, "a", rounds=3)
    form = administrator(fleet).open("abort")
    fleet_commands.abort_round(fleet.context)
    with pytest.raises(Refused, match="nothing to abort"):
        form.submit()
    fleet_commands.resume(fleet.context)
    fleet.run()
    assert "round 2 has begun" in form.submit().text
    assert fleet.state() != "aborted"


@pytest.mark.parametrize("budget", [0.0, 0.125, 1234567.0, 98765432.1, "2.5 Wh a day", "88 Wh for 30 days", 1e12])
def test_saving_a_form_unchanged_keeps_the_budget(fleet: Fleet, budget: float | str) -> None:
    fleet.join("a")
    device_changes.set_budget(fleet.shared, "a", budget)
    before = fleet.device("a").override
    administrator(fleet).open("set_budget", "a").submit()
    assert fleet.device("a").override == before


def test_only_a_running_round_is_said_to_finish(open_fleet: Opener) -> None:
    fleet, _ = collecting(open_fleet, "a", rounds=3)
    user = administrator(fleet)
    assert "will finish" in user.open("pause").html.text
    fleet_commands.abort_round(fleet.context)
    form = user.open("pause")
    assert "will finish" not in form.html.text + form.submit().text


@pytest.mark.parametrize(("loopback_only", "advice"), [(True, "with --lan"), (False, "machine's network address")])
def test_a_token_on_loopback_says_how_other_devices_get_in(fleet: Fleet, loopback_only: bool, advice: str) -> None:
    user = PageUser(page_app(api_context_of(fleet, loopback_only=loopback_only)), token="")
    user.http.base_url = "http://127.0.0.1:8700"
    user.http.post("/login", data={"token": TOKEN})
    assert advice in user.open("create_token").submit().text


@pytest.mark.parametrize(
    ("text", "value"),
    [("20,5", 20.5), ("20.5", 20.5), ("0", 0.0), ("", None), ("mains", MAINS_J_PER_DAY), ("2,5 Wh", "2.5 Wh a day")],
)
def test_a_budget_is_read_as_people_write_it(text: str, value: float | str | None) -> None:
    assert parse_budget(text) == value


@pytest.mark.parametrize("text", ["1,000", "1,000 Wh", "much", "1 2", "nan", "-1"])
def test_a_budget_that_is_not_a_single_number_is_rejected(text: str) -> None:
    with pytest.raises(CommandRefused, match=text):
        parse_budget(text)


@pytest.mark.scenario
def test_every_button_opens_its_form_and_no_id_repeats(tmp_path: Path) -> None:
    """A live update keeps the focus only on an element whose id is unique."""
    fleet = made_up_fleet(tmp_path)
    troubles.cause(fleet)
    user = administrator(fleet)
    devices = [f"/devices/{name}" for name in ("pi-hall-2", "pi-hall-6", "cam-gate-1", "pi-kitchen-6", "new", "greedy")]
    for path in [*(page.path for page in PAGES if "{" not in page.path), *devices, "/rounds/14", "/models?version=11"]:
        page = user.read(path)
        assert [name for name, count in Counter(page.attributes("id")).items() if count > 1] == [], path
        for url in page.attributes("hx-post"):
            if path != "/devices" or "target" in url:  # the others are for a selection
                assert "Cancel" in user.post(url).text, url
    fleet.context.store.close()

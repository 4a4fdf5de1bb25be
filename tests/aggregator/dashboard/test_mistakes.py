"""What operators get wrong, or the page once did, in a real browser. The API tells what has really happened."""

import re

import pytest
from bench.page import store_fleet
from playwright.sync_api import expect
from served import PHONE, Window, window_on
from support.fleets.api_contexts import api_context_of, client_of, run_command
from support.fleets.fleet import TOPICS, Fleet, Opener, collecting
from support.fleets.ladder_fleet import Ladder
from support.fleets.shared_starts import built_once
from virtual.agent import name_of

from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.members import joining
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.messages import Status, Telemetry
from bitfleet.protocol.wire.spending import BudgetUse, Spending

pytestmark = pytest.mark.processes
BATTERY = "100 Wh for 7 days"


@pytest.fixture
def house(fleet: Fleet) -> Fleet:
    fleet.connected("attic", "cellar", "porch")
    return fleet


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    """Devices a and b run the fine-tuned W8A8, which takes 100 J a day. W4A4 takes 40 J."""
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90), "W4A4": (70, 86), "W1A4": (50,)}, "ab")
    ladder.rest()
    return ladder


def select(window: Window, *names: str) -> None:
    for name in names:
        window.page.get_by_label(f"Select {name}").check()


def entered(window: Window):
    return window.dialog.locator("[autofocus]")


# --- a form opens with the present value, and names what it removes ---


def test_the_overview_opens_a_batterys_budget_and_keeps_it(house: Fleet, show) -> None:
    small = "0.5 Wh for 70 days"
    device_changes.set_budget(house.shared, "attic", small)
    server, window = show(house)
    window.ask("Change budget")
    expect(entered(window)).to_have_value(small)
    window.confirm()
    expect(window.notice).to_contain_text(small)
    assert server.get("/devices/attic")["budget"] == small

    window.ask("Change budget")
    entered(window).fill("")
    window.sees(f"attic loses its budget of {small}")
    window.press("Cancel")
    assert server.get("/devices/attic")["budget"] == small


def test_a_form_for_several_devices_shows_their_values_and_what_they_lose(house: Fleet, show) -> None:
    for name in ("attic", "cellar"):
        device_changes.set_budget(house.shared, name, BATTERY)
    fleet_commands.set_group(house.shared, "attic", "roof")
    server, window = show(house, "/devices")
    select(window, "attic", "cellar")
    window.ask("Budget")
    expect(entered(window)).to_have_value(BATTERY)
    window.press("Cancel")

    select(window, "porch")
    window.ask("Budget")
    window.sees(f"They differ now: {BATTERY} (attic, cellar), none (porch)")
    window.sees("Nothing changes.")
    entered(window).fill("")
    window.sees(f"attic, cellar lose their budget of {BATTERY}")
    window.press("Cancel")
    window.ask("Group")
    entered(window).fill("")
    window.sees("attic loses its group roof")
    window.confirm()
    expect(window.notice).to_contain_text("attic loses its group roof")
    assert next((each["group"], each["budget"]) for each in server.get("/devices")) == ("", BATTERY)


def test_a_large_budget_is_saved_as_it_was(house: Fleet, show) -> None:
    device_changes.set_budget(house.shared, "attic", 1234567.0)
    device_changes.set_training_budget(house.shared, "attic", 7654321.5)
    server, window = show(house, "/devices/attic")
    for button, value in {"Change budget": "1234567 J a day", "Change training budget": "7654321.5 J a day"}.items():
        window.ask(button)
        expect(entered(window)).to_have_value(value)
        window.confirm()
        expect(window.dialog).to_be_hidden()
    device = server.get("/devices/attic")
    assert (device["budget_j_per_day"], device["training_budget_j_per_day"]) == (1234567, 7654321.5)


# --- the fleet changes under an open form ---


def test_a_device_that_is_removed_under_its_form_gets_no_budget_or_rung(ladder: Ladder, show) -> None:
    server, window = show(ladder.fleet)
    for name, button, typed in (("a", "Change budget", "50"), ("b", "Fix a rung", "W4A4")):
        window.open(f"/devices/{name}")
        window.ask(button)
        entered(window).fill(typed)
        server.api.post(f"/devices/{name}/revoke").raise_for_status()
        window.confirm()
        expect(window.dialog.get_by_role("alert")).to_contain_text(f"{name} was removed from the fleet")
        window.press("Cancel")
        expect(window.page.locator("#main").get_by_role("button")).to_have_text(["Forget"])
        device = server.get(f"/devices/{name}")
        assert (device["budget_j_per_day"], device["fixed_rung"]) == (None, "")


def test_one_operator_does_not_overwrite_another_unseen(house: Fleet, show, browser) -> None:
    server, first = show(house, "/devices/attic")
    first.ask("Change budget")
    entered(first).fill("4000")
    with window_on(browser, server.url, server.add_user("olga", "operator")) as second:
        second.open("/devices/attic")
        second.ask("Change budget")
        entered(second).fill(BATTERY)
        second.confirm()
        expect(second.notice).to_contain_text(BATTERY)

    first.dialog.locator("[type=submit]").dblclick(delay=60)
    first.sees(f"the energy budget of attic is now {BATTERY}")
    expect(entered(first)).to_have_value("4000")
    assert server.get("/devices/attic")["budget"] == BATTERY
    first.confirm()
    expect(first.dialog).to_be_hidden()
    assert server.get("/devices/attic")["budget_j_per_day"] == 4000


def test_a_session_that_ends_changes_nothing_and_keeps_the_form(house: Fleet, show) -> None:
    server, window = show(house, "/devices/attic")
    window.ask("Rename")
    entered(window).fill("Dachboden")
    window.page.context.request.post(f"{server.url}/logout", max_redirects=0)
    window.confirm()
    window.sees("You are no longer signed in")
    assert server.get("/devices/attic")["display_name"] == ""

    with window.page.context.expect_page() as opened:
        window.follow("Sign in again in another tab")
    tab = Window(opened.value, server.url)
    tab.sign_in()
    tab.sees("admin-token, admin")
    tab.page.close()
    window.confirm()
    expect(window.page.get_by_role("heading", level=1)).to_have_text("Dachboden")

    window.page.context.request.post(f"{server.url}/logout", max_redirects=0)
    expect(window.page).to_have_url(f"{server.url}/login?next=/devices/attic")


def test_the_log_has_refused_commands_and_no_second_admin_token(house: Fleet, show) -> None:
    server, window = show(house, "/users")
    window.ask("Add user")
    entered(window).fill("admin-token")
    window.confirm()
    expect(window.dialog.get_by_role("alert")).to_contain_text("admin-token")
    assert server.get("/users") == []

    window.open("/login?next=/rounds")
    window.sign_in(server.add_user("vera", "operator"))
    window.ask("Pause rounds")
    server.api.delete("/users/vera")
    window.page.context.request.post(f"{server.url}/login", form={"token": server.add_user("vera", "viewer")})
    window.confirm()
    window.sees("vera is viewer: this requires the operator role")
    window.press("Cancel")
    window.sees("Pause rounds: for operators")
    assert not server.get("/status")["paused"]
    assert [(each["who"], each["outcome"][:14]) for each in server.logged("pause")] == [("vera", "vera is viewer")]


# --- secrets and double clicks ---


@pytest.mark.parametrize("apart_ms", [0, 120])
def test_a_double_click_adds_one_user_and_only_done_closes_the_token(fleet: Fleet, show, apart_ms: int) -> None:
    server, window = show(fleet, "/users")
    page = window.page
    window.button("Add user").dblclick(delay=apart_ms)
    entered(window).fill("ada")
    window.dialog.locator("[type=submit]").dblclick(delay=apart_ms)
    window.sees("shown only once")
    token = window.dialog.locator("code").inner_text()

    page.mouse.click(5, 5)
    for key in ("Escape", "Escape", "Enter"):
        page.keyboard.press(key)
    with page.expect_event("dialog") as asked:
        page.evaluate("setTimeout(() => location.reload())")
    asked.value.dismiss()
    expect(window.dialog.locator("code")).to_have_text(token)
    assert [each["outcome"] for each in server.logged("add_user")] == ["done"]
    assert server.api.get("/status", headers={"Authorization": f"Bearer {token}"}).status_code == 200

    window.press("Done")
    expect(page.get_by_role("row", name="ada")).to_be_visible()
    assert token not in page.content()


def test_a_click_beside_a_form_keeps_it(house: Fleet, show) -> None:
    _, window = show(house, "/devices/attic")
    window.ask("Rename")
    entered(window).fill("Dachboden")
    window.page.mouse.click(5, 5)
    expect(entered(window)).to_have_value("Dachboden")


def test_a_rollback_runs_once_although_its_answer_is_lost(ladder: Ladder, show) -> None:
    server, window = show(ladder.fleet, "/models")
    window.page.get_by_text("Earlier versions and changes").click()
    window.ask("Roll back")

    def lose_the_answer(route) -> None:
        route.fetch()
        route.fulfill(status=404, body="the error page of a proxy")

    window.page.route(re.compile(r"/dialogs/[^/]+$"), lose_the_answer, times=1)
    window.confirm()
    window.sees("The aggregator does not answer")
    window.dialog.locator("[type=submit]").dblclick()
    expect(window.notice).to_contain_text("ersion")
    assert [each["outcome"] for each in server.logged("roll_back")] == ["done"]


# --- each state has a way onward ---


def test_a_removed_device_can_be_forgotten_later(ladder: Ladder, show) -> None:
    server, window = show(ladder.fleet, "/devices/a")
    window.ask("Remove")
    window.confirm()
    expect(window.page.locator("#now .badge")).to_have_text("removed")
    assert not server.get("/devices/a")["forgotten"]
    window.ask("Forget")
    window.sees("A pretrained model forgets 100 pictures")
    window.sees("It helped to fine-tune W8A8@8")
    window.confirm()
    expect(window.page.locator("#now .badge")).to_have_text("forgotten")
    expect(window.button("Forget")).to_have_count(0)
    assert server.get("/devices/a")["forgotten"]


def test_an_aborted_round_can_be_resumed(open_fleet: Opener, show) -> None:
    fleet, _ = collecting(open_fleet, "attic", rounds=3)
    server, window = show(fleet, "/rounds")
    window.ask("Abort round")
    window.confirm()
    expect(window.button("Abort round")).to_have_count(0)
    assert server.get("/status")["next_round_at"]
    window.ask("Resume rounds")
    window.confirm()
    expect(window.button("Resume rounds")).to_have_count(0)
    assert not server.get("/status")["next_round_at"]


def test_the_overview_approves_each_of_two_devices(house: Fleet, show) -> None:
    house.shared.approve = "manual"
    token = joining.create_token(house.shared, uses=2, ttl_s=60.0)
    for number, name in enumerate(("shed", "barn")):
        joining.join(house.shared, device=name, public_key=bytes([number]) * 32, token=token)
    server, window = show(house)
    window.ask("Approve barn")
    window.confirm()
    expect(window.dialog).to_be_hidden()  # its button has the same name
    window.ask("Approve")
    window.sees("Let shed join?")
    window.confirm()
    expect(window.page.get_by_text("waiting for approval")).to_have_count(0)
    assert {"shed", "barn"} < {each["id"] for each in server.get("/devices")}


def test_discarded_versions_cannot_be_restored_and_no_link_leads_nowhere(ladder: Ladder, show) -> None:
    server, window = show(ladder.fleet, "/models?show=99")
    trained = ladder.released().version
    window.ask("Reset fine-tuning")
    window.sees("The fine-tuning of W8A8@8 is discarded")
    window.confirm()
    expect(window.notice).to_contain_text("W8A8@8")
    with server.turn:
        ladder.rest()
    window.page.get_by_text("Earlier versions and changes").click()
    expect(window.page.locator(f"#version-{ladder.released().version}")).to_be_visible()
    window.page.locator(f"#version-{trained}").get_by_role("link").click()
    expect(window.page.locator("#version h2")).to_contain_text(f"version {trained}")
    expect(window.button("Restore its layers")).to_have_count(0)
    assert server.api.post(f"/models/{trained}/restore").status_code == 409

    rounds = [server.get(f"/rounds/{each['number']}") for each in server.get("/rounds")]
    by_files = {bool(server.get(f"/models/{each['base_version']}")["exports"]): each["number"] for each in rounds}
    for has_files in (False, True):
        window.open(f"/rounds/{by_files[has_files]}")
        expect(window.page.locator("dt:text('Starts from') + dd a")).to_have_count(int(has_files))


def test_a_fixed_rung_over_the_budget_gets_one_advice(ladder: Ladder, show) -> None:
    ladder.budget("a", 60)
    device_changes.set_rung(ladder.fleet.shared, "a", "W8A8")
    ladder.rest()
    server, window = show(ladder.fleet)
    problems = server.get("/problems")["problems"]
    (remedy,) = [each["remedy"] for each in problems if each["kind"] == "budget"]
    assert "let the fleet choose the rung" in remedy
    window.sees(remedy.replace("`", ""))
    window.follow("a")
    window.sees(remedy.replace("`", ""))
    expect(window.page.get_by_text("MobileNet")).to_have_count(0)
    window.follow("Overview")
    window.ask("Let the fleet choose for a")
    window.confirm()
    expect(window.notice).to_contain_text("a has the rung that the fleet chooses")
    assert server.get("/devices/a")["fixed_rung"] == ""


# --- figures and states ---


def test_used_names_the_period_that_it_covers(ladder: Ladder, show) -> None:
    fleet = ladder.fleet
    ladder.join_on_budget("c", 5000.0)
    ladder.rest()
    for account in (Spending(60), Spending(115, pictures=10, answers_mj=1000)):
        use = BudgetUse("5000 J a day", 1.0, account.seconds - 60, 500.0)
        report = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0, budget_use=use, account=account)
        fleet.devices["c"].send(TOPICS.device("c", "tele"), report)
    server, window = show(fleet, "/energy")
    window.sees("the last 55 s")
    with server.turn:
        ladder.sleep("c")
        fleet.clock.pass_(600)
    period = server.get("/accounts?device=c")[0]["used_period"]
    assert "last" not in period
    for path in ("/energy", "/devices/c"):
        window.open(path)
        window.sees(period)
        expect(window.page.get_by_text("the last 55 s")).to_have_count(0)


def test_states_say_what_is_true(ladder: Ladder, show) -> None:
    fleet = ladder.fleet
    ladder.join("new")
    fleet_commands.shut_out(fleet.shared, "b", "its lens is covered")
    fleet.devices["b"].say_state(Status.OFFLINE)
    server, window = show(fleet, "/devices")
    expect(window.page.locator("#device-b")).to_contain_text(re.compile("offline.*quarantined"))
    window.follow("new")
    assert not server.get("/devices/new")["has_model"]
    window.sees("has no model yet")
    expect(window.page.get_by_text("It runs")).to_have_count(0)


def test_a_round_of_fine_tuning_names_its_pixels_and_its_pause_ends(open_fleet: Opener, show) -> None:
    rungs = tuple(map(parse_rung, ("W8A8", "W4A4@8")))
    job = {"architecture": "cnn4:width=0.25,input=1x16x16,classes=12", "precisions": rungs, "training_share": 1.0}
    ladder = Ladder.of(open_fleet, {"W8A8": (96,), "W4A4@8": (92, 96), "W4A4": (92, 96)}, **job)
    ladder.rest()
    with client_of(api_context_of(ladder.fleet)) as http:
        run_command(http, "model", "request", "W4A4@8", "--train")
        while not any(offer.precision == "W4A4" for offer in ladder.trainings()):
            assert ladder.step()
        run_command(http, "pause")
    ladder.rest()
    server, window = show(ladder.fleet, f"/rounds/{ladder.trainings()[-1].round}")
    expect(window.page.locator("#offer-a")).to_contain_text("W4A4@8")
    window.follow("Models")
    expect(window.page.locator("#main")).to_contain_text("paused, after 1 of")
    window.follow("Rounds")
    window.ask("Resume rounds")
    window.confirm()
    expect(window.dialog).to_be_hidden()
    window.follow("Models")
    expect(window.page.locator("#main")).to_contain_text("running, after 1 of")
    assert not server.get("/status")["paused"]
    expect(window.page.get_by_text("paused, after")).to_have_count(0)


def test_a_filter_deselects_the_devices_that_it_hides(house: Fleet, show) -> None:
    server, window = show(house, "/devices")
    select(window, "attic", "porch")
    window.sees("2 selected")
    window.page.get_by_label("Name").fill("att")
    window.sees("1 selected")
    window.ask("Group")
    entered(window).fill("roof")
    window.confirm()
    expect(window.dialog).to_be_hidden()
    assert [each["group"] for each in server.get("/devices")] == ["roof", "", ""]


def test_an_unticked_device_is_subtracted_only_while_the_filter_matches_it(house: Fleet, show) -> None:
    server, window = show(house, "/devices?show=2")
    window.press("Select all 3")
    window.page.get_by_label("Select attic").uncheck()
    window.page.evaluate("history.pushState(null, '', '?show=2&sort=-name'), dispatchEvent(new Event('popstate'))")
    expect(window.page.locator("#device-attic")).to_have_count(0)
    window.page.get_by_label("Select cellar").uncheck()
    window.sees("1 selected")
    server.api.post("/devices/cellar/revoke").raise_for_status()
    window.sees("Select all 2")
    window.sees("1 selected")


def test_ten_thousand_devices_are_listed_in_parts_and_selected_at_once(fleet: Fleet, show) -> None:
    store_fleet(fleet.context.store, 10_000, rounds=0, days=0)
    server, window = show(fleet, "/devices")
    window.sees("of 10,000")
    assert window.page.locator("tbody tr").count() <= 100
    window.press("Select all 10,000")
    window.ask("Group")
    expect(window.dialog.get_by_role("heading")).to_contain_text("10,000 devices")
    window.press("Cancel")

    window.page.get_by_role("searchbox", name="Name").fill(name_of(9999)[:-2])
    window.press("Select all 100")
    window.ask("Group")
    entered(window).fill("roof")
    window.confirm()
    expect(window.notice).to_contain_text("and 95 more are in group roof")
    assert {each["id"] for each in server.get("/devices?group=roof")} == set(map(name_of, range(9900, 10_000)))


# --- a phone, and the keyboard alone ---


def test_a_budget_is_set_on_a_phone(house: Fleet, show) -> None:
    server, window = show(house, viewport=PHONE, has_touch=True, is_mobile=True)
    page = window.page
    page.get_by_role("navigation").get_by_role("link", name="Devices").tap()
    page.get_by_label("Select attic").tap()
    targets = page.locator(".nav a, .tabs a, .button:visible")
    assert min(targets.evaluate_all("all => all.map(each => each.offsetHeight)")) >= 44
    window.button("Budget").tap()
    entered(window).fill("80 Wh")
    window.sees("attic: ")
    window.check_accessibility()
    window.button("Set budget").tap()
    expect(page.locator("#device-attic")).to_contain_text("80 Wh a day")
    assert server.get("/devices/attic")["budget"] == "80 Wh a day"


def test_the_keyboard_alone_quarantines_and_releases_a_device(house: Fleet, show) -> None:
    server, window = show(house, "/devices")
    page, keyboard = window.page, window.page.keyboard

    def tab_to(target) -> None:
        expect(target).to_be_visible()
        for _ in range(40):
            keyboard.press("Tab")
            if target.evaluate("element => element === document.activeElement"):
                return
        pytest.fail(f"the keyboard does not reach {target}")

    tab_to(page.get_by_label("Select cellar"))
    keyboard.press("Space")
    tab_to(window.button("Quarantine"))
    keyboard.press("Enter")
    expect(entered(window)).to_be_focused()
    keyboard.press("Escape")
    expect(window.button("Quarantine")).to_be_focused()
    keyboard.press("Enter")
    expect(entered(window)).to_be_focused()
    keyboard.type("wet\n")
    expect(page.locator("#device-cellar")).to_contain_text("quarantined")
    assert server.get("/devices/cellar")["quarantined"] == "wet"

    window.open("/devices/cellar")
    tab_to(window.button("Release"))
    keyboard.press("Enter")
    expect(entered(window)).to_be_focused()
    keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_be_focused()  # the button is gone
    assert server.get("/devices/cellar")["quarantined"] == ""

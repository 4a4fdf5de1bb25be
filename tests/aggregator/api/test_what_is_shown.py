"""The API and the commands say only what is true of devices, rounds and changes."""

import re
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import httpx
import pytest
import urllib3
from support.fleets.api_contexts import api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.web_page import administrator, drawn

from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.views.devices import DeviceDetail, model_line
from bitfleet.aggregator.api.views.explanation import rung_table
from bitfleet.aggregator.members import joining
from bitfleet.edge.connection.join import Pending, TokenRefused, join
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.messages import Status, Telemetry
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.spending import BudgetUse, Spending

pytestmark = pytest.mark.scenario
RIGHT = {"W8A8": (96,), "W4A4": (92,), "W1A4": (70,)}


@pytest.fixture
def ladder(open_fleet: Opener) -> Ladder:
    return Ladder.of(open_fleet, dict(RIGHT), "ab", training_share=0.0)


@pytest.fixture
def http(ladder: Ladder) -> Iterator[httpx.Client]:
    with client_of(api_context_of(ladder.fleet)) as client:
        yield client


def detail(http: httpx.Client, name: str = "a") -> DeviceDetail:
    return DeviceDetail(**http.get(f"/api/v1/devices/{name}").json())


def told(http: httpx.Client, *arguments: str) -> str:
    return " ".join(run_command(http, *arguments).split())


# --- changes ---


def test_a_change_of_unit_compares_days_without_idle_power(http: httpx.Client, ladder: Ladder) -> None:
    ladder.budget("b", 60)
    told(http, "budget", "a", "3000Wh/7d")
    ladder.rest()
    assert "Whole day without idle power: 100 → 40 J/day" in told(http, "budget", "a", "60")
    assert "Whole day: 40 → 100 J/day" in told(http, "budget", "a", "200")


@pytest.mark.parametrize(
    ("action", "setting"),
    [
        ("set_budget", ("budget", "a", "500")),
        ("set_training_budget", ("training-budget", "a", "50")),
        ("set_rung", ("rung", "a", "W4A4")),
        ("set_group", ("group", "a", "lab")),
    ],
)
def test_an_untouched_form_keeps_values_that_differ(http: httpx.Client, ladder: Ladder, action: str, setting) -> None:
    told(http, *setting)
    before = detail(http)
    form = administrator(ladder.fleet).open(action, "a", "b")
    assert (form.preview(), form.submit().text) == ("Nothing changes.", "Nothing was changed.")
    assert detail(http) == before


def test_forgetting_names_its_losses_and_a_pause_beforehand(http: httpx.Client, ladder: Ladder) -> None:
    ladder.rest()
    user = administrator(ladder.fleet)
    assert "paused" not in user.open("revoke", "a").preview(learned="gone")
    told(http, "pause")
    told(http, "revoke", "a")
    form = user.open("forget", "a")
    preview = form.preview()
    assert "a was already removed" in preview
    assert "The fleet loses" not in preview
    for text in (preview, form.submit().text):
        assert "The versions that it taught, from 1 on, cannot be exported or restored." in text
        assert "Rounds are paused: until you resume them" in text
    models = user.read("/models")
    assert "rounds are paused: resume them" in models.text
    assert "resume" in models.actions


def test_a_rejected_device_and_its_operator_learn_the_way_onward(http: httpx.Client, ladder: Ladder) -> None:
    ladder.fleet.shared.approve = "manual"
    token = joining.create_token(ladder.fleet.shared, uses=1, ttl_s=60.0)
    with urllib3.PoolManager() as pool:
        apply = partial(join, pool, str(http.base_url), device="c", key=SigningKey(bytes(32)), token=token)
        with pytest.raises(Pending):
            apply()
        assert "can apply again with another token" in administrator(ladder.fleet).open("reject", "c").html.text
        assert "can apply again with another token" in told(http, "reject", "c")
        with pytest.raises(TokenRefused, match=r"have it approved .* and start it again, or apply with another token"):
            apply()
        assert "start that again" in told(http, "approve", "c")
        assert apply().device == "c"


@pytest.mark.parametrize(
    ("setting", "removing", "lost"),
    [
        (("budget", "100Wh/7d"), ("budget", "own"), "budget of 100 Wh for 7 days"),
        (("budget", "28000"), ("budget", "mains"), "budget of 28,000 J a day"),
        (("training-budget", "50"), ("training-budget", "own"), "training budget of 50 J a day"),
        (("rung", "W4A4"), ("rung", "auto"), "fixed rung W4A4"),
        (("group", "lab"), ("group", ""), "group lab"),
    ],
)
def test_a_change_names_what_it_removes(http: httpx.Client, setting: tuple, removing: tuple, lost: str) -> None:
    assert "lose" not in told(http, setting[0], "a", setting[1])
    for dry_run in (["--dry-run"], []):
        assert f"warning: a loses its {lost}." in told(http, removing[0], "a", "b", removing[1], *dry_run)
    assert "lose" not in told(http, removing[0], "a", "b", removing[1])


@pytest.mark.parametrize("typed", ["1234567 J a day", "100 Wh for 7 days", "0 J a day", "mains"])
def test_the_present_budget_can_be_typed_again(http: httpx.Client, typed: str) -> None:
    assert (detail(http).operator_budget, detail(http).operator_training_budget) == ("", "")
    told(http, "budget", "a", typed)
    told(http, "training-budget", "a", "1234567.5")
    assert (detail(http).operator_budget, detail(http).operator_training_budget) == (typed, "1234567.5 J a day")
    assert "e+0" not in told(http, "device", "list")


def test_a_change_says_that_it_waits_for_an_offline_device(http: httpx.Client, ladder: Ladder) -> None:
    ladder.rest()
    ladder.sleep("a")
    assert "a is offline, and gets this when it connects" in told(http, "budget", "a", "b", "60")
    assert "offline" not in told(http, "budget", "b", "70")


def test_a_removed_device_refuses_changes(http: httpx.Client, ladder: Ladder) -> None:
    told(http, "budget", "a", "60")
    told(http, "rung", "a", "W8A8")
    assert "gets its group and its budgets" in told(http, "revoke", "a", "--dry-run")
    told(http, "revoke", "a")
    bodies = {"budget": {"joules_per_day": 5}, "training-budget": {"joules_per_day": 5}, "rung": {"rung": "W4A4"}}
    for path, body in (bodies | {"group": {"group": "lab"}, "name": {"name": "Attic"}}).items():
        is_problem(http.put(f"/api/v1/devices/a/{path}", json=body), 409, "a was removed from the fleet")
    both = {"devices": ["a", "b"], "change": {"action": "set_budget", "joules_per_day": 5}}
    for dry_run in (True, False):
        is_problem(http.post("/api/v1/bulk/change", json=both | {"dry_run": dry_run}), 409, "a was removed")
    assert detail(http, "b").operator_budget == ""

    rejoin(ladder, "a")
    new = detail(http)
    assert (new.operator_budget, new.operator_training_budget, new.fixed_rung, new.group) == ("60 J a day", "", "", "")


def rejoin(ladder: Ladder, name: str) -> None:
    fleet = ladder.fleet
    fleet.clock.pass_(1.0)
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    joining.join(fleet.shared, device=name, public_key=fleet.devices[name].key.public.raw, token=token)


def test_refused_commands_are_logged_and_reading_is_not(http: httpx.Client, ladder: Ladder) -> None:
    viewer = {"Authorization": f"Bearer {users.add_user(ladder.fleet.shared, 'vera', 'viewer')}"}
    is_problem(http.put("/api/v1/devices/a/budget", json={"joules_per_day": 5}, headers=viewer), 403, "operator")
    is_problem(http.post("/api/v1/rounds/abort", headers=viewer), 403, "operator")
    is_problem(http.get("/api/v1/users", headers=viewer), 403, "admin")
    entries = http.get("/api/v1/audit?only=rejected&who=vera").json()
    assert [(each["action"], each["object"]) for each in entries] == [("set_budget", "a"), ("abort_round", "")]
    assert entries[0]["outcome"] == "vera is viewer: this requires the operator role"


def test_no_user_has_the_name_of_the_administrators_token(http: httpx.Client) -> None:
    is_problem(http.post("/api/v1/users", json={"name": "admin-token", "role": "viewer"}), 422, "audit log")


# --- devices ---


def test_a_forgotten_device_is_told_from_a_revoked_one(http: httpx.Client, ladder: Ladder) -> None:
    told(http, "revoke", "a", "b")
    told(http, "forget", "a")
    listed = told(http, "device", "list", "--status", "revoked")
    assert ("a forgotten" in listed, "b revoked" in listed) == (True, True)
    rejoin(ladder, "a")
    told(http, "revoke", "a")
    assert not detail(http).forgotten, "that was the board before it"


def test_a_device_without_a_model_runs_none(http: httpx.Client, ladder: Ladder) -> None:
    assert "a has no model yet, and gets W8A8@8" in told(http, "explain", "a")
    assert model_line(detail(http)) == "none yet"
    ladder.rest()
    assert "a runs W8A8@8" in told(http, "explain", "a")


def test_a_quarantined_device_can_be_offline(http: httpx.Client, ladder: Ladder) -> None:
    fleet_commands.shut_out(ladder.fleet.shared, "a", "its lens is broken")
    ladder.sleep("a")
    for command in (["status"], ["device", "list"]):
        assert re.search(r"a offline for [^,]+, quarantined", told(http, *command))


def test_an_offline_device_stays_on_the_rung_that_it_runs(http: httpx.Client, ladder: Ladder) -> None:
    ladder.budget("b", 60)
    ladder.rest()
    ladder.sleep("a")
    ladder.budget("a", 60)
    device = detail(http)
    assert {rung.precision: rung.state for rung in device.day.rungs}["W4A4"] == "waits until it connects"
    assert model_line(device).count("W8A8@8") == 1
    assert model_line(device).endswith("moving to W4A4@8")
    place = http.get("/api/v1/ladder").json()["devices"][0]
    assert (place["device"], place["precision"], place["moving_to"]) == ("a", "W8A8", "W4A4")


def test_a_device_that_switches_has_the_rung_of_the_version_that_it_reports(http: httpx.Client, ladder: Ladder) -> None:
    ladder.rest()
    old = ladder.models["a"][-1].version
    report = replace(Telemetry("idle", "", 0.0, 0, 0, 0, 0.0), model_version=old)
    ladder.fleet.devices["a"].send(TOPICS.device("a", "tele"), report)
    ladder.budget("a", 60)
    ladder.rest()
    assert model_line(detail(http)).endswith(f"W8A8@8, version {old}, moving to W4A4@8")
    assert f"{old} (newest is {ladder.released('W4A4').version})" in told(http, "device", "list")


def test_a_removed_device_runs_nothing_and_leaves_its_group(http: httpx.Client, ladder: Ladder) -> None:
    ladder.rest()
    told(http, "group", "a", "yard")
    told(http, "revoke", "a")
    for text in (told(http, "explain", "a"), drawn(ladder.fleet, "/devices/a").text):
        assert "was removed from the fleet" in text
        assert "runs" not in text
    assert "yard" not in drawn(ladder.fleet, "/devices").text


def test_lists_and_charts_use_display_names(http: httpx.Client, ladder: Ladder) -> None:
    ladder.join("c", energy_mj={"W8A8": 70.0, "W4A4": 40.0, "W1A4": 20.0})
    ladder.budget("a", 60)
    ladder.rest()
    told(http, "rename", "a", "Küche")
    user = administrator(ladder.fleet)
    for path in ("/agents", "/rounds/1", "/energy?device=a"):
        assert "Küche" in user.read(path).text, path
    chart = user.read("/models").chart("ladder")
    assert [dot["caption"] for dot in chart["devices"]] == ["Küche", "c", "b"]
    assert chart["budgets"][0]["name"] == "budget of Küche"


def test_used_names_the_time_that_it_is_from(http: httpx.Client, ladder: Ladder) -> None:
    device = ladder.join_on_budget("c", 9000)
    ladder.rest()
    for account in (Spending(60), Spending(115, pictures=10, answers_mj=1000)):
        use = BudgetUse("9000 J a day", 1.0, account.seconds - 60, 500.0)
        device.send(
            TOPICS.device("c", "tele"), Telemetry("idle", "", 0.0, 0, 0, 0, 0.0, budget_use=use, account=account)
        )
    assert "Use is a rate from the last 55 s" in told(http, "explain", "c")
    assert "% over the last 55 s" in told(http, "energy", "c")
    device.say_state(Status.OFFLINE)
    ladder.fleet.clock.pass_(300)
    for command in ("explain", "energy"):
        assert "55 s that ended 5 min ago" in told(http, command, "c")


def test_a_budget_in_watt_hours_is_explained_in_watt_hours(http: httpx.Client, ladder: Ladder) -> None:
    ladder.rest()
    told(http, "budget", "a", "400Wh")
    text = told(http, "explain", "a")
    assert "within its budget of 400 Wh a day" in text
    assert "Wh a day above idle" in text
    assert "J a day" not in text
    table = rung_table(detail(http)).only("above idle")
    assert [table.columns[0].cell(row) for row in table.rows] == ["0.028", "0.011", "0.0056"]
    assert "of 400.00 Wh" in told(http, "status")


# --- rounds and versions ---


def test_a_run_is_paused_while_rounds_are_and_its_rounds_name_its_rung(open_fleet: Opener) -> None:
    rungs = tuple(map(parse_rung, ("W8A8", "W4A4@8")))
    job = {"architecture": "cnn4:width=0.25,input=1x16x16,classes=12", "precisions": rungs, "training_share": 1.0}
    ladder = Ladder.of(open_fleet, {"W8A8": (96,), "W4A4@8": (92, 96), "W4A4": (92, 96)}, **job)
    ladder.rest()
    with client_of(api_context_of(ladder.fleet)) as http:
        told(http, "model", "request", "W4A4@8", "--train")
        while not any(offer.precision == "W4A4" for offer in ladder.trainings()):
            assert ladder.step()
        told(http, "pause")
        ladder.rest()
        assert ": paused, after 1 of" in told(http, "rounds")
        (offer,) = http.get(f"/api/v1/rounds/{ladder.trainings()[-1].round}").json()["offers"]
        assert (offer["precision"], offer["works_on"]) == ("W4A4", "W4A4@8")
        told(http, "resume")
        assert ": running, after 1 of" in told(http, "rounds")


def test_only_commands_that_have_an_effect_are_offered(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90)})
    ladder.until_training()
    ladder.fleet.run()
    with client_of(api_context_of(ladder.fleet)) as http:

        def offered() -> set[str]:
            return {name for name, can in http.get("/api/v1/status").json()["controls"].items() if can}

        def restorable() -> set[int]:
            return {model["version"] for model in http.get("/api/v1/models").json() if model["can_restore"]}

        assert offered() == {"can_pause", "can_abort"}
        told(http, "abort")
        assert offered() == {"can_pause", "can_resume"}
        told(http, "pause")
        assert offered() == {"can_resume"}
        told(http, "resume")
        ladder.fleet.devices["a"].inbox.clear()
        ladder.rest()
        assert offered() == {"can_pause"}

        rounds = [http.get(f"/api/v1/rounds/{row['number']}").json() for row in http.get("/api/v1/rounds").json()]
        with_files = {model["version"] for model in http.get("/api/v1/models").json() if model["exports"]}
        assert {row["base_version"] for row in rounds if row["has_base_files"]} < {
            row["base_version"] for row in rounds
        }
        assert all(row["has_base_files"] == (row["base_version"] in with_files) for row in rounds)

        tuned = ladder.released().version
        assert restorable()
        assert tuned not in restorable(), "it is the current one"
        told(http, "model", "reset")
        while ladder.released().version == tuned:
            assert ladder.step()
        assert tuned not in restorable()
        is_problem(http.post(f"/api/v1/models/{tuned}/restore"), 409, "before a reset")
        assert http.post(f"/api/v1/models/{max(restorable())}/restore").status_code == 200

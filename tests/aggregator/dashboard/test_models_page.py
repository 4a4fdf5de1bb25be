"""Models in a real browser: the ladder and its chart, exports, fixed rungs, and a fall in accuracy."""

import re
from dataclasses import replace
from hashlib import sha256
from itertools import combinations
from pathlib import Path

import pytest
from playwright.sync_api import expect
from served import DESKTOP, PHONE, Window
from support.fleets.api_contexts import TOKEN
from support.fleets.fleet import JOB, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.rated_fleet import HELD_OUT, RATED, after_one_round, play
from support.fleets.shared_starts import built_once
from support.fleets.web_page import administrator

import bitfleet
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.planner.runs import ROUNDS

pytestmark = pytest.mark.processes


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    ladder = Ladder.of(open_fleet, {"W8A8": (100,), "W4A4": (92,)}, "a")
    ladder.rest()
    return ladder


def test_the_faulty_device_is_named_first_and_one_button_undoes_its_harm(
    open_fleet: Opener, tmp_path: Path, show
) -> None:
    before = after_one_round(open_fleet, tmp_path, 3)
    play(before, "d1")
    before.shared.approve = "manual"
    token = joining.create_token(before.shared, uses=1, ttl_s=60.0)
    joining.join(before.shared, device="new", public_key=bytes(32), token=token)
    before.context.store.close()
    fleet = open_fleet(RATED, before.folder, jobs={"night": replace(JOB, groups=("cellar",))}, hold_out=HELD_OUT)
    _, window = show(fleet)
    page = window.page
    expect(page.locator(".problem").first).to_contain_text("with version 2: d1 sent updates unlike all others")
    window.ask("Roll back and quarantine")
    window.confirm()
    window.sees("Version 1 is the current model again")
    expect(page.locator(".problem").last).to_contain_text("d1 is in quarantine: suspected of lowering the accuracy")
    expect(page.get_by_text("Accuracy fell")).to_be_hidden()

    window.open("/?job=night")  # which has no devices
    expect(page.locator(".problem").first).to_contain_text("new is waiting for approval")
    expect(page.get_by_text("Devices online")).to_be_hidden()
    expect(page.get_by_text("No devices yet")).to_be_hidden()


def test_accepting_a_fall_is_not_for_a_later_one(open_fleet: Opener, tmp_path: Path) -> None:
    fleet = after_one_round(open_fleet, tmp_path, 3)
    play(fleet, "d1")
    form = administrator(fleet).open("accept_fall")
    play(fleet, "d1")
    assert "is now that of version 3" in form.submit().text
    assert fleet_commands.open_incident(fleet.context).drop.after.version == 3


def test_the_models_page_has_a_row_for_each_rung_and_resets_their_training(open_fleet: Opener, show) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90), "W4A4": (86, 78)}, "abc")
    ladder.budget("c", 60)
    ladder.rest()
    _, window = show(ladder.fleet, viewport=PHONE)
    page = window.page
    expect(page.locator(".models .stat-value")).to_have_text(["90%", "86%"])
    expect(page.get_by_text("Latest rounds")).to_be_hidden()
    page.get_by_text("Mistakes, gains and rounds").click()
    expect(page.get_by_text("Latest rounds")).to_be_visible()
    window.follow("Models")
    rungs = page.locator(".rungs tbody tr")
    expect(rungs).to_contain_text(
        [re.compile(each, re.DOTALL) for each in ("W8A8.*90%.*100 mJ.*2 devices", "W4A4.*86%.*1 device")]
    )
    expect(page.locator(".rungs")).to_contain_text("No device needs W1A4")
    expect(rungs.get_by_role("link", name="Download")).to_have_count(2)
    expect(page.get_by_role("heading", name=f"W8A8@8, version {ladder.released().version}")).to_be_visible()
    expect(page.get_by_text("current")).to_have_count(0)
    window.sees(f"300 pictures in 2 classes, with {ROUNDS} rounds of fine-tuning")
    window.check_accessibility()
    rungs.get_by_role("link", name="W4A4@8", exact=True).click()
    window.sees("with pretrained layers")
    window.ask("Reset fine-tuning")
    window.confirm()
    expect(window.notice).to_contain_text("Devices get the pretrained network as soon as they have sent sums")


@pytest.mark.parametrize("percent", [90, 99])
def test_the_labels_of_the_ladder_keep_apart(open_fleet: Opener, show, percent: int) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (percent,), "W4A4": (percent - 1,), "W1A4": (10,)}, "", training_share=0.0)
    for name, top_mj in (("porch", 100.0), ("attic", 103.0), ("cellar", 100.0)):
        ladder.join(name, energy_mj={"W8A8": top_mj, "W4A4": 94.0, "W1A4": 93.0})
    ladder.budget("cellar", 97)
    ladder.rest()
    _, window = show(ladder.fleet)
    labels = window.page.locator(".chart text").filter(has_text=re.compile("W.A|attic|porch|cellar"))
    for size in (DESKTOP, PHONE):
        window.page.set_viewport_size(size)
        window.page.reload()
        expect(labels).to_have_count(7)  # three rungs, three devices, and a budget
        boxes = labels.evaluate_all("all => all.map(each => each.getBoundingClientRect())")
        for one, other in combinations(boxes, 2):
            across = min(one["right"], other["right"]) - max(one["left"], other["left"])
            upwards = min(one["bottom"], other["bottom"]) - max(one["top"], other["top"])
            assert across < -4 or upwards < 4, (size, one, other)


def test_only_an_operator_has_a_rung_made_and_gets_it_with_its_card(ladder: Ladder, show) -> None:
    server, window = show(ladder.fleet, "/login")

    def export_as(name: str, role: str) -> None:
        window.open("/login?next=/models")
        window.sign_in(server.add_user(name, role))
        window.ask("Export a model")
        window.dialog.get_by_label("Rung").select_option("W4A4")
        window.dialog.get_by_label("Board").select_option("pi4")
        window.sees("on pi4 (predicted)")
        window.confirm()

    export_as("vera", "viewer")
    window.sees("Only an operator can have it made")
    window.sees("requires the operator role")
    assert server.get("/export?rung=W4A4")["state"] == "needs-request"

    export_as("olga", "operator")
    expect(window.dialog.get_by_role("progressbar")).to_be_visible()
    with server.turn:
        ladder.rest()
    expect(window.dialog).to_contain_text("92% on validation pictures")
    assert sha256(download(window, "Download model")).hexdigest() in download(window, "Model card").decode()


def download(window: Window, name: str) -> bytes:
    with window.page.expect_download() as started:
        window.dialog.get_by_role("link", name=name).click()
    return started.value.path().read_bytes()


def test_a_rung_is_fixed_on_the_page_and_freed_from_python(ladder: Ladder, show) -> None:
    server, window = show(ladder.fleet, "/devices/a")
    fleet = bitfleet.connect(server.url, token=TOKEN)
    window.ask("Fix a rung")
    window.page.keyboard.type("W4A4")
    expect(window.dialog).to_contain_text("is used once devices have measured it")
    window.confirm()
    expect(window.notice).to_contain_text("is used once devices have measured it")
    expect(window.page.get_by_role("row", name="fixed, being prepared")).to_be_visible()
    with server.turn:
        ladder.rest()
    expect(window.page.get_by_role("row", name="fixed, runs")).to_be_visible()
    assert (fleet.devices()[0].fixed_rung, fleet.devices()[0].rung) == ("W4A4", "W4A4")

    with pytest.raises(bitfleet.Error, match="has no precision 'W9A9'"):
        fleet.set_rung("a", "W9A9")
    fleet.set_rung("a", None)
    expect(window.button("Fix a rung")).to_be_visible()

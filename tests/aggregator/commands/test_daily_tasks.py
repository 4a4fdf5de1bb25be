"""An operator's daily tasks. Each takes one command, which reports what it did."""

import re
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from support.commands.in_process import app
from support.fleets.api_contexts import api_context_of, served
from support.fleets.fleet import JOB, Fleet, Opener, ScriptedDevice
from support.inputs.bundles import small_bundle
from typer.testing import CliRunner

from bitfleet.aggregator.members import joining
from bitfleet.aggregator.storage.state_dir import Endpoint, admin_token, write_endpoint

ZONE = "Europe/Berlin"


@pytest.fixture
def fleet(open_fleet: Opener) -> Iterator[Fleet]:
    """Two devices have trained two versions, and a third round waits for them; its API is served."""
    fleet = open_fleet(replace(JOB, rounds=0, extension_s=600.0))
    fleet.clock.wall_s = time.time()
    fleet.connected("pi-1", "pi-2")
    fleet.complete()
    fleet.complete()
    assert (fleet.version(), fleet.state()) == (2, "collecting")
    with served(api_context_of(fleet, admin_token=admin_token(fleet.folder))) as url:
        write_endpoint(fleet.folder, Endpoint(url, "mqtt://127.0.0.1:1883", "00" * 32))
        yield fleet


@pytest.mark.smoke
def test_the_ten_tasks_of_a_day(fleet: Fleet, tmp_path: Path) -> None:
    def say(*command: str) -> str:
        surroundings = {"BITFLEET_STATE": str(fleet.folder), "BITFLEET_URL": "", "BITFLEET_TOKEN": "", "COLUMNS": "200"}
        done = CliRunner().invoke(app, command, env=surroundings | {"TZ": ZONE}, catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return done.stdout

    # why a device has its precision
    assert "pi-1 has no model yet, and gets W" in (text := say("explain", "pi-1", "--verbose"))
    assert re.search(r"W8A8 +[\d.]+ +modelled", text), "a plain table, like all others"
    # a larger budget
    assert say("budget", "pi-1", "16") == (
        "pi-1 has an energy budget of 16 J/day\n"
        "pi-1: W8A8 → W2A8 (2-bit weights), accuracy not measured. Whole day: 64 → 16 J/day."
        " The next better precision, W4A8, needs 32 J/day. That is for 1,000 pictures a day.\n"
    )
    # add a device to a group with a non-Latin name, and give it a display name
    token = say("token", "--group", "厨房").strip()
    new = ScriptedDevice("pi-3", fleet)
    joining.join(fleet.shared, device=new.name, public_key=new.key.public.raw, token=token)
    assert say("rename", "pi-3", "Küche") == "pi-3 is called Küche\n"
    assert re.search("pi-3 +Küche .*厨房", say("device", "list"))
    assert "pi-3 (Küche)" in say("explain", "Küche")
    # what a round waits for
    assert "round 3, collecting" in say("status")
    # abort it, and start the next one immediately
    assert "round 3 is aborted" in (text := say("abort"))
    assert re.search(
        r"the next round starts at \d\d:\d\d \(in (9 min|599 s)\), or immediately with 'bitfleet job resume'", text
    )
    assert "the next one starts at" in say("status")
    fleet.run()
    assert fleet.state() == "aborted"
    say("resume")
    fleet.run()
    assert fleet.state() == "collecting"
    # restore an earlier model, though a round is running
    assert say("restore", "1").splitlines() == [
        "version 1 is the current model again, as version 5",
        "round 4 was running and is aborted",
        "it has arrived on 0 of 3 devices so far",
    ]
    # the model of a device, as a file
    assert "W8A8.onnx" in say("export", "--device", "pi-2", "--out", str(tmp_path / "models"))
    # energy over a week
    assert re.search(r"pi-2 .* ~\S+ mJ .* 2 of 4", say("energy", "--last", "7d"))
    (line,) = [line for line in say("energy", "--last", "7d", "--by", "day", "pi-1").splitlines() if "2 of 4" in line]
    assert line.startswith(f"{datetime.fromtimestamp(fleet.clock.wall_s, ZoneInfo(ZONE)):%a %Y-%m-%d} ")
    # remove a device
    assert "pi-2 is revoked" in say("revoke", "pi-2")
    assert "pi-2" not in say("device", "list") + say("status")
    assert "pi-2" in say("energy"), "what it spent stays"
    # what was done
    assert re.search(r"admin-token +restored the model .*version 1", say("audit"))
    # newer agents
    bundle = tmp_path / "agent.tar.xz"
    bundle.write_bytes(small_bundle())
    bundle.with_name("agent.tar.xz.sig").write_text("ab" * 64)
    assert "is offered to the first devices" in say("agents", "add", str(bundle))

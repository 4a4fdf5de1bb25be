"""How quickly the web page of a large fleet loads in Chromium, and what it costs the aggregator.

    scripts/bench/page                                      half an hour
    scripts/bench/page --quick                              two minutes, smaller fleets, no limits
    scripts/bench/page --json docs/results/bench/page.json

First 1,000 virtual devices (`virtual`) are online and send telemetry as often as real ones, while a browser shows the
first page; no round runs. Memory is that of the aggregator, sampled each minute.

Then an aggregator has 5,000 devices, and 2,000 rounds in its database. While a browser shows a page, devices are
renamed, and the page is redrawn each time. The cost of the same changes without a browser is subtracted. Finally
`bitfleet energy --json` prints all entries, of this fleet and of a smaller one.
"""

import shutil
import subprocess
import sys
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil
from evidence import Figure, at_most, measured, read
from playwright.sync_api import Page, sync_playwright
from sqlalchemy import insert, select
from virtual.agent import name_of
from virtual.local_fleet import NETWORK, LocalFleet

from bench.harness import console, finish, limited, options, progress, scratch, wait
from bitfleet.aggregator.models.classes.lists import ClassList
from bitfleet.aggregator.storage import entries, history
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import (
    MAIN,
    Device,
    Energy,
    Export,
    Model,
    Pause,
    Round,
    RoundState,
    Task,
    TaskState,
    Update,
)
from bitfleet.common.installation import installed_version
from bitfleet.protocol.wire.messages import TELEMETRY_S
from bitfleet.simulation.local.in_process import BIRTH, PRECISIONS
from bitfleet.simulation.local.processes import AggregatorApi, ProcessFleet, cpu_s

MAX_SHOWN_S: Final = at_most(1)
MAX_CORE_PERCENT: Final = at_most(5)
MAX_GROWTH: Final = at_most(1.05)
MAX_REDRAW_S: Final = at_most(0.16)
MAX_ENERGY: Final = at_most(1.5)
"""The allowed growth in CPU time per entry with four times as many entries. Quadratic work gives 4."""
SETTLE_S: Final = 60
OPENINGS: Final = 5
CHANGES: Final = 8
CHANGE_EVERY_S: Final = 2.0
"""Longer than the time for which the page batches changes before it redraws."""
PAGES: Final = {
    "overview": "/",
    "devices": "/devices",
    "device": f"/devices/{name_of(1)}",
    "rounds": "/rounds",
    "models": "/models",
    "agents": "/agents",
}

TRAINED: Final = 25
"""Devices that take part in each round."""
ROUND_S: Final = 1200.0
DAYS: Final = 28
INTEGER: Final = PRECISIONS[1:]
CLASSES: Final = [str(number) for number in range(10)]


def main() -> None:
    arguments = _arguments()
    if arguments.minutes:
        watched = limited(_watched(arguments, scratch()), arguments)
    else:
        watched = [each for each in read(arguments.json) if each.name.startswith("online.")]
    figures = [*watched, *limited(_redrawn(arguments, scratch()), arguments)]
    finish(arguments, figures, ("jinja2", "sqlalchemy", "playwright"))


@contextmanager
def _browser(api: AggregatorApi) -> Iterator[Page]:
    with sync_playwright() as playwright:
        program = shutil.which("chromium") or shutil.which("chromium-headless-shell")
        browser = playwright.chromium.launch(executable_path=program, args=["--no-sandbox", "--disable-gpu"])
        page = browser.new_page(viewport={"width": 1440, "height": 900}, base_url=api.url)
        page.request.get(api.sign_in_link(), max_redirects=0)  # sets the cookie, and loads nothing of the page
        yield page
        browser.close()


def _shown_s(page: Page, path: str = "/") -> float:
    """Return the seconds until the page shows its content."""
    began_s = time.perf_counter()
    page.goto(path, wait_until="commit")
    page.locator("#main h1").wait_for()
    return time.perf_counter() - began_s


# --- online devices ---


def _watched(arguments: Namespace, folder: Path) -> Iterator[Figure]:
    job = {"architecture": NETWORK, "rounds": 0, "min_devices": arguments.agents + 1}
    with LocalFleet(folder / "online", job, {"page": True}) as fleet:
        with console.status("devices join"):
            fleet.populate(arguments.agents, reports=True)
        process = psutil.Process(fleet.aggregator.pid)
        with _browser(fleet.api) as page:
            shown_s = [_shown_s(page) for _ in range(OPENINGS)]
            wait(5 if arguments.quick else SETTLE_S, "waiting for the fleet to go idle")
            samples = [(time.monotonic(), cpu_s(process), process.memory_info().rss / 1e6)]
            for _ in progress(range(arguments.minutes), "minutes with the page open"):
                time.sleep(60)
                fleet.check()
                samples.append((time.monotonic(), cpu_s(process), process.memory_info().rss / 1e6))
            there = page.get_by_text(f"of {arguments.agents}").first.inner_text()
    (begun_s, before_s, _), (ended_s, after_s, _) = samples[0], samples[-1]
    held_mb = [sample[2] for sample in samples]
    note = f"{there} devices online, each with telemetry every {TELEMETRY_S:.0f} s; {arguments.minutes} minutes"

    told = f"the first page, at its fastest; median {median(shown_s):.2f} s beside other work on the machine"
    yield measured("online.shown", min(shown_s), "s", MAX_SHOWN_S, told, of=len(shown_s))
    core = 100 * (after_s - before_s) / (ended_s - begun_s)
    yield measured("online.core", core, "%", MAX_CORE_PERCENT, f"of one core; {note}")
    yield measured("online.memory", max(held_mb), "MB", note=note, of=len(held_mb))
    third = max(1, len(held_mb) // 3)
    growth = median(held_mb[-third:]) / median(held_mb[:third])
    yield measured("online.memory_growth", growth, "ratio", MAX_GROWTH, "last third over first", of=third)


# --- a long history ---


def _redrawn(arguments: Namespace, folder: Path) -> Iterator[Figure]:
    devices = arguments.devices
    rounds = arguments.rounds
    costs = {}
    for count in (rounds // 4, rounds):
        with _stored(folder / f"after-{count}", devices, count) as fleet:
            process = psutil.Process(fleet.aggregator.pid)
            if count == rounds:
                yield from _redraws(process, fleet.api)
            before_s = cpu_s(process)
            entries = _energy_entries(fleet.state)
            costs[count] = (cpu_s(process) - before_s) / entries
    note = f"CPU time of the aggregator per entry, after {rounds} rounds over {rounds // 4}"
    yield measured("energy.growth", costs[rounds] / costs[rounds // 4], "ratio", MAX_ENERGY, note)


def _stored(folder: Path, devices: int, rounds: int) -> ProcessFleet:
    """Return a fleet with a long history, ready to start. Its first start only creates the database."""
    fleet = ProcessFleet(folder, {"architecture": NETWORK, "rounds": 0}, {"page": True})
    with fleet, console.status(f"storing {devices} devices and {rounds} rounds"):
        fleet.aggregator.stop()
        with closing(Store(fleet.state / DATABASE)) as store:
            store_fleet(store.of(MAIN), devices, rounds)
    (fleet.state / "endpoint.json").unlink()
    return fleet


def _redraws(process: psutil.Process, api: AggregatorApi) -> Iterator[Figure]:
    _changes_s(process, api)  # the first ones take longer
    bare_s = _changes_s(process, api)
    for name, path in PAGES.items():
        with _browser(api) as page:
            _shown_s(page, path)
            page.wait_for_load_state("networkidle")
            time.sleep(CHANGE_EVERY_S)
            redraw_s = (_changes_s(process, api) - bare_s) / CHANGES
        yield measured(f"{name}.redraw", redraw_s, "s", MAX_REDRAW_S, "CPU time of the aggregator", of=CHANGES)


def _changes_s(process: psutil.Process, api: AggregatorApi) -> float:
    """Rename devices one by one, and return the aggregator's CPU time."""
    before_s = cpu_s(process)
    for number in progress(range(CHANGES), "changes", transient=True):
        api.put(f"/api/v1/devices/{name_of(number)}/name", {"name": f"renamed {time.time():.0f}"})
        time.sleep(CHANGE_EVERY_S)
    return cpu_s(process) - before_s


def _energy_entries(state: Path) -> int:
    command = [str(Path(sys.executable).with_name("bitfleet")), "energy", "--json", "--state", str(state)]
    printed = subprocess.run(command, check=True, capture_output=True).stdout
    return printed.count(b'"purpose"')


def _arguments() -> Namespace:
    parser = options(__doc__, quick="50 and 250 devices, 100 rounds, a minute with the page open")
    parser.add_argument(
        "--minutes",
        type=int,
        help="how long the first page stays open (default 20); 0 keeps its figures from the JSON file",
    )
    arguments = parser.parse_args()
    arguments.agents, arguments.devices, arguments.rounds = (50, 250, 100) if arguments.quick else (1000, 5000, 2000)
    if arguments.minutes is None:
        arguments.minutes = 1 if arguments.quick else 20
    return arguments


def store_fleet(store: Store, devices: int, rounds: int, days: int = DAYS) -> None:
    """Add online devices with `days` of history and finished rounds, and pause the job.

    Each round has `TRAINED` updates and a model. An aggregator must have opened `store` once, to create the first
    model.
    """
    now = time.time()
    with store.transaction() as session:
        digest = session.scalar(select(Model.digest).where(Model.version == 0))
    ids = [name_of(index) for index in range(devices)]
    tables = defaultdict[Any, list[dict[str, Any]]](list)
    tables[Device] = [_device(name, index, now, rounds) | {"model_digest": digest} for index, name in enumerate(ids)]
    for number in range(1, rounds + 1):
        trained = [ids[(7 * number + place) % devices] for place in range(TRAINED)]
        for table, row in _round(number, now - ROUND_S * (rounds + 1 - number), trained, digest):
            tables[table].append({**row, "job": MAIN})
    for table, rows in tables.items():
        with store.transaction() as session:
            session.execute(insert(table), rows)
    with store.transaction() as session:
        session.add(Pause(job=MAIN, because=""))
        entries.CLASS_LIST.put(session, asdict(ClassList(tuple(CLASSES), False)), MAIN)
        for day in range(days):
            for name in ids:
                history.add(
                    session,
                    now - day * history.DAY_S,
                    MAIN,
                    name,
                    offers=1,
                    updates=1,
                    accuracy=0.6,
                    sent_bytes=350_000,
                    inference_modelled_mj=1e5,
                )


def _round(number: int, at: float, trained: Sequence[str], digest: str | None) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield the rows of a finished round that was opened `at` this time, each with its table."""
    times = {"opened_at": at, "deadline_at": at + 900.0, "closed_at": at + 600.0}
    yield Round, {"number": number, "state": RoundState.ANNOUNCED, "base_version": number - 1, **times}
    yield Model, {"version": number, "digest": digest, "made_at": at + 600.0}
    file = {"version": number, "digest": digest, "model_bytes": 3_000_000, "accuracy": 0.9, "pictures": 500}
    for precision in INTEGER:
        yield Export, {**file, "precision": precision}
    coding = {"precision": "W8A8", "recipe": "sign", "base": "", "nonce": b"", "offer": b""}
    receipt = {"accepted": True, "digest": digest, "merged": number, "received_at": at + 300.0}
    figures = {"payload_bytes": 350_000, "fp32_bytes": 11_170_000, "samples": 100, "loss": 1.0, "accuracy": 0.6}
    spent = {"train_s": 80.0, "energy_mj": 4e4, "energy_source": "modelled"}
    for name in trained:
        task = f"{number}-{name}"
        whose = {"round": number, "device": name}
        yield Task, {"id": task, "state": TaskState.ACCEPTED, **whose, **coding}
        yield Update, {"task": task, **whose, **receipt, **figures, **spent}
        for purpose in ("training", "inference", "up", "down"):
            yield Energy, {"purpose": purpose, "source": "modelled", "energy_mj": 1e4, **whose}


def _device(name: str, index: int, now: float, version: int) -> dict[str, Any]:
    birth = {name: value.hex() if isinstance(value, bytes) else value for name, value in asdict(BIRTH).items()}
    birth |= {"samples": 100, "classes": CLASSES, "class_source": "folders", "version": installed_version()}
    telemetry = {"lifecycle": "IDLE", "sent_bytes": 10**8, "received_bytes": 10**9, "model_version": version}
    needs: list[dict[str, Any]] = [
        {"precision": precision, "energy_mj": 2.0, "source": "modelled", "j_per_day": 150.0, "exceeds": []}
        for precision in INTEGER
    ]
    precision = INTEGER[index % len(INTEGER)]
    return {
        "id": name,
        "public_key": index.to_bytes(32, "big"),
        "joined_at": now - DAYS * history.DAY_S,
        "seen_at": now - 10.0,
        "status": "online",
        "session": 1,
        "birth": birth,
        "telemetry": telemetry,
        "precision": precision,
        "reason": f"{precision} is the most accurate that it can run",
        "decision": {"needs": needs, "feasible": True, "doubts": []},
    }

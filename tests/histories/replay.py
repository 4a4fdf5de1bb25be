"""Shows whether a change to the code has changed what aggregators decide.

    scripts/replay --record    before the change: play a fixed history of each kind of fleet, and keep its transcript
    scripts/replay             after it: play them again, and print what differs

A transcript has each task and each model that a device was offered, with its rung and SHA-256. Digests depend on the
processor and the libraries, so transcripts stay on this machine, in build/replay. The kind `leaves` needs PostgreSQL.
"""

import logging
import sys
from argparse import ArgumentParser, RawDescriptionHelpFormatter
from dataclasses import fields
from difflib import unified_diff
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from histories.fixed import HISTORIES

from bitfleet.export import check
from bitfleet.protocol.wire.messages import Classes, Message, ModelOffer, Offer, RoundState
from bitfleet.simulation.local.in_process import Aggregator

FOLDER = Path(__file__).parents[2] / "build" / "replay"
DECISIONS = (Offer, ModelOffer, RoundState, Classes)
LEFT_OUT = frozenset({"task", "nonce", "round_id", "reason", "question"})
"""Random ids, and wording."""
LEFT_OUT_WITH_LEAVES = LEFT_OUT | {"deadline_s"}
"""A leaf takes the time that is left from PostgreSQL's real clock."""
SHOWN_LINES = 40
VERSION = "0.1.0.20270108.110241"
"""Stands in for the installed version, which each model file states, and which would change every digest."""


def transcript(kind: str) -> list[str]:
    """Play a fixed history, and return a line for each decision that the aggregators have sent."""
    lines = []
    left_out = LEFT_OUT_WITH_LEAVES if kind == "leaves" else LEFT_OUT
    send = Aggregator.send

    def note_and_send(aggregator: Aggregator, device: str, message: Message) -> None:
        if isinstance(message, DECISIONS):
            lines.append(f"{device or 'all'}: {_described(message, left_out)}")
        send(aggregator, device, message)

    with (
        patch.object(Aggregator, "send", note_and_send),
        patch.object(check, "installed_version", lambda: VERSION),
        TemporaryDirectory() as folder,
    ):
        HISTORIES[kind](Path(folder))
    return lines


def _described(message: Message, left_out: frozenset[str]) -> str:
    """Fields with their default are left out, so that a new field changes no transcript."""
    words = [type(message).__name__]
    for field in fields(message):
        value = getattr(message, field.name)
        if field.name not in left_out and value != field.default:
            words.append(f"{field.name}={value.hex() if isinstance(value, bytes) else value}")
    return " ".join(words)


def main() -> None:
    parser = ArgumentParser("scripts/replay", description=__doc__, formatter_class=RawDescriptionHelpFormatter)
    parser.add_argument("--record", action="store_true", help="keep the transcripts instead of comparing them")
    parser.add_argument("--kinds", nargs="+", choices=list(HISTORIES), default=list(HISTORIES))
    parser.add_argument("--folder", type=Path, default=FOLDER, help="where the transcripts are kept")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    files = {kind: options.folder / f"{kind}.txt" for kind in options.kinds}
    if options.record:
        options.folder.mkdir(parents=True, exist_ok=True)
        for kind, file in files.items():
            file.write_text("\n".join(transcript(kind)))
            print(f"{kind}: recorded")
    elif missing := [file for file in files.values() if not file.exists()]:
        parser.error(f"{missing[0]} is missing: run scripts/replay --record before your change")
    else:
        changed = [kind for kind, file in files.items() if _report_changes(kind, file)]
        sys.exit(bool(changed))


def _report_changes(kind: str, file: Path) -> bool:
    today = transcript(kind)
    changes = list(unified_diff(file.read_text().splitlines(), today, "recorded", "today", n=1, lineterm=""))
    print(f"{kind}: {'changed' if changes else 'unchanged'}, {len(today)} decisions")
    for line in islice(changes, SHOWN_LINES):
        print(line)
    return bool(changes)


if __name__ == "__main__":
    main()

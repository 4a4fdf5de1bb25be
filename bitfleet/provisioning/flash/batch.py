"""Prepares many cards from a table of names and groups. Each card gets its own token.

    device,group
    pi-01,kitchen
    pi-02,cellar

`<folder>/<device>/bitfleet.toml` goes onto the boot partition of each card. After an interruption, run the same command
again: a device that has its file keeps its token, unless its group or the aggregator changed.
"""

import csv
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.members.display_names import checked
from bitfleet.common.files.outputs import make_output_folder, write_outputs
from bitfleet.common.files.writing import OWNER_ONLY
from bitfleet.common.spelling import spell
from bitfleet.common.text_files import IN_EXCEL, NotText, text_of
from bitfleet.datasets.sheet import DELIMITERS, numbered_rows
from bitfleet.edge.system.first_boot import NAME, BootFile
from bitfleet.protocol.errors import LocalProtocolError
from bitfleet.protocol.wire.topics import check_name
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.flash.identity import Fleet

COLUMNS = ("device", "group")
GROUP = "group"
"""The file that records which group a card's token is for."""
WRITTEN = "written"
"""The marker file of a card that has been written."""


@dataclass(frozen=True, slots=True)
class Card:
    """One row of the table."""

    device: str
    group: str


def read_cards(table: Path) -> list[Card]:
    """Read and check the table. It may use any common spreadsheet delimiter and have extra columns."""
    cards: dict[str, Card] = {}
    try:
        for number, row in _rows(table):
            check_name(row["device"], "device")
            group = checked(row["group"], "group")
            if row["device"] in cards:
                raise FlashError(f"{table}, line {number}: device {row['device']} is listed twice")
            cards[row["device"]] = Card(row["device"], group)
    except (LocalProtocolError, CommandRefused) as error:
        raise FlashError(f"{table}, line {number}: {error}") from error
    except NotText as error:
        raise FlashError(f"{table}: {error} {IN_EXCEL}") from error
    except csv.Error as error:
        raise FlashError(f"{table}: {error}") from error
    if not cards:
        raise FlashError(f"{table} has only a header: expected a row for each card")
    return list(cards.values())


def _rows(table: Path) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield the line number of each row below the header, and its cells by column name."""
    text = text_of(table.read_bytes())
    for delimiter in DELIMITERS:
        rows = numbered_rows(text, delimiter)
        headers = ([cell.lower() for cell in cells] for _, cells in rows)
        if names := next((header for header in headers if set(COLUMNS) <= set(header)), None):
            break
    else:
        raise FlashError(f"{table}: {'no header' if text.strip() else 'the file is empty'}: expected device,group")
    for number, cells in rows:
        row = dict.fromkeys(names, "") | dict(zip(names, cells, strict=False))
        if [cell.lower() for cell in cells] != names:  # tables that were joined repeat their header
            yield number, row


def identities(
    cards: list[Card], folder: Path, fleet: Fleet, days: float, settings: Mapping[str, Any]
) -> Iterator[tuple[Card, Path]]:
    """Yield each card with its boot file. Write the file if it is missing, or if the table or an option changed."""
    for card in cards:
        path = folder / card.device / NAME
        token = _kept_token(path, card, fleet)
        if not token or BootFile(fleet.url, token, card.device, settings).dump() != path.read_bytes():
            if path.with_name(WRITTEN).exists():
                raise FlashError(
                    f"{card.device}: its card was already written for another group, aggregator or other settings:"
                    f" remove {path.parent} to write it again; to move a device that has joined, run"
                    f" '{spell('group', card.device, 'GROUP')}'"
                )
            token = token or fleet.join_token(days=days, group=card.group, note=f"card of {card.device}")
            make_output_folder(folder)
            path.parent.mkdir(exist_ok=True, mode=0o700)
            files = {
                path.with_name(".gitignore"): b"*\n",  # the token must not get into a repository
                path: BootFile(fleet.url, token, card.device, settings).dump(),
                path.with_name(GROUP): card.group.encode(),
            }
            write_outputs(files, mode=OWNER_ONLY)
        yield card, path


def _kept_token(path: Path, card: Card, fleet: Fleet) -> str:
    """The token of a boot file that an earlier run wrote for the same group and aggregator; empty if there is none."""
    if not path.exists():
        return ""
    group = path.with_name(GROUP)
    before = BootFile.parse(path.read_bytes())
    moved = group.exists() and group.read_text(encoding="utf-8") != card.group
    return "" if moved or before.aggregator != fleet.url else before.token

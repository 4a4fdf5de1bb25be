"""Tables of leaf aggregators for the pages of their root."""

from collections.abc import Sequence

from bitfleet.aggregator.api.views.fleet import LeafView
from bitfleet.aggregator.api.views.rounds import LeafPart
from bitfleet.aggregator.dashboard import words
from bitfleet.aggregator.dashboard.parts import Column, badge, card, link, small, table, when


def show_leaves(leaves: Sequence[LeafView], page: str = "") -> None:
    """List the leaves. Each name links to `page` on that leaf, by default the overview."""

    def name(leaf: LeafView) -> object:
        return link(leaf.name, f"/leaves/{leaf.name}/{page}") if leaf.is_there else leaf.name

    columns: list[Column[LeafView]] = [
        Column("Leaf", name),
        Column("State", lambda leaf: badge("online") if leaf.is_there else badge("refused", "away")),
        Column("Devices online", lambda leaf: f"{leaf.online:,} of {leaf.devices:,}", number=True),
        Column("Problems", lambda leaf: str(leaf.problems), number=True),
        Column("Version", lambda leaf: leaf.version, number=True),
        Column("Last seen", lambda leaf: when(leaf.seen_at), number=True),
    ]
    with card("Leaf aggregators", classes="w12 flush"):
        table(leaves, columns)


def show_parts(parts: Sequence[LeafPart], number: int) -> None:
    """List what each leaf did in round `number`."""

    def name(part: LeafPart) -> object:
        return link(part.leaf, f"/leaves/{part.leaf}/rounds/{number}") if part.received_at else part.leaf

    columns: list[Column[LeafPart]] = [
        Column("Leaf", name),
        Column("Update", lambda part: badge(part.state, words.ANSWERS[part.state])),
        Column("Devices", lambda part: f"{part.devices:,}", number=True),
        Column("Updates", lambda part: f"{part.updates:,}" if part.received_at else words.NOTHING, number=True),
        Column("Pictures", lambda part: f"{part.samples:,}" if part.received_at else words.NOTHING, number=True),
        Column("Received", lambda part: when(part.received_at, "at"), number=True),
        Column("Note", lambda part: small(part.note), wide=True),
    ]
    with card("What each leaf aggregator sent", classes="w12 flush"):
        table(parts, columns)

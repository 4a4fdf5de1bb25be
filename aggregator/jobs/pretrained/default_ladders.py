"""The rungs of a job that does not set `precisions`, and what a later release has added to them."""

from collections.abc import Sequence
from math import ceil
from typing import Final

from bitfleet.aggregator.jobs.pretrained.layout import has_layout
from bitfleet.export.read_back import EIGHT_BITS
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.networks import pretrained_of
from bitfleet.protocol.networks.pretrained import PretrainedNetwork

PIXEL_STEP: Final = 8

Ladder = Sequence[tuple[str, int]]
"""Precisions with their input widths, the most accurate first."""


def default_rungs(network: Architecture | None) -> list[str]:
    """Return the default rungs, scaled to the network's input size."""
    if network is None or not has_layout(network) or (known := pretrained_of(network.spec)) is None:
        return ["W8A8", "W4A8"]
    return _scaled(known.ladder, known, network)


def rungs_below(ladder: Ladder, precision: str, width: int) -> list[str]:
    """Return the rungs of a job that starts from a lower rung's file, whose network is `width` pixels wide."""
    own = precision, width
    later = ladder[ladder.index(own) + 1 :] if own in ladder else ()
    below = [(name, pixels) for name, pixels in later if pixels <= width]
    return _names([(str(EIGHT_BITS), width), own, *below], width)


def extend_stored(rungs: Sequence[str], network: Architecture) -> list[str]:
    """Return today's default rungs in place of an earlier release's. Other rungs are returned as they are."""
    return next((today for earlier, today in _changes(network) if earlier == list(rungs)), list(rungs))


def before_extension(rungs: Sequence[str], network: Architecture) -> list[str]:
    """Undo `extend_stored`."""
    return next((earlier for earlier, today in _changes(network) if today == list(rungs)), list(rungs))


def _changes(network: Architecture) -> list[tuple[list[str], list[str]]]:
    """Pair the earlier default rungs with today's, for each start that a job with this network can have."""
    known = pretrained_of(network.spec)
    if known is None or not known.earlier_ladder:
        return []
    width = network.input_shape[-1]
    changes = [(_scaled(known.earlier_ladder, known, network), _scaled(known.ladder, known, network))]
    for precision, pixels in known.earlier_ladder[1:]:
        if pixels == width:
            earlier = rungs_below(known.earlier_ladder, precision, width)
            changes.append((earlier, rungs_below(known.ladder, precision, width)))
    return changes


def _scaled(ladder: Ladder, known: PretrainedNetwork, network: Architecture) -> list[str]:
    width = network.input_shape[-1]
    step = network.layers[0].kernel if network.is_frozen else PIXEL_STEP  # a transformer takes whole patches
    return _names([(name, step * ceil(usual * width / (known.pixels * step))) for name, usual in ladder], width)


def _names(ladder: Ladder, width: int) -> list[str]:
    return list(dict.fromkeys(f"{name}@{pixels}" if pixels < width else name for name, pixels in ladder))

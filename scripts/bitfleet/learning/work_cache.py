"""The folder of the user's cache in which `learn` keeps its work, and the keys of that work."""

import re
from collections.abc import Mapping
from functools import cache as once
from pathlib import Path
from typing import Final

from bitfleet import datasets, edge
from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.aggregator.jobs.pretrained.cache import CachedResults
from bitfleet.common.files.cache import WORK
from bitfleet.edge.inference.session import runtime
from bitfleet.export.cache_folder import source_digest
from bitfleet.export.read_back import exported_facts

LEARNED: Final = CachedResults(WORK, max_bytes=400_000_000)
"""Enough for 20,000 pictures with their flips, in four networks. Features reveal what pictures show."""


def work_key(*inputs: str | bytes) -> str:
    """Hash the inputs of a result, together with all the code that computes it."""
    return cache.key_of(_device_code(), *inputs)


@once
def _device_code() -> str:
    return f"{source_digest(datasets, edge)} {runtime().__version__}"


def features_key(facts: Mapping[str, str], pictures: str) -> str:
    """Return the key of the features that a file with this metadata computes for a source of pictures."""
    return work_key("features", facts.get("backbone", ""), *_rung_of(facts), pictures.encode(errors="surrogateescape"))


def start_features(start: Path | None, facts: Mapping[str, str], pictures: str) -> bytes | None:
    """Return the stored features of a fleet's start file, if the fleet's file with these `facts` has its backbone."""
    of_start = exported_facts(start) if start and "trained" not in facts else {}
    is_same = "backbone" in of_start and _rung_of(of_start) == _rung_of(facts)
    return LEARNED.get(features_key(of_start, pictures)) if is_same else None


def _rung_of(facts: Mapping[str, str]) -> tuple[str, str]:
    return facts.get("precision", ""), re.sub(r"classes=\d+", "", facts["architecture"])

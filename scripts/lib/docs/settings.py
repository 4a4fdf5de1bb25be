"""The tables of settings. Keys and defaults come from the code, and each key's explanation from the page itself."""

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any

from bitfleet.aggregator import config as aggregator
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.rounds import kinds
from bitfleet.edge.settings import config
from bitfleet.edge.settings.camera import CameraConfig
from docs.markdown import table, wrapped


def parts(page: str) -> dict[str, str]:
    scratch = aggregator.load(overrides={"job": {"architecture": aggregator.EXAMPLE_NETWORK}}, environment={})
    of_aggregator = _defaults(scratch)
    del of_aggregator["job"], of_aggregator["jobs"]
    of_agent = _defaults(config.read_config()) | {"device": "the host's name", "aggregator": "none"}
    camera = CameraConfig()
    of_camera = _defaults(camera) | {"region": _shown(camera.region[""].box)}
    variables = ", ".join(_variable(name, key) for name, key in aggregator.ENVIRONMENT.items())
    return {
        "aggregator": _table(_meanings(page, "Aggregator", of_aggregator), of_aggregator),
        "variables": wrapped(f"These variables set the key of the same name: {variables}."),
        **_job_parts(page, scratch.job),
        "agent": _table(_meanings(page, "Agent", of_agent), of_agent),
        "camera": _table(_meanings(page, "Camera", of_camera), of_camera),
    }


def _variable(name: str, key: str) -> str:
    return f"`{name}`" if name == f"BITFLEET_{key.upper()}" else f"`{name}` (for `{key}`)"


def _job_parts(page: str, scratch_job: Job) -> dict[str, str]:
    pretrained_job = aggregator.usual_job({})
    pretrained = _read_by(pretrained_job) | {"architecture": "none", "thresholds": "`{}`"}
    scratch = _read_by(scratch_job) | {"architecture": "none"}
    differing = {key for key in pretrained.keys() & scratch.keys() if pretrained[key] != scratch[key]}
    shown = scratch | pretrained | {key: f"{pretrained[key]}; from scratch {scratch[key]}" for key in differing}
    sections: dict[str, dict[str, str]] = {"every job": {}, "pretrained": {}, "fine-tuning": {}, "from scratch": {}}
    for key, text in _meanings(page, "Job", _defaults(scratch_job)).items():
        if key not in scratch:
            sections["pretrained"][key] = text
        elif key not in pretrained:
            sections["from scratch"][key] = text
        else:
            sections["every job" if key in kinds.SHARED else "fine-tuning"][key] = text
    started = ", ".join(f"`{key} = {json.dumps(value)}`" for key, value in defaults.STARTED.items())
    tables = {name: _table(meanings, shown) for name, meanings in sections.items()}
    return tables | {"weights file": f"These defaults differ: {started}."}


def _read_by(job: Job) -> dict[str, str]:
    """Return the defaults of the keys that affect this kind of job."""
    read = kinds.SHARED.union(*(kind.settings(job) for kind in kinds.of_job(job)))
    return {key: value for key, value in _defaults(job).items() if key in read}


def _defaults(settings: Any) -> dict[str, str]:
    return {field.name: _shown(getattr(settings, field.name)) for field in fields(settings)}


def _shown(value: object) -> str:
    """Write a value as in a settings file."""
    if value is None:
        return "none"
    if isinstance(value, Path) and value.is_relative_to(Path.home() / ".local"):
        value = "~" / value.relative_to(Path.home())
    return f"`{json.dumps(value, default=str)}`"


def _meanings(page: str, heading: str, keys: Collection[str]) -> dict[str, str]:
    """Read the explanations in a section of the page, in its order. Those of other keys are dropped.

    Raises:
        ValueError: a key has no row yet.
    """
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    rows = dict(re.findall(r"^\| `([a-z_0-9]+)` \|.*\| ([^|]+) \|$", section, re.MULTILINE))
    if missing := set(keys) - set(rows):
        raise ValueError(f"settings.md, {heading}: add a row that explains each of {sorted(missing)}")
    return {key: text for key, text in rows.items() if key in keys}


def _table(meanings: Mapping[str, str], shown: Mapping[str, str]) -> str:
    return table(["key", "default", "meaning"], ([f"`{key}`", shown[key], text] for key, text in meanings.items()))

"""The systems that `compare` runs in pretrained fleets, as options of `simulate`."""

from collections.abc import Iterator, Sequence
from typing import Final

from bitfleet.aggregator.jobs.presets import Preset
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.protocol.model.precision import Precision, join
from bitfleet.protocol.model.rungs import needs_training
from bitfleet.simulation.comparison import DEFAULT, PLAIN, System, preset_of

SHARED: Final = (TOP, Precision(4, 8))
"""The ends of the range that one training serves. A third rung would make it longer than the other systems'."""


def systems_for(presets: Sequence[str], precisions: Sequence[Precision]) -> Iterator[System]:
    """Yield plain averaging, the defaults and the presets. `precisions` replaces those of presets that quantize."""
    yield System(PLAIN, {"recipe": "fp32", "downlink": "fp32"})
    yield System(DEFAULT, {})
    for name in dict.fromkeys(presets):
        if not (preset := preset_of(name)).precisions:
            yield System(name, {"preset": name})
            continue
        yield from (System(name, {"preset": name, "precision": each}) for each in trainings_of(preset, precisions))


def trainings_of(preset: Preset, precisions: Sequence[Precision]) -> list[str]:
    """Return the `precision` of each fleet that a quantizing preset needs. Rungs below four bits train alone."""
    if len(preset.precisions) == 1:
        return list(map(str, precisions or preset.precisions))
    together = [each for each in precisions or SHARED if not needs_training(each)]
    alone = [str(each) for each in precisions if needs_training(each)]
    return [join(together), *alone] if together else alone

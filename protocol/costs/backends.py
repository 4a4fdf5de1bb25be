"""Choose how a device runs a model, from what it has measured (BF-180).

The allocator applies this rule. So does a device, until it hears the allocator's choice.
"""

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from bitfleet.protocol.wire.messages import Backend, EnergySource

CPU: Final = "cpu"
PROVIDERS: Final = (CPU, "tensorrt", "cuda", "openvino-gpu", "openvino-npu", "openvino")
WORTHWHILE: Final = 0.9
"""An accelerator is not exact, so it must take less than this share of the CPU's time or energy."""
NOISE: Final = 0.05
"""Of thread counts whose energy is this close to the least, the lowest is used."""


class Choice(NamedTuple):
    """The provider for inference, and the threads for all work on the CPU."""

    provider: str
    threads: int

    def __str__(self) -> str:
        return f"{self.provider}:{self.threads}"

    def runs(self, backend: Backend) -> bool:
        is_same = backend.provider == self.provider and (self.provider != CPU or backend.threads == self.threads)
        return is_same and not backend.problem


def choose(backends: Sequence[Backend], *, saves_energy: bool, max_latency_ms: float | None) -> Choice | None:
    """Choose among the backends of one precision. None if there is none for the CPU."""
    limit_ms = max_latency_ms or inf
    working = [each for each in backends if not each.problem]
    cpus = sorted((each for each in working if each.provider == CPU), key=lambda each: each.threads)
    if not cpus:
        return None
    cpus = [each for each in cpus if each.latency_ms <= limit_ms] or [min(cpus, key=lambda each: each.latency_ms)]
    least_mj = min(each.energy_mj for each in cpus)
    cpu = next(each for each in cpus if each.energy_mj <= (1 + NOISE) * least_mj) if saves_energy else cpus[-1]

    def rank(each: Backend) -> tuple[bool, bool, float]:
        cost = each.energy_mj if saves_energy else each.latency_ms
        if each is not cpu:  # modelled energy leaves out what an accelerator draws
            cost = inf if saves_energy and each.source is EnergySource.MODELLED else cost / WORTHWHILE
        return not each.pinned, each.latency_ms > limit_ms, cost

    return Choice(min([cpu, *(each for each in working if each.provider != CPU)], key=rank).provider, cpu.threads)

"""The rungs that a job can make on request, besides those in its setting `precisions`."""

import re

from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.export.graph import is_signed_recode
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import OF_AGENTS, Precision
from bitfleet.protocol.model.rung_names import network_title, parse_typed, stored_name
from bitfleet.protocol.model.rungs import Resized, network_of, precision_of


def integer_bits(typed: str) -> int | None:
    """Return the weight bits of a name such as `int4`. None for other names."""
    match = re.fullmatch(r"int([1-8])", typed.lower())
    return int(match[1]) if match else None


def parse_possible(typed: str, job: Job) -> Precision:
    """Read a rung, or fp32, in either case. Raises CommandRefused if the job cannot make it."""
    network = job.network
    name = stored_name(typed, network)
    supported = list(map(str, _supported_precisions(network)))
    if stored_name(typed.partition("@")[0], network) not in supported:
        expected = f"expected one of {', '.join(supported)}, or a short name such as int8"
        raise CommandRefused(Fault.NOT_FOUND, f"{network_title(network)} has no precision {typed[:32]!r}: {expected}")
    try:
        rung = parse_typed(name)
        objection = _size_objection(rung, network) if isinstance(rung, Resized) else ""
    except ProtocolError as error:
        raise CommandRefused(Fault.NOT_FOUND, str(error)) from error
    if objection:
        raise CommandRefused(Fault.NOT_FOUND, f"rung {typed!r}: {objection}")
    if why := job.strategy.why_no_rung(rung):
        raise CommandRefused(Fault.CONFLICT, f"rung {typed!r}: {why}")
    return rung


def rungs_at_precision(typed: str, job: Job) -> list[Precision]:
    """Give a precision the input sizes of the job's rungs that have at most its bits. Raises CommandRefused.

    A name such as `int2` takes their activations too.
    """
    bits = integer_bits(typed)
    if bits is not None:
        wanted = Precision(bits, _rungs_with_at_most(bits, job)[0].activation_bits), Precision(bits, 8)
        typed = next((str(each) for each in wanted if each in _supported_precisions(job.network)), typed)
    precision = parse_possible(typed, job)
    if precision.is_float or "@" in typed:
        return [precision]
    sizes = (network_of(rung, job.network).input_shape[-1] for rung in _rungs_with_at_most(precision.weight_bits, job))
    return [parse_possible(f"{precision}@{pixels}", job) for pixels in dict.fromkeys(sizes)]


def _rungs_with_at_most(bits: int, job: Job) -> list[Precision]:
    return [rung for rung in job.rungs if rung.weight_bits <= bits] or [job.rungs[-1]]


def _supported_precisions(network: Architecture) -> list[Precision]:
    if network.is_frozen:
        return [TOP]
    precisions = map(Precision.parse, OF_AGENTS)
    return [each for each in precisions if each.activation_bits >= 8 or _can_narrow_activations(network, each)]


def _can_narrow_activations(network: Architecture, precision: Precision) -> bool:
    """MobileNetV2 keeps eight bits everywhere. Signed activations need a zero that only training finds."""
    has_narrow = any(network.activation_bits(scale, precision) < 8 for scale in network.scales)
    return has_narrow and not any(map(is_signed_recode, network.at(precision).layers))


def _size_objection(rung: Resized, network: Architecture) -> str:
    width = network.input_shape[-1]
    if rung.pixels >= width:
        return f"expected at most the network's {width} pixels"
    if rung.is_float or network_of(rung, network).layers[-1].weight_shape != network.layers[-1].weight_shape:
        return f"{precision_of(rung)} exists only at the network's {width} pixels"
    return ""

"""Take the trained weights out of a global model, and put them back (`protocol.model.method`)."""

from bitfleet.aggregator.merge.global_model import GlobalModel, shared_specs
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.method import trained_part, with_trained_parts


def part_of(model: GlobalModel, trained: Architecture) -> GlobalModel:
    """Return a model of the trained network."""
    shared = {spec.name: trained_part(model.shared[spec.name], spec.shape) for spec in shared_specs(trained)}
    return GlobalModel(trained.spec, shared, model.profiles)


def with_part(model: GlobalModel, part: GlobalModel) -> GlobalModel:
    """Return `part`, completed by the frozen weights of `model`."""
    if part.architecture == model.architecture:
        return part
    return GlobalModel(model.architecture, with_trained_parts(model.shared, part.shared), part.profiles)

"""What `learn --start` does differently with a model that bitfleet wrote. It takes the backbone, and solves again."""

from bitfleet.aggregator.jobs.pretrained.own_model import OwnModel
from bitfleet.errors import Error
from bitfleet.protocol.classifier.metadata import describe_losses
from bitfleet.protocol.model.rungs import network_name, network_title
from bitfleet.protocol.wire.messages import Birth
from bitfleet.simulation.local.steps import Steps


def own_rung(start: OwnModel) -> str | None:
    """Return the rung that computes the file's features exactly, unless that is the top one."""
    rung = str(start.precision)
    return rung if rung in start.rungs[1:] else None


def require_fit(start: OwnModel, network: str | None, *, train: bool) -> None:
    """Raise Error if the user has named another network than the file's, or asks for training that is impossible."""
    if train and start.network.is_frozen:
        raise Error(f"{network_title(start.network)} cannot be fine-tuned: leave out train")
    if network not in {None, network_name(start.network)}:
        raise Error(f"{start.path} holds a {network_title(start.network)}, not {network}: leave out the network")


def warn(start: OwnModel, birth: Birth, steps: Steps, *, compares: bool) -> None:
    for loss in describe_losses(start.path, start.facts, birth.classes, birth.samples):
        steps.warn(loss)
    if compares and start.is_fine_tuned:
        steps.warn(f"{start.path} may have learned from these pictures, so validation accuracies are upper bounds")

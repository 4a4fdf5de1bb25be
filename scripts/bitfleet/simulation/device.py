"""A simulated device: turns a base model payload into an update payload, with the agent's trainer and codec.

PyTorch takes over on an accelerator, and for the methods and precisions that no fleet has.
Both functions run in a worker process. Everything random follows from the run's seed, the round and the device, so
results depend neither on the process nor on interruptions.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from bitfleet.aggregator.jobs.privacy.accountant import Noise, noise_of_round
from bitfleet.datasets import Dataset
from bitfleet.edge.training.process import TRAINABLE, uses_engine
from bitfleet.edge.training.task import TrainingResult, TrainingTask
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, Payload, decode, encode, encode_with_feedback, header_seed
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.privacy import votes
from bitfleet.simulation.method_copies import CodecState
from bitfleet.simulation.partition import gather
from bitfleet.simulation.seeds import generator, seed_of
from bitfleet.simulation.setup import Setup


@dataclass(frozen=True, slots=True)
class Order:
    """A task for one device.

    Attributes:
        number: the round number, starting at 1.
        base: payload of the model to start from; its header names the precisions.
        fresh: whether activation steps are set from the first pictures.
        processor: the PyTorch device, such as `cpu`.
        recipe: the encoding of the update, if the task is to train.
        codec: the state of the device's own codec, if it has any. `Update` has the next one.
    """

    setup: Setup
    number: int
    device: int
    base: bytes
    fresh: bool
    processor: str
    recipe: str = ""
    codec: bytes = b""


@dataclass(frozen=True, slots=True)
class Update:
    """A device's answer: a payload, plus values that only the simulation sees.

    Attributes:
        samples: the number of pictures used.
        loss: mean training loss, in nats.
        residual: what the codec dropped, which the device keeps; empty without error feedback.
    """

    payload: bytes
    samples: int
    loss: float
    residual: Tensors
    codec: bytes = b""


def learn(order: Order, residual: Tensors, steps: Sequence[float] = ()) -> Update:
    """Train one round and encode the update, with the steps that were announced, if any.

    Moments are not measured: nothing reads them before the calibration that precedes an evaluation.
    """
    setup = order.setup
    base = decode(order.base)
    result = _train(order, base, _pictures(order), epochs=setup.epochs, moment_pictures=0)
    noise = noise_of_round(setup.job, order.number)
    if noise is not None:
        return Update(_voted(order, base.header, result.tensors, noise), 1, result.report.loss, {})
    recipe = Recipe.parse(order.recipe).in_round(order.number)
    seed = header_seed(recipe, seed_of(setup.seed, order.number, "codec"))
    header = replace(base.header, recipe=str(recipe), content=Content.DELTA, pictures=0, seed=seed)
    rng = generator(setup.seed, order.number, f"rounding {order.device}")
    attack = setup.attack_of(order.device)
    codec = CodecState(order.codec)
    with codec.in_use(setup.recipe):
        payload, residual = encode_with_feedback(header, attack.tensors(result.tensors, rng), residual, rng, steps)
    return Update(attack.payload(payload), result.report.samples, result.report.loss, residual, codec.data)


def _voted(order: Order, base: Header, update: Tensors, noise: Noise) -> bytes:
    """Draw votes like an agent, but from the run's seed."""
    header = replace(base, recipe=votes.RECIPE, content=Content.VOTES, pictures=0, seed=0)
    random = generator(order.setup.seed, order.number, f"votes {order.device}").bytes
    return votes.encode(header, votes.cast(header, update, noise.clip, noise.step, random))


def measure(order: Order) -> Update:
    """Measure the base model's moments on a sample of pictures, and its activation steps if `order.fresh`."""
    setup = order.setup
    base = decode(order.base)
    pictures = _pictures(order)
    rng = generator(setup.seed, order.number, f"calibration {order.device}")
    drawn = pictures.take(rng.permutation(len(pictures))[: setup.calibration_pictures])
    result = _train(order, base, drawn, epochs=0, moment_pictures=None)
    recipe = setup.job.recipe_for(setup.calibration_round)
    header = replace(base.header, recipe=recipe, content=Content.PROFILES, pictures=result.report.samples)
    attack = setup.attack_of(order.device)
    payload = attack.payload(encode(header, attack.tensors(result.tensors, rng), rng))
    return Update(payload, result.report.samples, result.report.loss, {})


def _pictures(order: Order) -> Dataset:
    deal = gather(order.setup)
    pictures = deal.train.take(deal.parts[order.device])
    classes = networks.parse(order.setup.network).classes
    return order.setup.attack_of(order.device).pictures(pictures, classes)


def _train(
    order: Order, base: Payload, pictures: Dataset, *, epochs: int, moment_pictures: int | None
) -> TrainingResult:
    setup = order.setup
    task = TrainingTask(
        architecture=base.header.architecture,
        precision=base.header.precision,
        epochs=epochs,
        batch=setup.batch,
        learning_rate=setup.job.learning_rate_for(order.number),
        seed=seed_of(setup.seed, order.number, f"training {order.device}"),
        calibrate_steps=order.fresh,
        held_out=0.0,
        method=setup.method,
        moment_pictures=moment_pictures,
        augment=setup.augment,
    )
    if order.processor == "cpu" and uses_engine(task.method) and set(task.precision.split("+")) <= set(TRAINABLE):
        from bitfleet.edge.training.engine import trainer as engine  # noqa: PLC0415 (not built everywhere)

        return engine.train(task, base.tensors, pictures, lambda _: None)
    from bitfleet.edge.training.reference import trainer  # noqa: PLC0415 (takes seconds to load)

    trainer.use_threads(1)
    return trainer.train(task, base.tensors, pictures, lambda _: None, device=order.processor)

"""The backbone (all layers before a solved classifier) and its quantized weights.

Feature sums (`protocol.classifier.feature_sums`) are valid only for the backbone that computed them, so its integers
must not change until it is trained. It is quantized once for each rung (`quantizing`), and each version attaches its
own classifier.
"""

from collections.abc import Collection
from copy import deepcopy
from dataclasses import replace
from hashlib import sha256
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from sqlalchemy import bindparam, select

from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.jobs.pretrained.layout import has_layout
from bitfleet.aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from bitfleet.aggregator.planner.inputs import TOP, TOP_RUNG
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Export, Model, QuantizedBackbone
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import NORM_EPSILON, Architecture, Layer, Norm, Role, Tensors, TensorSpec
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.last_layer import last_layer_steps, last_layer_tensors, read_last_layer
from bitfleet.protocol.model.method import DEFAULT_METHOD, Method
from bitfleet.protocol.model.method import is_trained as is_trained_tensor
from bitfleet.protocol.model.precision import FP32, Float32, Precision, is_mid_rise, step_of
from bitfleet.protocol.model.rungs import parse_rung, precision_of
from bitfleet.protocol.model.weight_patch import ONE, dither
from bitfleet.protocol.model.weights import coded_weight

LEAST_OUTPUTS: Final = 2

_UNTRAINED: Final = select(Model).where(Model.released, Model.rung == TOP_RUNG, Model.held_out == "")
_ORIGIN: Final = _UNTRAINED.order_by(Model.version.desc()).limit(1)
_QUANTIZED: Final = select(QuantizedBackbone.precision, QuantizedBackbone.digest).where(
    QuantizedBackbone.backbone == bindparam("backbone")
)
_FEATURES_FILE: Final = (
    select(Export)
    .join(Model, (Model.job == Export.job) & (Model.version == Export.version))
    .where(Model.backbone == bindparam("backbone"), (Export.precision == Model.rung) | (Export.precision == str(TOP)))
    .order_by(Model.version.desc())
    .limit(1)
)


def key_of(model: GlobalModel, rung: str = "") -> str:
    """Hash a model's backbone on a rung. Models that differ only in their classifier's weights have the same key."""
    whole = sha256(f"{model.architecture}{rung}".encode())
    owner = model.network.layers[-1].name
    for spec in shared_specs(model.network):
        if spec.owner != owner:
            whole.update(model.shared[spec.name].tobytes())
    profile = model.with_profile(FP32).profiles[str(FP32)]
    for spec in profile_specs(model.network, FP32):
        whole.update(profile[spec.name].tobytes())
    return whole.hexdigest()


def precision_at(row: Model) -> Precision:
    """Return the precision at which a version computes its features."""
    return precision_of(parse_rung(row.rung))


@once_per_reading
def origin(session: JobSession) -> Model:
    """Return the untrained network that all rungs come from: version 0, unless the fleet has moved to new features."""
    return session.scalars(_ORIGIN).one()


def next_origin(session: JobSession) -> Model | None:
    """Describe the network that the job is moving to, if any. It is not a stored version."""
    move = entries.NEXT_NETWORK.get(session)
    return None if move is None else Model(digest=move.digest, backbone=move.backbone, rung=TOP_RUNG, trained=0)


def all_origins(session: JobSession) -> list[Model]:
    return list(filter(None, [origin(session), next_origin(session)]))


def first_version(session: JobSession) -> int:
    """Return the oldest version that may be in use: none from before a move or a withdrawal of the model."""
    return max(origin(session).version, credit.last_move(session))


def is_trained(session: JobSession, row: Model) -> bool:
    """Whether devices have trained a version's backbone. The number of rounds may be unknown."""
    return bool(row.trained) or (row.is_top and all(first.backbone != row.backbone for first in all_origins(session)))


@once_per_reading
def quantized(session: JobSession, backbone: str) -> dict[str, str]:
    """Return the digests of a backbone's quantized models that exist so far, by precision or rung."""
    return dict(session.execute(_QUANTIZED, {"backbone": backbone}).all())


def integers_of(session: JobSession, row: Model) -> str:
    """Return the digest of the quantized model that computes a version's features."""
    return quantized(session, row.backbone)[row.rung]


def weights_of(session: JobSession, row: Model, damaged: Collection[str]) -> str:
    """Return the digest of a version's model or, if that is damaged, of another with the same backbone."""
    if row.digest not in damaged:
        return row.digest
    return first.digest if (first := origin(session)).backbone == row.backbone else integers_of(session, row)


@once_per_reading
def features_file(session: JobSession, backbone: str) -> Export | None:
    """Return the newest ONNX file that computes a backbone's features, if there is one."""
    return session.scalar(_FEATURES_FILE, {"backbone": backbone})


class FeatureShape(NamedTuple):
    """The number of features, how many of them come before the layout's, and the most classes."""

    inputs: int
    roots: int
    outputs: int


def feature_shape(network: Architecture) -> FeatureShape:
    weight_shape = network.layers[-1].weight_shape
    assert weight_shape is not None, "the last layer is a classifier"
    return FeatureShape(weight_shape[1], roots_of(network), network.classes)


def features_step(integers: GlobalModel, precision: Precision) -> float:
    """Return the quantization step of the features in a quantized model."""
    rows = integers.network.at(precision)
    scale = rows.by_name[rows.layers[-1].inputs[0]].scale
    return float(step_of(integers.profiles[str(precision)][f"{scale}.{Role.ACTIVATION_LOG_STEP}"])[0])


def classifier_of(model: GlobalModel) -> npt.NDArray[np.float32]:
    """Return a model's last layer, float32[O, I + 1], with the bias in the last column."""
    return read_last_layer(model.network, model.shared)


def with_classifier(
    model: GlobalModel, labels_K: npt.NDArray[np.int64], layer_KJ: npt.NDArray[np.floating], outputs: int
) -> GlobalModel:
    """Give a model a new last layer with this many outputs, in which only `labels_K` are ever predicted."""
    network = networks.variant(model.network, classes=outputs)
    shared = model.shared | last_layer_tensors(network, labels_K, layer_KJ)
    profiles = {
        name: profile | last_layer_steps(network, Precision.parse(name), shared)
        for name, profile in model.profiles.items()
    }
    return GlobalModel(network.spec, shared, profiles)


def without_classes(model: GlobalModel, outputs: int = 0) -> GlobalModel:
    """Return a model whose last layer is empty, for a file that only computes features."""
    return with_classifier(model, np.arange(0), classifier_of(model)[:0], outputs or model.network.classes)


def without_weights(model: GlobalModel) -> GlobalModel:
    """Return a small copy that `with_classifier` accepts. The weights of all layers are empty."""
    empty = {spec.name: np.empty(0, np.float32) for spec in shared_specs(model.network) if spec.role is Role.WEIGHT}
    return GlobalModel(model.architecture, deepcopy(model.shared | empty), deepcopy(model.profiles))


def only_classifier(model: GlobalModel) -> GlobalModel:
    owner = model.network.layers[-1].name
    names = f"{owner}.{Role.WEIGHT}", f"{owner}.{Role.BIAS}"
    return GlobalModel(model.architecture, {name: model.shared[name].copy() for name in names}, {})


def for_export(
    integers: GlobalModel, model: GlobalModel, names: tuple[str, ...] | None, factor: float = 1.0
) -> GlobalModel:
    """Combine a quantized backbone with a model's classifier, whose scores are multiplied by `factor`.

    With a layout, there is one output for each of `names`. Agents that know only other networks expect all outputs.
    """
    layer_OJ = classifier_of(model)
    outputs = max(LEAST_OUTPUTS, len(names or ())) if has_layout(model.network) else len(layer_OJ)
    if not names:
        return with_classifier(integers, np.arange(len(layer_OJ)), layer_OJ, outputs)
    labels_K = np.flatnonzero([bool(name) for name in names])
    return with_classifier(integers, labels_K, factor * layer_OJ[labels_K], outputs)


def learned(model: GlobalModel, names: tuple[str, ...] | None) -> tuple[str, ...] | None:
    """Leave out the names of classes that a solved classifier has no pictures of. None if that leaves none."""
    layer_OJ = classifier_of(model)
    found = [name if layer_OJ[at, :-1].any() else "" for at, name in enumerate((names or ())[: len(layer_OJ)])]
    return tuple(found[: max(at for at, name in enumerate(found) if name) + 1]) if any(found) else None


def with_frozen(model: GlobalModel, base: GlobalModel, method: str = DEFAULT_METHOD) -> GlobalModel:
    """Restore what training must not change, whatever devices sent: the first and last layer, and frozen roles."""
    frozen = {model.network.layers[0].name, model.network.layers[-1].name}
    parsed = Method.parse(method)

    def source(spec: TensorSpec) -> GlobalModel:
        return model if spec.owner not in frozen and is_trained_tensor(spec, parsed) else base

    shared = {spec.name: source(spec).shared[spec.name] for spec in shared_specs(base.network)}
    profiles = {
        name: {
            spec.name: source(spec).profiles[name][spec.name]
            for spec in profile_specs(base.network, Precision.parse(name))
        }
        for name in base.profiles
    }
    return replace(model, shared=shared, profiles=profiles)


# --- preparing a quantized network for its first round of training, without changing what it computes ---
# Shapes: O output channels, X the inputs of one output.

MOST_GAIN: Final = 30.0
"""A channel whose step is further from its layer's is dead. Scaling it fully would overflow the sums of a merge."""
SPREAD: Final = 122 / 128
"""The part of a level's width that its weights are spread over."""
_ON_LEVEL: Final = 1e-3


def trainable(network: Architecture, precision: Precision, tensors: Tensors, *, centres: bool = False) -> Tensors:
    """Give all channels of a layer one step, and spread weights within their levels.

    Codecs have one scale per tensor, so their noise would drown the channels with small steps. Weights that all start
    in the middle of a level would change nothing for a while, and then flip together.

    If only `centres` will train, every weight is spread anew. Devices then get the codes of frozen weights exactly,
    although their base has only eight bits, and no later step corrects it.
    """
    if network.nested or network.norm is not Norm.BATCH:
        return tensors
    found = dict(tensors)
    for layer in network.layers[1:]:
        if layer.norm:
            found |= _trainable_layer(network, layer, precision, tensors, centres=centres)
    return found


def _trainable_layer(
    network: Architecture, layer: Layer, precision: Precision, tensors: Tensors, *, centres: bool
) -> Tensors:
    coded = coded_weight(network, layer, precision, tensors)
    weight, mean, variance, log_step = (
        f"{layer.name}.{role}" for role in (Role.WEIGHT, Role.MEAN, Role.VARIANCE, Role.WEIGHT_LOG_STEP)
    )
    levels_OX = tensors[weight].reshape(len(coded.step_O), -1) / coded.step_O[:, None]
    codes_OX = coded.codes_OX.reshape(levels_OX.shape).astype(np.float32)
    # At eight bits, a weight's place within its level is not worth the download.
    if centres or coded.bits == 8 or np.abs(levels_OX - codes_OX).max() < _ON_LEVEL:
        levels_OX = _spread(codes_OX, coded.bits)
    gain_O = np.clip(np.median(coded.step_O) / coded.step_O, 1 / MOST_GAIN, MOST_GAIN)
    gain_O = np.maximum(gain_O, np.sqrt(NORM_EPSILON / (tensors[variance] + NORM_EPSILON)))  # keeps variances ≥ 0
    step_O = coded.step_O * gain_O
    found = {
        weight: (levels_OX * step_O[:, None]).reshape(coded.codes_OX.shape),
        mean: tensors[mean] * gain_O,
        variance: np.maximum((tensors[variance] + NORM_EPSILON) * gain_O**2 - NORM_EPSILON, 0),
        log_step: np.log(step_O),
    }
    return {name: values.astype(np.float32) for name, values in found.items() if name in tensors}


def spread_of(bits: int) -> int:
    """Return the factor for a weight patch's dither, which spans 512."""
    return round(SPREAD * (2 if is_mid_rise(bits) else 1) * ONE / 512)


def _spread(levels_OX: Float32, bits: int) -> Float32:
    """Use the dither that devices know, so that they need not download it."""
    rows, columns = levels_OX.shape
    spread_OX: Float32 = levels_OX + dither(slice(0, rows), columns) * np.float32(spread_of(bits) / ONE)
    if bits == 1:  # the step is the mean magnitude
        spread_OX /= np.abs(spread_OX).mean(axis=1, keepdims=True)
    return spread_OX

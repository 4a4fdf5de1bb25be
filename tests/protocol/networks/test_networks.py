"""Every network has consistent shapes, a spec that names it, and the published parameter counts."""

import pickle
from itertools import product

import pytest
from support.inputs.strategies import TRAINABLE_FAMILIES

from bitfleet.protocol.errors import Malformed, RemoteProtocolError, Unsupported
from bitfleet.protocol.model.architecture import INPUT, Architecture, Kind, Norm, Role, crop_of
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import (
    FAMILIES,
    binary18,
    cnn4,
    fedzip_cnn,
    mobile,
    mobile8,
    parse,
    resnet18,
    resnet18_8,
    vgg_small,
)

W4A4, W1A1 = Precision(4, 4), Precision(1, 1)


def every_network() -> list[Architecture]:
    made = []
    for family, norm, nested in product(TRAINABLE_FAMILIES.values(), Norm, (False, True)):
        if family.normalised or norm is Norm.BATCH:
            made.append(family(width=0.25, input_shape=(1, 28, 28), norm=norm, nested=nested))
    return made


NETWORKS = every_network()


@pytest.fixture(params=NETWORKS, ids=lambda network: network.spec)
def network(request: pytest.FixtureRequest) -> Architecture:
    return request.param


def test_a_spec_names_the_network_it_came_from(network: Architecture) -> None:
    """BF-060."""
    assert parse(network.spec) == network


def test_a_crop_belongs_to_the_network_and_travels_with_its_input_shape() -> None:
    spec = "cnn4:width=1,input=3x28x28,classes=10,zero=114,crop=95,norm=group"
    cropped, whole = parse(spec), parse(spec.replace(",crop=95", ""))
    assert (cropped.spec, crop_of(cropped.input_shape), crop_of(whole.input_shape)) == (spec, 95, 0)
    assert crop_of(pickle.loads(pickle.dumps(cropped.at(W1A1))).input_shape) == 95
    assert cropped != whole
    assert "crop=95" in cropped.description.split("\n")[0].split()
    assert "crop" not in whole.description


@pytest.mark.parametrize("precision", [FP32, W4A4, W1A1, Precision(8, 8)])
def test_every_input_exists_and_every_shape_follows_from_it(network: Architecture, precision: Precision) -> None:
    seen = {INPUT: network.input_shape}
    for layer in network.at(precision).layers:
        assert layer.in_shape == seen[layer.inputs[0]]
        assert {len(seen[name]) for name in layer.inputs} == {len(layer.in_shape)}
        seen[layer.name] = layer.out_shape
    assert list(seen.values())[-1] == (network.classes,)


def test_recode_exists_only_below_eight_activation_bits(network: Architecture) -> None:
    assert all(layer.kind is not Kind.RECODE for layer in network.at(Precision(4, 8)).layers)
    assert network.at(W4A4) is network


def test_the_inputs_of_an_add_share_a_scale_that_stays_wide(network: Architecture) -> None:
    for add in (layer for layer in network.layers if layer.kind is Kind.ADD):
        assert {network.scale_of(name) for name in add.inputs} == {add.scale}
        assert network.activation_bits(add.scale, W1A1) == 8


def test_a_scale_group_is_wide_as_a_whole(network: Architecture) -> None:
    for scale in network.scales:
        members = {layer.wide for layer in network.layers if layer.scale == scale}
        assert len(members) == 1, scale


def test_the_shared_tensors_are_the_same_at_every_precision(network: Architecture) -> None:
    """BF-061."""
    shared = [[spec for spec in network.tensors(p) if not spec.profile] for p in (FP32, Precision(4, 32), W4A4, W1A1)]
    assert all(specs == shared[0] for specs in shared)
    trained = {Role.WEIGHT, Role.BIAS, Role.GAMMA, Role.BETA, Role.SLOPE, Role.SHIFT_IN, Role.SHIFT_OUT}
    assert sum(spec.size for spec in shared[0] if spec.role in trained) == network.parameters


def test_names_are_unique_with_several_profiles(network: Architecture) -> None:
    """BF-064."""
    specs = network.tensors(W4A4, W1A1, FP32)
    assert len({spec.name for spec in specs}) == len(specs)
    assert [spec.profile for spec in specs] == sorted(
        (spec.profile for spec in specs), key=["", "W4A4", "W1A1", "fp32"].index
    )


def test_only_batch_normalisation_has_moments(network: Architecture) -> None:
    roles = {spec.role for spec in network.tensors(FP32)}
    assert (Role.MEAN in roles) == (network.norm is Norm.BATCH and FAMILIES[network.spec.split(":")[0]].normalised)


def test_nested_codes_have_one_step_for_all_widths(network: Architecture) -> None:
    """BF-061, BF-066."""
    roles = [spec.role for spec in network.tensors(W4A4)]
    weights = sum(layer.weight_shape is not None for layer in network.layers)
    assert roles.count(Role.CODE_LOG_STEP) == (weights if network.nested else 0)
    assert (Role.WEIGHT_LOG_STEP in roles) != network.nested


@pytest.mark.parametrize(
    ("made", "parameters"),
    [
        (cnn4(), 98_682),
        (fedzip_cnn(), 1_199_882),  # arXiv 2102.01593: 1.20 M, of which the hidden layer has 1.18 M
        (vgg_small(), 4_660_106),
        (mobile(), 543_050),
        (binary18(), 11_185_482),
        (resnet18(), 11_173_962),
    ],
)
def test_parameter_counts_by_hand(made: Architecture, parameters: int) -> None:
    assert made.parameters == parameters


def test_a_depthwise_convolution_has_one_filter_per_channel() -> None:
    layer = mobile().by_name["block2.depthwise"]
    assert layer.weight_shape == (64, 1, 3, 3)
    assert layer.multiply_adds == 64 * 9 * 8 * 8


def test_mobile8_is_mobile_with_8_bits_for_what_depthwise_convolutions_read_and_weigh() -> None:
    narrow, wide = mobile(), mobile8()
    assert [layer.weight_shape for layer in wide.layers] == [layer.weight_shape for layer in narrow.layers]
    for network, bits in ((narrow, 4), (wide, 8)):
        depthwise = [layer for layer in network.layers if layer.groups > 1]
        assert len(depthwise) == 7
        assert {W4A4.bits_of(pinned=layer.pinned) for layer in depthwise} == {bits}
        assert {network.activation_bits(network.scale_of(layer.inputs[0]), W4A4) for layer in depthwise} == {bits}
        pointwise = [layer for layer in network.layers if layer.name.endswith("pointwise")]
        assert {network.activation_bits(network.scale_of(layer.inputs[0]), W4A4) for layer in pointwise} == {4}


def test_resnet18_8_is_resnet18_with_8_bit_weights_in_projected_shortcuts() -> None:
    narrow, wide = resnet18(), resnet18_8()
    assert {layer.name for layer in wide.layers if layer not in narrow.layers} == {
        f"layer{stage}.0.shortcut" for stage in (2, 3, 4)
    }
    assert {W4A4.bits_of(pinned=layer.pinned) for layer in wide.layers if layer.name.endswith("shortcut")} == {8}


def test_binary18_has_a_shortcut_around_every_convolution() -> None:
    network = binary18(width=0.25)
    convolutions = [layer for layer in network.layers if layer.name.endswith(".conv") and not layer.pinned]
    assert len(convolutions) == 16
    assert sum(layer.kind is Kind.ADD for layer in network.layers) == 16
    assert all(network.activation_bits(network.scale_of(layer.inputs[0]), W1A1) == 1 for layer in convolutions)


def test_a_signed_recode_learns_a_zero_and_at_one_bit_a_threshold_per_channel() -> None:
    offsets = {p: [s.shape for s in binary18().tensors(p) if s.role is Role.ACTIVATION_OFFSET] for p in (W4A4, W1A1)}
    assert set(offsets[W4A4]) == {(1,)}
    assert set(offsets[W1A1]) == {(64,), (128,), (256,), (512,)}


@pytest.mark.parametrize(
    ("spec", "error"),
    [
        ("resnet19:width=1,input=1x28x28,classes=10", Unsupported),
        ("cnn4:width=1,stem=3x3,input=1x28x28,classes=10", Unsupported),
        ("resnet18:width=1,input=1x28x28,classes=10", Unsupported),
        ("fedzip-cnn:width=1,input=1x28x28,classes=10,norm=group", Unsupported),
        ("cnn4:width=1,input=1x28x28,classes=10,norm=batch", Malformed),
        ("cnn4:width=1,input=1x28x28,classes=10,codes=nested,norm=group", Malformed),
        ("cnn4:width=0.001,input=1x28x28,classes=10", Unsupported),
        ("cnn4:width=1,input=1x28x28,classes=10,crop=101", Unsupported),
        ("cnn4:width=1,input=1x28x28,classes=10,crop=0", Malformed),
        ("cnn4:width=1,input=1x4x28,classes=10", Unsupported),
    ],
)
def test_a_bad_spec_is_rejected_with_its_value(spec: str, error: type[RemoteProtocolError]) -> None:
    """BF-060, BF-041."""
    with pytest.raises(error):
        parse(spec)


@pytest.mark.parametrize(
    ("spec", "mistake"),
    [
        ("resnet19", r"no network 'resnet19' \(did you mean resnet18\?\); expected one of .*cnn4"),
        ("resnet19:width=1,input=3x32x32,classes=10", "no network 'resnet19'"),
        (
            "cnn4:widht=1,input=1x28x28,classes=10",
            r"no option 'widht' \(did you mean width\?\); expected for example cnn4:",
        ),
        ("cnn4:width=1,classes=10", "missing: input; expected for example cnn4:width=1,input=1x28x28,classes=10"),
        ("resnet18:width=1,input=3x32x32,classes=10", "expected 3x3 or 7x7"),
        ("cnn4:input=1x28x28,width=1,classes=10", "order"),
    ],
)
def test_a_bad_spec_is_explained_to_the_user(spec: str, mistake: str) -> None:
    with pytest.raises(RemoteProtocolError, match=mistake):
        parse(spec)


def test_norm_groups_divide_the_channels() -> None:
    network = cnn4(norm=Norm.GROUP)
    assert [network.norm_groups(channels) for channels in (4, 6, 8, 16, 32, 64, 512)] == [1, 1, 2, 4, 8, 8, 8]

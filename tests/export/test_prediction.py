"""The cost of a picture is measured if possible, otherwise predicted from the nearest measurement, or else modelled."""

import json
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.commands.edge_command import edge
from support.inputs.measure_support import document, measured
from support.inputs.strategies import SMALL, random_tensors

from bitfleet.edge.measure.board_check.synthetic import NETWORK
from bitfleet.edge.measure.document import Document, Measured
from bitfleet.edge.measure.per_call import CallEnergy
from bitfleet.export.check import export_model
from bitfleet.export.errors import ExportError
from bitfleet.export.prediction import Figure, Measurement, predict, read_measured
from bitfleet.protocol import networks
from bitfleet.protocol.costs.cost_model import Source, relative_time
from bitfleet.protocol.costs.energy import bops, inference_energy
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of
from bitfleet.protocol.networks import cnn4, resnet18
from bitfleet.protocol.wire.messages import EnergySource

Run = Callable[..., tuple[int, str, str]]
W8A8, W4A8, W1A8 = Precision(8, 8), Precision(4, 8), Precision(1, 8)
LARGER = resnet18(width=0.125, input_shape=(1, 8, 8), classes=3)


def metered(one: Measured, net_mj: float | None) -> Measured:
    return replace(one, energy=CallEnergy(EnergySource.MEASURED, 1e6, net_mj, None, None, ""))


def written(found: Document) -> bytes:
    return json.dumps(asdict(found)).encode()


def measurement(precision: Precision, latency_ms: float | None, **changes: Any) -> Measurement:
    return replace(Measurement(str(precision), SMALL, precision, 1, latency_ms, None), **changes)


def model(precision: Precision) -> bytes:
    pictures_NCHW = np.zeros((1, 1, 8, 8), np.uint8)
    tensors = random_tensors(SMALL, precision)
    return export_model(SMALL, precision, tensors, pictures_NCHW=pictures_NCHW, metadata={}).model


def test_a_document_is_read_for_one_picture() -> None:
    one = metered(measured([2.0], label="a", batch=4), 6.0)
    resting = replace(measured([], label="b"), energy=None)
    read = read_measured(written(document(one, resting, measured([3.0], label="c", kind="training"))))
    assert [(each.label, each.batch, each.latency_ms, each.energy_mj) for each in read] == [
        ("a", 4, 0.5, 1.5),
        ("b", 1, None, None),
    ]


def test_modelled_energy_of_a_document_is_not_treated_as_measured() -> None:
    (read,) = read_measured(written(document(measured([2.0]))))
    assert (read.latency_ms, read.energy_mj) == (2.0, None)
    assert predict(read.architecture, W8A8, [read]).energy_mj.source is Source.MODELLED


def test_without_a_measurement_energy_is_modelled_and_latency_unknown() -> None:
    found = predict(SMALL, W4A8)
    assert found.latency_ms is None
    assert (found.energy_mj.value, found.energy_mj.source) == (inference_energy(SMALL, W4A8).total_mj, "modelled")


def test_the_same_precision_is_measured_and_its_smallest_batch_counts() -> None:
    several = [measurement(W4A8, 1.0, batch=8), measurement(W4A8, 3.0, label="alone"), measurement(W8A8, 9.0)]
    assert predict(SMALL, W4A8, several).latency_ms == Figure(3.0, Source.MEASURED, "alone")


def test_the_most_similar_measurement_is_scaled() -> None:
    several = [measurement(FP32, 50.0), measurement(W8A8, 8.0), measurement(W4A8, 4.0, architecture=LARGER)]
    found = predict(SMALL, W4A8, several).latency_ms
    assert found == Figure(8.0, Source.PREDICTED, "W8A8, times 1 as between a fleet's rungs")


@pytest.mark.parametrize("kernels", ["", "avx2", "neon"])
@pytest.mark.parametrize("name", ["fp32", "W4A4@96", "W8A8@160", "W1A4@96"])
def test_a_rung_is_predicted_as_in_a_fleet(name: str, kernels: str) -> None:
    top, rung = networks.parse(NETWORK), parse_rung(name)
    known = measurement(W8A8, 10.0, architecture=top, kernels=kernels)
    found = predict(network_of(rung, top), precision_of(rung), [known]).latency_ms
    assert found.value == pytest.approx(10.0 * relative_time(top, rung, kernels))


def test_another_network_is_scaled_by_multiply_adds_at_the_same_precision_alone() -> None:
    found = predict(SMALL, W4A8, [measurement(W4A8, 4.0, architecture=LARGER)]).latency_ms
    assert found is not None
    assert found.value == pytest.approx(4.0 * bops(SMALL, W8A8) / bops(LARGER, W8A8), rel=0.01)
    assert found.basis.endswith("by multiply-adds")
    assert predict(SMALL, W4A8, [measurement(W8A8, 4.0, architecture=LARGER)]).latency_ms is None


def test_latency_and_energy_may_rest_on_different_measurements() -> None:
    found = predict(SMALL, W4A8, [measurement(W4A8, 4.0), measurement(W8A8, None, energy_mj=2.0)])
    assert found.latency_ms == Figure(4.0, Source.MEASURED, "W4A8")
    assert found.energy_mj.source is Source.PREDICTED


def test_reading_is_shown_for_the_nearest_size(run: Run, tmp_path: Path) -> None:
    (tmp_path / "w8.onnx").write_bytes(model(W8A8))
    timed = replace(measured([2.0], architecture=SMALL.spec), reading_ms=3.0)
    (tmp_path / "run.json").write_bytes(written(document(timed)))
    text = run("inspect", tmp_path / "w8.onnx", "--measured", tmp_path / "run.json")[1]
    assert "reading a picture: 3 ms, measured" in text
    assert "a whole picture:   5 ms" in text
    larger = network_of(parse_rung("W8A8@16"), SMALL)
    found = predict(larger, W8A8, read_measured(written(document(timed))))
    assert found.reading_ms == Figure(3.0, Source.PREDICTED, "at 8 pixels")


@pytest.mark.processes
def test_inspect_tells_what_a_device_measured(run: Run, tmp_path: Path) -> None:
    """A real run of the agent's command, on a model of ours."""
    file, other, out = tmp_path / "w8.onnx", tmp_path / "w1.onnx", tmp_path / "run.json"
    file.write_bytes(model(W8A8))
    other.write_bytes(model(W1A8))
    edge("measure", file, "--windows", "4", "--seconds", "0.05", "--json", out, "--state", tmp_path / "state")
    p50_ms = json.loads(out.read_text())["subjects"][0]["latency"]["p50_ms"]
    told = json.loads(run("inspect", file, "--measured", out, "--json")[1])
    assert told["latency_ms"] == {"value": p50_ms, "source": "measured", "basis": "W8A8, batch 1"}
    assert told["energy_mj"]["source"] == "modelled"
    told = json.loads(run("inspect", other, "--measured", out, "--json")[1])
    assert told["latency_ms"]["source"] == "predicted"
    assert told["latency_ms"]["value"] == p50_ms
    code, text, _ = run("inspect", other, "--measured", out)
    assert code == 0
    assert "energy unknown without a meter" in text
    assert "predicted (W8A8, batch 1, times 1 as between a fleet's rungs)" in text
    assert json.loads(run("inspect", file, "--json")[1])["latency_ms"] is None
    assert "unknown without --measured" in run("inspect", file)[1]


def test_a_document_with_nothing_comparable_is_one_line(run: Run, tmp_path: Path) -> None:
    (tmp_path / "w8.onnx").write_bytes(model(W8A8))
    (tmp_path / "run.json").write_bytes(written(document(measured([1.0], architecture=cnn4().spec, precision="fp32"))))
    code, _, err = run("inspect", tmp_path / "w8.onnx", "--measured", tmp_path / "run.json")
    assert code == 1
    assert err.startswith(f"error: {tmp_path / 'run.json'}: no measurement is comparable with {SMALL.spec}")
    assert err.count("\n") == 1


@pytest.mark.parametrize(
    ("where", "value", "told"),
    [
        (["schema"], "bitfleet/measure/2", "schema is 'bitfleet/measure/2': expected 'bitfleet/measure/1'"),
        (["subjects"], {}, "subjects is {}: expected list"),
        (["subjects", 0], 7, "subjects[0].facts is missing: expected dict"),
        (["subjects", 0, "facts", "batch"], 0, "subjects[0].facts.batch is 0: expected a number of pictures"),
        (["subjects", 0, "facts", "batch"], True, "subjects[0].facts.batch is True: expected int"),
        (["subjects", 0, "facts", "precision"], "W9", "subjects[0].facts: precision 'W9'"),
        (["subjects", 0, "facts", "architecture"], "toaster", "subjects[0].facts: "),
        (["subjects", 0, "latency"], [], "subjects[0].latency is []: expected dict"),
        (["subjects", 0, "latency", "p50_ms"], -1, "subjects[0].latency.p50_ms is -1: expected a number from 0"),
        (["subjects", 0, "latency", "p50_ms"], float("nan"), "p50_ms is nan: expected a number from 0"),
        (["subjects", 0, "latency", "p50_ms"], 10**400, "p50_ms is 1000"),
        (["subjects", 0, "latency", "p50_ms"], "fast", "p50_ms is 'fast': expected"),
    ],
)
def test_an_invalid_value_is_reported_with_its_place(where: list[Any], value: object, told: str) -> None:
    whole = json.loads(written(document(measured([1.0]))))
    holder = whole
    for step in where[:-1]:
        holder = holder[step]
    holder[where[-1]] = value
    with pytest.raises(ExportError) as refused:
        read_measured(json.dumps(whole))
    assert told in str(refused.value)
    assert len(str(refused.value)) < 400


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.scenario
@given(data=st.data())
def test_any_value_in_any_place_is_read_or_rejected(data: st.DataObject) -> None:
    whole = json.loads(written(document(metered(measured([1.0]), 2.0))))
    holder: Any = whole
    while True:
        step = data.draw(st.sampled_from(sorted(holder) if isinstance(holder, dict) else range(len(holder))))
        inner = holder[step]
        if not isinstance(inner, dict | list) or not inner or data.draw(st.booleans()):
            break
        holder = inner
    holder[step] = data.draw(JSON)
    try:
        read = read_measured(json.dumps(whole))
    except ExportError:
        return
    for each in read:
        found = predict(each.architecture, each.precision, read)
        assert found.energy_mj.value >= 0


@given(st.binary(max_size=60))
def test_any_bytes_are_a_document_or_rejected(raw: bytes) -> None:
    with pytest.raises(ExportError):
        read_measured(raw)

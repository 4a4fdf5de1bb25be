"""The command as a user or a script runs it: real files in, one clear line out."""

import json
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path

import numpy as np
import numpy.typing as npt
import onnx
import pytest
from PIL import Image

from bitfleet.common.spelling import spell
from bitfleet.export.batch import ExportJob
from bitfleet.export.bundle import read_bundle
from bitfleet.export.check import Export
from bitfleet.export.errors import CheckFailed
from bitfleet.export.passes import to_onnx
from bitfleet.export.writer import attach_metadata, read_metadata
from bitfleet.protocol.classifier.confidence import CENTRES
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import cnn4, resnet18
from bitfleet.protocol.wire.signing import SigningKey

MakeTensors = Callable[[Architecture, Precision], Tensors]
Digits = tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]
Run = Callable[..., tuple[int, str, str]]
Write = Callable[..., Path]

W8A8 = Precision(8, 8)
KEY = SigningKey(bytes(range(32)))


@pytest.fixture
def weights(small: Architecture, make_tensors: MakeTensors, tmp_path: Path) -> Write:
    def write(precision: Precision = W8A8, content: Content = Content.WEIGHTS) -> Path:
        header = Header(small.spec, "fp32", str(precision), content, 100)
        path = tmp_path / f"{precision}.bf"
        path.write_bytes(encode(header, make_tensors(small, precision), np.random.default_rng(0)))
        return path

    return write


@pytest.fixture
def npz(digits: Digits, tmp_path: Path) -> Path:
    np.savez(tmp_path / "digits.npz", pictures=digits[0][:30], labels=digits[1][:30])
    return tmp_path / "digits.npz"


def test_without_arguments_the_help_lists_the_commands(run: Run) -> None:
    _, out, err = run("model")
    assert {"inspect", "diff", "build", "check"} <= set((out + err).split())


@pytest.mark.smoke
def test_a_file_is_named_as_it_was_typed(run: Run, weights: Write, tmp_path: Path) -> None:
    out = tmp_path / "out[bold]" / "m[red]x.onnx"
    code, text, _ = run("model", "build", "--weights", weights(), "--out", out)
    assert code == 0
    assert str(out) in text


@pytest.mark.parametrize("command", ["build", "check", "inspect", "card", "nested", "slice"])
def test_every_command_shows_an_example(run: Run, command: str) -> None:
    code, out, _ = run("model", command, "--help")
    assert code == 0
    assert spell(command) in out


@pytest.mark.scenario
def test_a_model_is_written_checked_and_inspected(run: Run, weights: Write, npz: Path, tmp_path: Path) -> None:
    out = tmp_path / "models" / "w8.onnx"
    code, text, _ = run("model", "build", "--weights", weights(), "--out", out, "--pictures", npz, "--json")
    made = json.loads(text)
    assert code == 0
    assert (made["bytes"], made["bit_equal"], made["pictures_checked"]) == (out.stat().st_size, True, 30)
    assert 0 <= made["accuracy"] <= 1
    code, text, _ = run("check", out, "--weights", weights(), "--json")
    assert code == 0
    assert json.loads(text)["pictures"] == "64 synthetic pictures"
    code, text, _ = run("inspect", out, "--json")
    told = json.loads(text)
    assert code == 0
    assert told["file_bytes"] == out.stat().st_size
    assert told["multiply_adds"] == sum(row["multiply_adds"] for row in told["rows"])
    assert told["metadata"]["checked_on"] == "real"


@pytest.mark.scenario
def test_a_terminal_gets_tables(run: Run, weights: Write, tmp_path: Path) -> None:
    code, text, _ = run("model", "build", "--weights", weights(), "--out", tmp_path / "w8.onnx")
    assert code == 0
    assert "64 synthetic pictures" in text
    code, text, _ = run("inspect", tmp_path / "w8.onnx")
    assert code == 0
    assert "layer4.1.conv2" in text
    assert "32×32×3×3" in text
    assert "energy unknown without --measured" in text
    (tmp_path / "w8.onnx").write_bytes(attach_metadata((tmp_path / "w8.onnx").read_bytes(), {CENTRES: "QUJD REVG"}))
    assert "9 characters of data" in run("inspect", tmp_path / "w8.onnx")[1]


@pytest.mark.scenario
@pytest.mark.parametrize("name", ["fp32", "W4A8", "W3A8", "W1A8"])
def test_another_precision_is_quantized_after_training(run: Run, weights: Write, tmp_path: Path, name: str) -> None:
    out = tmp_path / "other.onnx"
    code, text, _ = run("model", "build", "--weights", weights(), "--precision", name, "--out", out, "--json")
    assert code == 0
    assert (json.loads(text)["precision"], json.loads(text)["weights_trained_at"]) == (name, "W8A8")
    code, _, err = run("check", out, "--weights", weights())
    assert (code, err) == (0, "")


@pytest.mark.scenario
def test_a_bundle_is_signed_and_checked_with_its_key(run: Run, weights: Write, tmp_path: Path) -> None:
    key, folder = tmp_path / "key", tmp_path / "bundle"
    key.write_bytes(KEY.raw)
    assert run("model", "build", "--weights", weights(), "--out", folder, "--key", key)[0] == 0
    assert run("check", folder, "--weights", weights(), "--public-key", KEY.public.raw.hex())[0] == 0
    assert run("inspect", folder)[0] == 0
    code, _, err = run("check", folder, "--weights", weights(), "--public-key", bytes(32).hex())
    assert code == 1
    assert "signature does not match" in err


@pytest.mark.scenario
def test_pictures_come_from_folders_of_classes(run: Run, weights: Write, digits: Digits, tmp_path: Path) -> None:
    for label in range(10):
        (tmp_path / "pictures" / str(label)).mkdir(parents=True)
    for number, (picture, label) in enumerate(zip(digits[0][:20, 0], digits[1], strict=False)):
        Image.fromarray(picture).save(tmp_path / "pictures" / str(label) / f"{number}.png")
    arguments = ("--weights", weights(), "--out", tmp_path / "a.onnx", "--pictures", tmp_path / "pictures", "--json")
    code, text, _ = run("model", "build", *arguments)
    assert code == 0
    assert json.loads(text)["pictures_checked"] == 20
    found = json.loads(text)
    right = sum(each["right"] for each in found["classes"])
    assert (right / 20, sum(each["pictures"] for each in found["classes"])) == (found["accuracy"], 20)
    for command in (
        ("model", "build", *arguments[:-1]),
        ("check", tmp_path / "a.onnx", *arguments[:2], *arguments[4:-1]),
    ):
        _, text, _ = run(*command)
        assert f"\n{right} of 20 pictures correct (" in text
        assert "most often mistaken for" in text
    assert json.loads(read_metadata(onnx.load(tmp_path / "a.onnx"))["class_names"]) == list("0123456789")
    (tmp_path / "names.txt").write_text("null\r\none\r\n\r\ntwo\n3\n4\n5\n6\n7\n8\nnine, the last\n", "utf-8-sig")
    assert run("model", "build", *arguments, "--class-names", tmp_path / "names.txt")[0] == 0
    named = json.loads(read_metadata(onnx.load(tmp_path / "a.onnx"))["class_names"])
    assert (named[0], named[2], named[9]) == ("null", "two", "nine, the last")
    code, _, err = run("model", "build", *arguments, "--class-names", "cat, dog")
    assert (code, "2 class names, 2 of them different: expected one for each of 10 classes" in err) == (1, True)


@pytest.mark.scenario
def test_bad_input_is_one_clear_line(run: Run, weights: Write, npz: Path, tmp_path: Path) -> None:
    good, out = weights(), tmp_path / "out.onnx"
    assert run("model", "build", "--weights", good, "--out", tmp_path / "good.onnx")[0] == 0
    (tmp_path / "short.onnx").write_bytes((tmp_path / "good.onnx").read_bytes()[:5000])
    (tmp_path / "short.bf").write_bytes(good.read_bytes()[:5000])
    (tmp_path / "text").write_text("hello")
    (tmp_path / "empty").mkdir()
    (tmp_path / "cat").mkdir()
    (tmp_path / "broken" / "cat").mkdir(parents=True)
    (tmp_path / "broken" / "cat" / "1.png").write_text("hello")
    np.savez(tmp_path / "wrong.npz", pictures=np.zeros((3, 1, 28, 28), np.float32))
    np.savez(tmp_path / "other.npz", faces=np.zeros((3, 1, 32, 32), np.uint8))
    np.savez(tmp_path / "labels.npz", pictures=np.zeros((3, 1, 32, 32), np.uint8), labels=np.zeros(2, int))
    model = ("model", "build", "--weights", good, "--out", out)
    cases: list[tuple[tuple[object, ...], str]] = [
        (("inspect", tmp_path / "no.onnx"), "no.onnx: No such file or directory"),
        (("inspect", tmp_path / "short.onnx"), "short.onnx: 5000 bytes are not an ONNX file"),
        (("inspect", tmp_path / "text"), "text: 5 bytes are not an ONNX file"),
        (
            ("inspect", good),
            f"{good.name}: this holds weights, not a model: convert it with 'bitfleet model build --weights'",
        ),
        (("check", tmp_path / "short.onnx", "--weights", good), "5000 bytes are not an ONNX file"),
        (("check", tmp_path / "good.onnx", "--weights", tmp_path / "text"), "text is not a weights file: magic 6865"),
        (("check", tmp_path / "empty", "--weights", good), "empty is a bundle: give --public-key"),
        (("check", tmp_path / "empty", "--weights", good, "--public-key", "xy"), "expected 64 hex digits"),
        (("model", "build", "--weights", tmp_path / "short.bf", "--out", out), "short.bf is not a weights file"),
        (("model", "build", "--weights", tmp_path / "no.bf", "--out", out), "no.bf: No such file or directory"),
        (
            ("model", "build", "--weights", good, "--out", tmp_path / "folder"),
            "give --key, or a name that ends in .onnx",
        ),
        (
            (*model, "--precision", "W4A4"),
            "hold no steps of 4-bit activations: expected a WxA4 file",
        ),
        ((*model, "--precision", "W16A8"), "precision W16A8: the exporter writes fp32 and W1 to W8 with A1, A2"),
        (("slice", tmp_path / "text", "--precision", "W8A8", "--out", out), "text: nested file of magic 68656c"),
        (("nested", "--weights", good, "--out", out), "expected one with codes=nested"),
        ((*model, "--precision", "tiny"), "precision 'tiny': expected fp32 or WxAy"),
        (
            (*model, "--pictures", tmp_path / "no"),
            "no: found nothing, expected a folder of pictures or IDX files, or an .npz archive",
        ),
        (
            (*model, "--pictures", tmp_path / "text"),
            "text: found a file, expected a folder of pictures or IDX files, or an .npz archive",
        ),
        ((*model, "--pictures", tmp_path / "empty"), "empty: expected one folder of pictures for each class"),
        ((*model, "--pictures", tmp_path / "broken"), "1.png: not a picture in a format that Pillow reads"),
        ((*model, "--pictures", tmp_path / "wrong.npz"), "pictures are float32[3, 1, 28, 28], expected uint8"),
        ((*model, "--pictures", tmp_path / "other.npz"), "holds faces, expected one of pictures, x, images"),
        ((*model, "--pictures", tmp_path / "labels.npz"), "2 labels for 3 pictures, expected as many"),
    ]
    for arguments, expected in cases:
        code, text, err = run(*arguments)
        assert (code, text) == (1, ""), arguments
        assert err.startswith("error: ")
        assert err.count("\n") == 1
        assert expected in err
    assert not out.exists()


def test_a_model_from_elsewhere_is_rejected(
    run: Run, small: Architecture, make_tensors: MakeTensors, tmp_path: Path
) -> None:
    (tmp_path / "bare.onnx").write_bytes(to_onnx(small, W8A8, make_tensors(small, W8A8)))
    code, _, err = run("inspect", tmp_path / "bare.onnx")
    assert code == 1
    assert "bare.onnx: the model has no bitfleet metadata" in err


def test_an_update_is_not_a_model(run: Run, weights: Write, tmp_path: Path) -> None:
    code, _, err = run("model", "build", "--weights", weights(content=Content.DELTA), "--out", tmp_path / "a.onnx")
    assert code == 1
    assert "holds an update's differences: expected the weights of a whole model" in err


def test_float_weights_cannot_lend_activation_steps(run: Run, weights: Write, tmp_path: Path) -> None:
    code, _, err = run(
        "model", "build", "--weights", weights(FP32), "--precision", "W8A8", "--out", tmp_path / "a.onnx"
    )
    assert code == 1
    assert "weights are fp32 and hold no steps of 8-bit activations" in err


def test_weights_that_are_not_finite_are_rejected(run: Run, weights: Write, tmp_path: Path) -> None:
    path = weights()
    data = bytearray(path.read_bytes())
    data[-4:] = np.float32(np.nan).tobytes()
    path.write_bytes(data)
    code, _, err = run("model", "build", "--weights", path, "--out", tmp_path / "a.onnx")
    assert code == 1
    assert err.count("\n") == 1


@pytest.mark.scenario
def test_a_model_of_another_network_is_rejected(
    run: Run, weights: Write, make_tensors: MakeTensors, tmp_path: Path
) -> None:
    other = resnet18(width=0.0625, input_shape=(1, 32, 32), classes=7)
    header = Header(other.spec, "fp32", "W8A8", Content.WEIGHTS, 100)
    (tmp_path / "other.bf").write_bytes(encode(header, make_tensors(other, W8A8), np.random.default_rng(0)))
    assert run("model", "build", "--weights", weights(), "--out", tmp_path / "a.onnx")[0] == 0
    code, _, err = run("check", tmp_path / "a.onnx", "--weights", tmp_path / "other.bf")
    assert code == 1
    assert "classes=7" in err
    assert "classes=10" in err


@pytest.mark.scenario
def test_one_nested_file_serves_every_precision_of_a_file_with_several(
    run: Run, make_tensors: MakeTensors, npz: Path, tmp_path: Path
) -> None:
    network = cnn4(width=0.25, input_shape=(1, 32, 32), nested=True)
    weights, out, sliced = tmp_path / "several.bf", tmp_path / "model.bfn", tmp_path / "w2.onnx"
    header = Header(network.spec, "fp32", "W8A8+W2A2", Content.WEIGHTS, 100)
    tensors = several(network, make_tensors)
    weights.write_bytes(encode(header, tensors, np.random.default_rng(0)))
    code, text, _ = run("nested", "--weights", weights, "--out", out, "--pictures", npz, "--json")
    made = json.loads(text)
    assert code == 0
    assert made["bytes"] == out.stat().st_size
    assert list(made["precisions"]) == ["W8A8", "W2A2"]
    assert all(part["bit_equal"] for part in made["precisions"].values())
    code, text, _ = run("slice", out, "--precision", "W2A2", "--out", sliced, "--json")
    assert code == 0
    assert json.loads(text)["file_serves"] == "W8A8+W2A2"
    code, text, _ = run("check", sliced, "--weights", weights, "--pictures", npz, "--json")
    assert (code, json.loads(text)["bit_equal"]) == (0, True)
    direct = tmp_path / "direct.onnx"
    assert (
        run("model", "build", "--weights", weights, "--precision", "W2A2", "--pictures", npz, "--out", direct)[0] == 0
    )
    assert sliced.read_bytes() == direct.read_bytes()
    code, text, _ = run("nested", "--weights", weights, "--out", out, "--precisions", "W8A8+W4A8")
    assert code == 0
    assert "W4A8" in text
    code, _, err = run("slice", out, "--precision", "W2A2", "--out", sliced)
    assert code == 1
    assert "precision W2A2: the nested file holds W8A8+W4A8" in err


def several(network: Architecture, make_tensors: MakeTensors) -> Tensors:
    """One model with the profiles of W8A8 and W2A2."""
    wide, narrow = make_tensors(network, W8A8), make_tensors(network, Precision(2, 2))
    return {
        spec.name: (narrow if spec.profile == "W2A2" else wide)[spec.plain_name]
        for spec in network.tensors(W8A8, Precision(2, 2))
    }


@pytest.mark.scenario
def test_two_exports_are_compared_as_text_and_as_json(run: Run, weights: Write, npz: Path, tmp_path: Path) -> None:
    files = [tmp_path / f"{name}.onnx" for name in ("w8", "w4")]
    for file, precision in zip(files, ("W8A8", "W4A8"), strict=True):
        assert run("model", "build", "--weights", weights(), "--precision", precision, "--out", file)[0] == 0
    code, text, _ = run("model", "diff", *files, "--pictures", npz, "--json")
    found = json.loads(text)
    assert code == 0
    assert found["pictures_shown"] == 30
    assert found["agreement"] == pytest.approx(1 - len(found["flips"]) / 30)
    code, text, _ = run("model", "diff", *files, "--pictures", npz)
    assert code == 0
    assert "agreement" in text
    assert "as fast" in text
    code, _, err = run("model", "diff", files[0], tmp_path / "none.onnx")
    assert code == 1
    assert err.count("\n") == 1


@pytest.fixture
def _one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Starting processes takes longer than these small exports; test_batch.py covers them."""
    monkeypatch.setattr("bitfleet.export.batch.cores", lambda: 1)


@pytest.mark.scenario
@pytest.mark.usefixtures("_one_process")
def test_several_precisions_are_a_folder_of_files(run: Run, weights: Write, npz: Path, tmp_path: Path) -> None:
    out, cache = tmp_path / "models", tmp_path / "cache"
    arguments = ("--weights", weights(), "--precision", "W8A8,W4A8, W1A8,W8A8", "--pictures", npz, "--cache", cache)
    code, text, err = run("model", "build", *arguments, "--out", out, "--json")
    made = json.loads(text)
    assert (code, err) == (0, "")
    assert [each["precision"] for each in made["models"]] == ["W8A8", "W4A8", "W1A8"]
    assert sorted(path.name for path in out.iterdir()) == ["W1A8.onnx", "W4A8.onnx", "W8A8.onnx"]
    for each in made["models"]:
        data = Path(each["file"]).read_bytes()
        assert (each["bytes"], each["sha256"], each["bit_equal"]) == (len(data), sha256(data).hexdigest(), True)
    assert len(list(cache.iterdir())) == 3
    single = tmp_path / "w4.onnx"
    assert (
        run("model", "build", "--weights", weights(), "--precision", "W4A8", "--pictures", npz, "--out", single)[0] == 0
    )
    assert single.read_bytes() == (out / "W4A8.onnx").read_bytes()
    code, text, _ = run("model", "build", *arguments, "--out", out)
    assert code == 0
    assert f"{out / 'W1A8.onnx'}: " in text
    assert len(list(cache.iterdir())) == 3


@pytest.mark.scenario
@pytest.mark.usefixtures("_one_process")
def test_several_precisions_with_a_key_are_a_bundle_each(run: Run, weights: Write, tmp_path: Path) -> None:
    key, out = tmp_path / "key", tmp_path / "bundles"
    key.write_bytes(KEY.raw)
    arguments = ("--weights", weights(), "--precision", "W8A8,W1A8", "--out", out, "--key", key, "--json")
    code, text, _ = run("model", "build", *arguments)
    assert code == 0
    for each, name in zip(json.loads(text)["models"], ("W8A8", "W1A8"), strict=True):
        assert each["file"] == str(out / name / "model.onnx")
        assert read_bundle(out / name, KEY.public.verify).manifest["metadata"]["precision"] == name


def test_several_precisions_do_not_fit_in_one_file(run: Run, weights: Write, tmp_path: Path) -> None:
    out = tmp_path / "models.onnx"
    code, _, err = run("model", "build", "--weights", weights(), "--precision", "W8A8,W1A8", "--out", out)
    assert code == 1
    assert err == f"error: --out {out} is one file for W8A8+W1A8: expected a folder\n"


@pytest.mark.usefixtures("_one_process")
def test_a_precision_that_fails_is_reported_and_the_others_are_written(
    run: Run, weights: Write, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def differ(job: ExportJob) -> Export:
        if job.precision == Precision(4, 8):
            raise CheckFailed("layer stem.conv differs")
        return make(job)

    make = ExportJob.make
    monkeypatch.setattr(ExportJob, "make", differ)
    out = tmp_path / "models"
    code, text, err = run("model", "build", "--weights", weights(), "--precision", "W8A8,W4A8", "--out", out, "--json")
    assert (code, err) == (1, "error: W4A8: layer stem.conv differs\n")
    assert json.loads(text)["failed"] == [{"precision": "W4A8", "error": "W4A8: layer stem.conv differs"}]
    assert [path.name for path in out.iterdir()] == ["W8A8.onnx"]


@pytest.mark.parametrize("precision", [W8A8, Precision(2, 8), FP32], ids=str)
def test_a_changed_file_with_its_weights_in_place_is_inspected(run: Run, weights: Write, tmp_path: Path, precision):
    file = tmp_path / "model.onnx"
    assert run("model", "build", "--weights", weights(precision), "--out", file)[0] == 0
    before = json.loads(run("inspect", file, "--json")[1])
    model = onnx.load(file)
    model.producer_name = "another program"
    model.graph.node.append(onnx.helper.make_node("Softmax", ["logits"], ["probabilities"]))
    onnx.save(model, file)
    code, text, note = run("inspect", file, "--json")
    assert (code, json.loads(text)["rows"]) == (0, before["rows"])
    assert "another program has changed this file" in note

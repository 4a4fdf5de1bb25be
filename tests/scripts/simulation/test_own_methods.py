"""A researcher's codec, merge rule and bit policy in a simulation."""

# ruff: noqa: ARG002 (the interfaces fix the arguments)

import sys
import threading
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
from support.inputs import own_methods
from support.inputs.methods_with_state import Coarser, Half
from support.inputs.own_methods import EqualMean, Rising, Ternary
from support.inputs.plugins import on_path

import bitfleet
from bitfleet import BitPolicy, Codec, MergeRule
from bitfleet.protocol.plugins import codec_stages
from bitfleet.simulation import rounds
from bitfleet.simulation.checkpoint import ResidualFolder
from bitfleet.simulation.own_methods import OwnMethods
from bitfleet.simulation.pool import WorkerPool
from bitfleet.simulation.setup import Setup

FILE = Path(own_methods.__file__)
SETUP = Setup(
    "cnn4:width=0.25,input=1x8x8,classes=10",
    precision="W8A8",
    data="digits",
    pictures=100,
    partition="dirichlet:1",
    devices=5,
    sampled=5,
    rounds=2,
    last=1,
    batch=10,
)


class InThisProcess:
    workers = 1
    processor = "cpu"

    def share(self, data):
        return data

    def submit(self, function, *args, **kwargs):
        future = Future()
        future.set_result(function(*args, **kwargs))
        return future


@pytest.fixture
def simulate(tmp_path_factory):
    def simulate(pool=None, base=SETUP, **methods):
        residuals = ResidualFolder(tmp_path_factory.mktemp("residuals"))
        with OwnMethods() as own:
            setup = replace(base, **{key: own.setting(key, value) for key, value in methods.items()})
            state = rounds.start(setup)
            for _ in range(setup.rounds):
                state = rounds.learn(setup, state, own.carrying(pool or InThisProcess()), id, residuals)
        return state

    return simulate


class Wrapper:
    """Hides a built-in method, so that every call goes through the public interface."""

    def __init__(self, inner):
        for name in {"encode", "decode", "error_feedback", "merge", "bits"}.intersection(dir(inner)):
            setattr(self, name, getattr(inner, name))


def builtin(key, name):
    return {"recipe": Codec, "merge": MergeRule, "rates": BitPolicy}[key].builtin(name)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("key", "name"),
    [("recipe", "ef+uniform:3+rc"), ("recipe", "ef+klt:0.02"), ("merge", "median"), ("rates", "dadaquant:4")],
)
def test_a_builtin_method_gives_the_same_model_by_name_as_an_object_and_wrapped(simulate, key, name):
    expected = simulate(**{key: name}).model.to_bytes()
    assert simulate(**{key: builtin(key, name)}).model.to_bytes() == expected
    assert simulate(**{key: Wrapper(builtin(key, name))}).model.to_bytes() == expected


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("key", "name"), [("recipe", "eden:1"), ("merge", "mean"), ("merge", "clip:median"), ("merge", "multi-krum:1")]
)
def test_wrapped_methods_that_are_otherwise_summed_in_integers_differ_only_by_rounding(simulate, key, name):
    simulate = partial(simulate, base=replace(SETUP, rounds=1))
    expected = simulate(**{key: name}).model
    assert simulate(**{key: builtin(key, name)}).model.to_bytes() == expected.to_bytes()
    wrapped = simulate(**{key: Wrapper(builtin(key, name))}).model
    for tensor, values in expected.shared.items():
        np.testing.assert_allclose(wrapped.shared[tensor], values, atol=1e-6)


@pytest.mark.processes
def test_objects_and_files_give_the_same_model_in_workers_as_here(simulate):
    class Ternary(own_methods.Ternary):
        """No worker can import this class."""

    here = simulate(recipe=Ternary(), merge=EqualMean())
    assert here.residuals
    with WorkerPool(1, "cpu") as pool:
        for methods in (
            {"recipe": Ternary, "merge": EqualMean},
            {"recipe": f"{FILE}:Ternary", "merge": f"{FILE}:EqualMean"},
        ):
            there = simulate(pool, **methods)
            assert there.model.to_bytes() == here.model.to_bytes()
            assert there.up_bytes == here.up_bytes


def test_a_policy_sees_the_earlier_rounds_and_chooses_for_each_device(simulate):
    seen = []

    class Watching(Rising):
        def bits(self, info):
            seen.append(info)
            return super().bits(info) if info.number == 1 else [1, np.int64(2), 3.0, "stc:0.1", "eden:1"]

    state = simulate(rates=Watching())
    assert state.past[0].rates.up[0] == "uniform:2"
    assert state.past[1].rates.up == ("uniform:1", "uniform:2", "uniform:3", "stc:0.1", "eden:1")
    info = seen[1]
    assert (info.number, info.rounds, list(info.losses)) == (2, 2, [state.loss[0]])
    assert info.shares.sum() == pytest.approx(1)
    assert info.update_ranges[0] > 0
    assert info.spent_j > 0


def broken(base, **methods):
    return type("Broken", (base,), methods)()


def fail(*_):
    raise KeyError("oops")


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("key", "method", "message"),
    [
        ("recipe", broken(Ternary, encode=fail), "codec plugin:broken: encode raised KeyError: 'oops'"),
        ("recipe", broken(Ternary, encode=lambda *_: [1]), "codec plugin:broken: encode returned list"),
        ("recipe", broken(Ternary, decode=fail), "codec plugin:broken: decode raised KeyError"),
        ("recipe", broken(Ternary, decode=lambda *_: np.zeros(3)), r"plugin:broken: decode returned shape \(3,\)"),
        ("recipe", broken(Ternary, decode=lambda *given: np.full(given[2], np.nan)), "broken: decode returned NaN"),
        ("recipe", broken(Ternary, lock=threading.Lock()), "codec plugin:broken: it cannot be pickled"),
        ("recipe", EqualMean(), "codec plugin:equalmean: it has no method encode"),
        ("recipe", "plugin:absent", "codec plugin:absent is not installed"),
        ("recipe", f"{FILE}:Absent", "the file does not define Absent"),
        ("recipe", f"{FILE}", "expected the name of a class too"),
        ("recipe", "absent.py:Ternary", "absent.py"),
        ("recipe", Codec, "creating it raised TypeError"),
        ("merge", broken(EqualMean, merge=fail), "merge rule plugin:broken: merge raised KeyError"),
        ("merge", broken(EqualMean, merge=lambda _, rows, __: rows), r"plugin:broken: merge returned shape \(5, "),
        ("merge", broken(EqualMean, merge=lambda _, rows, __: rows[0] + np.nan), "broken: merge returned NaN"),
        ("merge", broken(EqualMean, merge=lambda _, rows, __: rows[0] + 1e35), "broken: merge returned a change of"),
        ("rates", broken(Rising, bits=lambda *_: "plugin:absent"), "broken: bits .* codec plugin:absent is not inst"),
        ("rates", broken(Rising, bits=fail), "bit policy plugin:broken: bits raised KeyError"),
        ("rates", broken(Rising, bits=lambda *_: [2, 2]), "plugin:broken: bits returned 2 values"),
        ("rates", broken(Rising, bits=lambda *_: np.nan), "plugin:broken: bits returned nan: expected 1 to 8"),
        ("rates", broken(Rising, bits=lambda *_: "mine.py:Codec"), "plugin:broken: bits returned recipe 'mine.py"),
    ],
)
def test_the_error_names_the_method(simulate, key, method, message):
    with pytest.raises(bitfleet.Error, match=message):
        simulate(**{key: method})


@pytest.mark.scenario
def test_a_name_that_is_taken_gets_a_number_until_the_simulation_ends():
    for _ in range(2):
        with OwnMethods() as own:
            first = Ternary()
            names = [own.setting("recipe", codec) for codec in (first, Ternary(), first, f"ef+{FILE}:Ternary")]
        assert names == ["plugin:ternary", "plugin:ternary-2", "plugin:ternary", "ef+plugin:ternary-3"]


def test_a_codec_travels_with_the_code_of_a_module_that_workers_lack(tmp_path, monkeypatch):
    (tmp_path / "beside_my_script.py").write_text(FILE.read_text())
    with monkeypatch.context() as patch, OwnMethods() as own:
        patch.syspath_prepend(tmp_path)
        module = import_module("beside_my_script")
        patch.setitem(sys.modules, "its_second_name", module)
        own.setting("recipe", module.Ternary())
        carried = own.carried(codec_stages)
    del sys.modules["beside_my_script"]
    with on_path(tmp_path / "nothing"):
        assert carried() == ("plugin:ternary",)


def test_the_fingerprint_follows_the_code_and_the_state(tmp_path):
    def fingerprint(codec):
        with OwnMethods() as own:
            return own.fingerprint(own.setting("recipe", codec), "mean")

    file = tmp_path / "mine.py"
    file.write_text(FILE.read_text())
    before = fingerprint(f"{file}:Ternary")
    assert fingerprint(f"{file}:Ternary") == before
    file.write_text(FILE.read_text().replace("0.7", "0.5"))
    assert fingerprint(f"{file}:Ternary") != before
    changed = Ternary()
    changed.error_feedback = False
    assert fingerprint(changed) != fingerprint(Ternary())
    assert not fingerprint("eden:1")


@pytest.mark.parametrize(
    ("key", "name"), [("recipe", "dgc+stc:0.1"), ("recipe", "zip"), ("merge", "mode"), ("rates", "fedaq:0.1")]
)
def test_what_the_interfaces_cannot_express_is_rejected(key, name):
    with pytest.raises(bitfleet.Error, match="expected"):
        builtin(key, name)


class Stashing(Ternary):
    def encode(self, values, rng, seed):
        self.values = values
        return b""

    def decode(self, data, shape, seed):
        return self.values


class Trusting(Ternary):
    def encode(self, values, rng, seed):
        return values.size.to_bytes(3, "little")

    def decode(self, data, shape, seed):
        return np.zeros(int.from_bytes(data, "little"), np.float32).reshape(shape)


class Qsgd(Codec):
    def encode(self, values, rng, seed):
        norm = np.linalg.norm(values)
        levels = np.floor(np.abs(values) / (norm or 1) * 15 + rng.random(values.shape, np.float32))
        return np.float32(norm).tobytes() + (np.sign(values) * levels).astype(np.int8).tobytes()

    def decode(self, data, shape, seed):
        return np.frombuffer(data[:4], np.float32) / 15 * np.frombuffer(data[4:], np.int8).reshape(shape)


@pytest.mark.parametrize("codec", [Ternary, Qsgd, Half, Coarser])
def test_the_check_accepts_a_sound_codec(codec):
    assert bitfleet.check_codec(codec()) is None


@pytest.mark.parametrize(
    ("codec", "message"),
    [
        (Stashing(), "codec Stashing: only the object that has encoded can decode"),
        (Trusting(), "codec Trusting: it needs .* for decoding damaged data"),
        (broken(Ternary, encode=lambda *_: np.random.default_rng().bytes(8)), "other bytes the second time"),
        (broken(Ternary, encode=lambda _, values, *__: values.fill(0)), "read-only"),
        (broken(Ternary, decode=lambda *given: np.zeros(given[2]).ravel()), "returned shape .*a convolution"),
    ],
)
def test_the_check_names_the_broken_rule(codec, message):
    with pytest.raises(bitfleet.Error, match=message):
        bitfleet.check_codec(codec)

"""Pickles of the last release load in a new process, whatever the user's own files are called."""

import subprocess
import sys
from importlib import import_module

import pytest
from support.fleets.stored_archives import COMPATIBILITY

from bitfleet.common.files.tar import tarfile
from bitfleet.pickled_names import MOVED

pytestmark = [pytest.mark.processes, pytest.mark.fresh_interpreter]
RELEASE = COMPATIBILITY / "031208af"


@pytest.fixture(params=[(), ("edge", "export", "protocol")], ids=["alone", "beside-own-files"])
def run(request, tmp_path):
    for name in request.param:
        (tmp_path / f"{name}.py").write_text("WHOSE = 'mine'")

    def run(code):
        own = "".join(f"\nimport {name}; assert {name}.WHOSE == 'mine'" for name in request.param)
        (tmp_path / "script.py").write_text(code + own)
        ran = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout.split()

    return run


def test_the_evaluation_of_a_learned_model_loads_without_any_import(run):
    stored = RELEASE / "evaluation.pickle"
    assert b"protocol.classifier._linear" in stored.read_bytes()
    loading = f"import pickle, sys; found = pickle.load(open({str(stored)!r}, 'rb'))"
    assert run(f"{loading}; print(found.right, found.pictures, 'torch' in sys.modules)") == ["2", "3", "False"]


def test_pytorch_modules_load(run, tmp_path):
    with tarfile.open(RELEASE / "state.tar.xz") as archive:
        archive.extractall(tmp_path / "saved", [each for each in archive if "torch/" in each.name], filter="data")
    code = """
import torch
folded = torch.load("saved/torch/folded.pt", weights_only=False)
import bitfleet
unfolded = torch.load("saved/torch/unfolded.pt", weights_only=False)
for module, name in ((folded, "folded"), (unfolded, "unfolded")):
    saved = torch.load(f"saved/torch/{name}-checkpoint.pt")
    print(torch.allclose(module(saved["pictures"]), saved["logits"], atol=0.1))
"""
    assert run(code) == ["True", "True"]


def test_importing_bitfleet_adds_no_other_top_level_name():
    code = (
        "import bitfleet, importlib.util as u; print(*map(u.find_spec, ('aggregator', 'edge', 'export', 'protocol')))"
    )
    assert subprocess.check_output([sys.executable, "-I", "-c", code], text=True).split() == ["None"] * 4


def test_every_listed_name_exists():
    assert [
        name for module, names in MOVED.values() for name in names if not hasattr(import_module(module), name)
    ] == []

"""Only Debian's PyTorch on ARM, with OpenBLAS installed, stops using oneDNN."""

from pathlib import Path

import pytest
import torch

from bitfleet.edge.training.reference.trainer import prefer_openblas

DEBIAN = "7f00-7f10 r-xp 0 08:02 9 /usr/lib/aarch64-linux-gnu/openblas-pthread/libblas.so.3\n"
NUMPY = "7f00-7f10 r-xp 0 08:02 9 /opt/site/numpy.libs/libscipy_openblas64_.so\n"


@pytest.mark.parametrize(
    ("machine", "has_acl", "maps", "keeps_onednn"),
    [
        ("aarch64", False, DEBIAN, False),
        ("aarch64", False, NUMPY, True),
        ("aarch64", True, DEBIAN, True),
        ("x86_64", False, DEBIAN, True),
    ],
)
def test_onednn_is_turned_off_only_if_openblas_is_faster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machine: str, has_acl: bool, maps: str, keeps_onednn: bool
) -> None:
    (tmp_path / "maps").write_text(maps)
    monkeypatch.setattr("platform.machine", lambda: machine)
    monkeypatch.setattr(torch.ops.mkldnn, "_is_mkldnn_acl_supported", lambda: has_acl)
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", True)
    prefer_openblas(tmp_path / "maps")
    assert torch.backends.mkldnn.enabled is keeps_onednn

"""Each extension that failed to build is reported with what the device loses."""

import sys

import pytest

from bitfleet.edge.system.binaries import COST_WITHOUT_KERNELS, cost_of_missing_kernels
from bitfleet.protocol.operators.library import BINARY, QUANTIZED

ENGINE = "bitfleet.edge.training.engine._kernels"
SLOW = "8-bit models take up to twice as long, and fewer bits save no time"


@pytest.mark.parametrize(
    ("missing", "cost"),
    [
        ([BINARY], SLOW),
        ([BINARY, QUANTIZED], SLOW),
        ([ENGINE], "training the whole network needs PyTorch"),
        (["bitfleet.datasets._shrink"], "reading a picture takes longer"),
        ([QUANTIZED, ENGINE], COST_WITHOUT_KERNELS),
    ],
)
def test_the_cost_follows_what_is_missing(missing: list[str], cost: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in missing:
        monkeypatch.setitem(sys.modules, module, None)
    assert cost_of_missing_kernels() == cost

"""Arrays give their memory back while they are in a file, and return unchanged."""

from pathlib import Path

import numpy as np
import pytest

from bitfleet.common.memory import release_memory
from bitfleet.edge.system.memory import MEGABYTE, memory
from bitfleet.edge.training.engine.workspace import pages
from bitfleet.edge.training.memory import SwapFile, allow_swapping

pytestmark = pytest.mark.linux


@pytest.mark.parametrize(("wanted_mb", "least_mb", "most_mb"), [(1000, 60, 1000), (16, 12, 28), (-100, -4, 4)])
def test_it_frees_as_much_as_is_needed(tmp_path: Path, wanted_mb: int, least_mb: int, most_mb: int) -> None:
    weights = pages(8 * MEGABYTE)
    weights[:] = 1.5
    pictures = allow_swapping(np.full((32 * MEGABYTE + 5, 1), 7, np.uint8)[3:])
    swap_file = SwapFile()
    release_memory()
    before_bytes = memory().now_bytes
    swap_file.swap_out(tmp_path, before_bytes - wanted_mb * MEGABYTE)
    freed_mb = (before_bytes - memory().now_bytes) / MEGABYTE
    swap_file.swap_in()
    assert least_mb <= freed_mb <= most_mb
    assert (weights == 1.5).all()
    assert (pictures == 7).all()
    assert not list(tmp_path.iterdir())

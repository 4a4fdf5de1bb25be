"""Files of arrays notice damage, and those of earlier releases still open."""

import msgpack
import numpy as np
import pytest

from bitfleet.common.files.arrays import DamagedArrays, read_arrays, write_arrays

LAYER = np.arange(6, dtype="<f4").reshape(2, 3)


def test_every_flipped_bit_is_noticed(tmp_path):
    path = tmp_path / "arrays"
    write_arrays(path, {"layer": LAYER}, {"reads": "pool"}, lasting=False)
    whole = path.read_bytes()
    for bit in range(8 * len(whole)):
        path.write_bytes((int.from_bytes(whole) ^ 1 << bit).to_bytes(len(whole)))
        with pytest.raises(DamagedArrays):
            read_arrays(path)


def test_files_open_in_both_directions_between_releases(tmp_path):
    path = tmp_path / "arrays"
    earlier = {"values": {"reads": "pool"}, "arrays": {"layer": ["<f4", [2, 3], LAYER.tobytes()]}}
    path.write_bytes(msgpack.packb(earlier))
    arrays, values = read_arrays(path)
    assert np.array_equal(arrays["layer"], LAYER)
    write_arrays(path, arrays, values, lasting=False)
    assert msgpack.unpackb(path.read_bytes()).items() >= earlier.items()

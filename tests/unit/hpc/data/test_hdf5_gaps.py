"""HDF5 datasets with missing values are refused, and complete ones are not."""

from pathlib import Path

import h5py
import numpy as np
import pytest

from structlearn.hpc.data.custom.hdf5_gaps import check_hdf5_complete
from structlearn.hpc.runtime.errors import ConfigError


class Rows:
    def __init__(self, store, length=8):
        self.store, self.length = store, length

    def __len__(self):
        return self.length


@pytest.fixture
def joined(tmp_path):
    layout = h5py.VirtualLayout((8, 2), "f4")
    for part in range(2):
        with h5py.File(tmp_path / f"part{part}.h5", "w") as file:
            file["x"] = np.ones((4, 2), "f4")
        layout[4 * part : 4 * part + 4] = h5py.VirtualSource(f"part{part}.h5", "x", (4, 2))
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    return tmp_path / "all.h5"


@pytest.mark.parametrize("hold", [lambda file: (file["x"], None), lambda file: Rows(file["x"]), Rows])
@pytest.mark.parametrize("lose", [Path.unlink, lambda path: h5py.File(path, "w").close()])
def test_a_lost_source_is_named(joined, hold, lose):
    with h5py.File(joined) as file:
        assert file["x"][:].all()
        check_hdf5_complete(hold(file), "data")
    lose(joined.with_name("part1.h5"))
    with h5py.File(joined) as file, pytest.raises(ConfigError, match=r"part1\.h5"):
        check_hdf5_complete(hold(file), "data")


def test_unwritten_chunks_count_unless_they_are_meant_or_not_read(tmp_path):
    with h5py.File(tmp_path / "half.h5", "w") as file:
        half, filled = (
            file.create_dataset(str(fill), (8, 2), "f4", chunks=(2, 2), fillvalue=fill) for fill in (None, 0)
        )
        half[:4] = filled[:4] = 1
        for part in ((half, None), Rows(half)):
            with pytest.raises(ConfigError, match="never written"):
                check_hdf5_complete(part, "data")
        check_hdf5_complete((filled, None), "data")
        check_hdf5_complete(Rows(half, 4), "data")
        half[4:] = 0
        check_hdf5_complete((half, None), "data")

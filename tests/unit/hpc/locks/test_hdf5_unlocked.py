"""Reading HDF5 files with a library that cannot be told not to lock."""

import h5py
import pytest

from structlearn.hpc.locks.hdf5_unlocked import open_unlocked


@pytest.mark.parametrize(
    ("version", "locking"),
    [((1, 10, 6), None), ((1, 10, 7), False), ((1, 12, 0), None), ((1, 12, 1), False), ((2, 0, 0), False)],
)
def test_locking_is_only_named_to_a_library_that_knows_it(version, locking, monkeypatch, tmp_path):
    monkeypatch.setattr(h5py.version, "hdf5_version_tuple", version)
    monkeypatch.setattr(h5py, "File", lambda *_, **options: options)
    assert open_unlocked(tmp_path, swmr=True) == {"locking": locking, "swmr": True}

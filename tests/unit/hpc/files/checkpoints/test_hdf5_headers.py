"""Files that are framed by hand, as the HDF5 library reads them."""

import h5py
import numpy as np
import pytest

from structlearn.hpc.files.checkpoints.hdf5_headers import build_frame


def test_the_library_reads_copies_and_extends_every_type_shape_and_name(tmp_path):
    arrays = {
        f"tensors/{kind}/{shape}": (np.arange(np.prod(shape, dtype=int)) * 1.5 + 200).astype(kind).reshape(shape)
        for kind in ("f2", "f4", "f8", "i1", "i2", "i4", "i8", "u1", ">f4", ">i2")
        for shape in ((), (0,), (3, 0), (5,), (2, 1, 3, 2))
    }
    arrays |= {f"tensors/many/é{'x' * length}": np.array([-length]) for length in range(300)}
    before, after, offsets = build_frame(arrays, "empty", "a form", 7)
    (tmp_path / "file.h5").write_bytes(b"".join([before, *(each.tobytes() for each in arrays.values()), after]))
    with h5py.File(tmp_path / "file.h5", "r+") as file:
        file.copy("tensors", "copy/tensors")
    with h5py.File(tmp_path / "file.h5") as file:
        assert dict(file.attrs) == {"format": "a form", "version": 7}
        assert (len(file["empty"]), len(file["tensors/many"])) == (0, 300)
        for name, array in arrays.items():
            assert (file[name].id.get_offset() or 0) == offsets[name]
            for found in (file[name], file["copy"][name]):
                np.testing.assert_array_equal(found[...], array, strict=True)


@pytest.mark.parametrize(("count", "length", "said"), [(65_001, 1, "65001 tensors"), (1, 65_001, "65001 bytes")])
def test_what_a_header_cannot_count_is_refused(count, length, said):
    arrays = dict.fromkeys((f"tensors/{number:0{length}}" for number in range(count)), np.zeros(0))
    with pytest.raises(TypeError, match=said):
        build_frame(arrays, "tensors", "a form", 1)

"""The repository's stored results name no folder of the machine that made them."""

import re
from pathlib import Path

import h5py
import numpy as np
import pytest

from experiments._shared.store_record import store_record

ROOT = Path(__file__).parents[2]
ABSOLUTE_PATH = re.compile(rb"/(?<![\w./]/)(?:tmp|home|root|work|Users|scratch|mnt|var|opt|data|runs)/[\w./-]+")


def absolute_paths(file: Path) -> set[bytes]:
    """Search the raw bytes, which include HDF5's attributes and free space, and a collected file's compressed texts."""
    texts = [file.read_bytes()]
    if file.suffix == ".h5" and b"collected_version" in texts[0]:
        with h5py.File(file) as collected:
            for group in collected.values():
                texts += [b"\n".join(node[()]) for node in group.values() if isinstance(node, h5py.Dataset)]
    return set(ABSOLUTE_PATH.findall(b"\n".join(texts)))


@pytest.mark.parametrize(
    "pattern",
    ["experiments/**/results/**/*", "benchmarks/**/results/**/*", "tests/stress/**/results/**/*", "docs/images/*"],
)
def test_stored_results_hold_no_absolute_paths(pattern: str) -> None:
    found = {file: absolute_paths(file) for file in ROOT.glob(pattern) if file.is_file()}
    assert found
    assert {file: paths for file, paths in found.items() if paths} == {}, "see experiments/_shared/store_record.py"


def test_storing_removes_paths_and_keeps_the_rest(tmp_path: Path) -> None:
    source, target = tmp_path / "source.h5", tmp_path / "target.h5"
    with h5py.File(source, "w") as file:
        file.attrs["collected_version"] = 1
        file["a/record.h5/loss"] = [0.5, 0.25]
        file["a/record.h5"].attrs["config"] = np.bytes_(b"run_dir: /home/me/a\nweights: https://host/b/c\n")
        file.create_dataset("a/config.yaml", data=np.array([b"root: /data/sets/x.csv"] * 9), compression="gzip")
    assert absolute_paths(source) == {b"/home/me/a", b"/data/sets/x.csv"}
    store_record(source, target)
    assert not absolute_paths(target)
    with h5py.File(target) as file:
        assert list(file["a/record.h5/loss"]) == [0.5, 0.25]
        assert file["a/record.h5"].attrs["config"] == b'run_dir: "a"\nweights: https://host/b/c\n'
        assert list(file["a/config.yaml"]) == [b"root: x.csv"] * 9

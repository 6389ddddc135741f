"""The published values and the state of tuning travel in the collected file."""

from pathlib import Path

import h5py
import pytest

from structlearn.jobs.sweep.state.collected_file import write_collected_file
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


@pytest.mark.parametrize("name", ["published.json", "tuning.json"])
def test_collecting_again_carries_the_current_file(tmp_path: Path, name: str) -> None:
    folder = SweepFolder(tmp_path)
    folder.metadata.mkdir()
    for content in (b'{"a": 1}', b'{\n"a": 2}'):
        (folder.metadata / name).write_bytes(content)
        write_collected_file(tmp_path / "all.h5", folder, [])
        with h5py.File(tmp_path / "all.h5") as file:
            assert b"\n".join(file[f"sweep/{name}"]) == content

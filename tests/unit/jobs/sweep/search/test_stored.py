"""What a job imports before it locks a sweep's folder."""

import pytest

from structlearn.jobs.sweep.search import stored
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


@pytest.mark.parametrize(
    ("state", "libraries"), [(None, []), ("tuning_file", ["h5py"]), ("search_file", ["h5py", "optuna"])]
)
def test_a_folder_gets_the_libraries_of_its_search(tmp_path, monkeypatch, state, libraries) -> None:
    folder, imported = SweepFolder(tmp_path), []
    folder.metadata.mkdir(exist_ok=True)
    if state:
        getattr(folder, state).touch()
    monkeypatch.setattr(stored, "import_module", imported.append)
    stored.import_libraries(folder)
    assert imported == libraries

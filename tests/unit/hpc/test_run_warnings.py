"""What a run has left out or assumed is kept in its folder, where `status` finds it."""

import json

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.run import build_components
from structlearn.hpc.run_warnings import clear_warnings, read_warnings_and_notes, save_warnings
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.jobs.commands.status_summary import run_notes
from structlearn.jobs.sweep.state.run_states import RunStatus


def test_dropped_rows_and_unread_files_are_kept_as_notes(tmp_path) -> None:
    root, run_dir = tmp_path / "data", tmp_path / "run"
    root.mkdir()
    for name, first in (("train", 0), ("test", 100), ("extra", 200)):
        rows = [f"{row / 7},{'' if row < 13 else row / 3}" for row in range(first, first + 60)]
        (root / f"{name}.csv").write_text("\n".join(["a,y", *rows]))
    data = {"name": "tabular", "root": str(root), "task": "regression", "unlabelled": "drop", "batch_size": 8}
    config = resolve_config(
        {"run_dir": str(run_dir), "data": data, "model": {"widths": [2]}, "optimizer": {"name": "sgd"}}
    )
    freeze_config(config)
    build_components(config, SingleProcess(), StopRequest(), lambda _: None)
    shown = run_notes([RunStatus("a", "", "done", notes=read_warnings_and_notes(run_dir)[1])]).plain
    assert "13 rows" in shown
    assert "extra.csv" in shown
    assert read_warnings_and_notes(run_dir)[0] == ()


def test_notes_join_the_warnings_of_an_earlier_release_and_outlast_an_attempt(tmp_path) -> None:
    (tmp_path / "warnings.json").write_text(json.dumps({"attempt": ["too short"], "run": ["diverged once"]}))
    save_warnings(tmp_path, ["left out 7 rows"], "notes")
    clear_warnings(tmp_path, "attempt")
    assert read_warnings_and_notes(tmp_path) == (("diverged once",), ("left out 7 rows",))

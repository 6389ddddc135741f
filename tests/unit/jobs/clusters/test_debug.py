"""``--cluster debug`` stops at a signal, whenever it comes."""

import signal

import pytest

from structlearn.hpc.run_folder import read_status
from structlearn.jobs.clusters import debug
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.ranks import start_training
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


@pytest.mark.parametrize("moment", ["end of a run", "between runs"])
def test_a_signal_that_no_run_can_answer_skips_the_remaining_runs(moment, tmp_path, monkeypatch):
    file, folder = tmp_path / "sweep.yaml", tmp_path / "runs"
    file.write_text(f"run_dir: {folder}\nsteps: 1\nsweep: {{seeds: 2}}\n")
    module, name = (start_training, "_check_and_train") if moment == "end of a run" else (debug, "append_attempt")
    function = getattr(module, name)

    def call_and_signal(*arguments, **options):
        result = function(*arguments, **options)
        signal.raise_signal(signal.SIGTERM)
        return result

    def count_done():
        return sum(read_status(folder / run).get("state") == "done" for run in SweepFolder(folder).runs())

    with monkeypatch.context() as patch:
        patch.setattr(module, name, call_and_signal)
        assert submit_sweep(file, [], "debug", dry_run=False, as_json=False) == 1
    assert count_done() == 1
    assert submit_sweep(file, [], "debug", dry_run=False, as_json=False) == 0
    assert count_done() == 2

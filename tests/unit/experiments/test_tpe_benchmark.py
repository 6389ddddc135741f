"""The benchmark of a TPE decision times real decisions."""

from benchmarks.sweeps.tpe import nearly_finished, time_decision
from structlearn.jobs.sweep.search.tpe.state import SearchState
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def test_each_timed_decision_draws_one_setting_and_gives_its_run_to_the_job(tmp_path):
    folder = SweepFolder(tmp_path)
    nearly_finished(folder, settings=20, seeds=1, left=2)
    for drawn in (19, 20):
        time_decision(folder)
        settings = SearchState.read(folder).settings
        assert len(settings) == drawn
        assert folder.submissions()[-1].jobs == {"job": settings[-1].runs}

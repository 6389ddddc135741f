"""Which runs of a sweep with halving get a new job."""

import pytest

from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.search.halving.promotion import Trial
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


@pytest.mark.parametrize(("promote", "claimed"), [(True, ["idle", "wanted"]), (False, ["wanted"])])
def test_other_due_runs_are_claimed_only_when_promoting_and_never_while_they_run(tmp_path, promote, claimed):
    kinds = {"wanted": "stopped", "idle": "stopped", "busy": "running"}
    state = HalvingState(SweepFolder(tmp_path), Halving(), {run: Trial(run, run, 9) for run in kinds})
    states = [RunStatus(id=run, label=run, kind=kind) for run, kind in kinds.items()]
    assert sorted(state.claim_runs(states, ["wanted"], promote=promote)) == claimed
    assert sorted(run for run, trial in state.trials.items() if trial.until) == claimed

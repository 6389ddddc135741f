"""A climb whose variant gets another name goes on as it would under its old one."""

from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.sweep.search.tuning.state import Study
from tests.support.study_lab import Lab


def test_a_renamed_climb_waits_for_the_trial_that_its_submission_restarts(tmp_path, monkeypatch):
    lab, climb = Lab(tmp_path, monkeypatch), {"start": 0.1, "min": 0.05, "max": 0.2}
    lab.send(rates=climb)
    cancelled = Study.read(lab.folder).cells[0].trials[0].runs
    cancel_sweep(lab.folder.path, cancelled)
    lab.finish()
    lab.send(rates=climb, name="New")
    [cell] = Study.read(lab.folder).cells
    assert not cell.decided
    assert [trial.runs for trial in cell.trials if trial.state == "open"] == [cancelled]

"""A study's table follows from its file, whatever happened before. `tests/stress/study_histories` has the method."""

from dataclasses import replace

import pytest

from structlearn.jobs.ranks import job_controller
from structlearn.jobs.sweep.planning import revision
from structlearn.jobs.sweep.state.restarts import stop_obsolete_runs
from structlearn.jobs.sweep.state.run_states import RunStatus
from tests.support.histories import tables
from tests.support.histories.advice import read_advice
from tests.support.histories.events import draw_events, first_file
from tests.support.histories.sequences import kinds_of_faults, play, replay_command


def check(seed, events):
    world = play(seed, events)
    print("\n".join(world.transcript))
    assert not kinds_of_faults(world), replay_command(seed, events)


@pytest.mark.parametrize("seed", [2, 4, 60])
def test_the_advice_leads_to_the_table_of_a_fresh_folder(seed):
    check(seed, draw_events(seed))


@pytest.mark.slow
@pytest.mark.parametrize("first", [10, 20, 30])
def test_ten_further_histories_end_right(first):
    for seed in range(first, first + 10):
        check(seed, draw_events(seed))


def test_a_variant_that_was_cancelled_and_deleted_gets_no_winner():
    check(0, ["end_runs:0", "cancel_all:0", "delete_variant:1"])


def test_a_winner_that_stays_follows_a_rule_that_changes_while_its_trials_train_again():
    check(25, ["end_runs:25", "start_jobs:51", "end_runs:18", "purge:96", "change_rule:75"])


def test_a_script_that_begins_again_and_fails_keeps_its_rungs():
    check(144, ["end_runs:7", "end_runs:8", "fail_run:65"])


def test_a_requeued_job_skips_an_obsolete_trial_that_was_set_aside():
    check(181, ["end_runs:55", "change_grid:44", "preempt_job:86", "fix_code_outdated:46"])


def test_a_plain_run_follows_a_changed_rule_although_its_job_is_lost_at_its_end():
    check(340, ["start_jobs:17", "toggle_tuning:17", "change_rule:42", "toggle_tuning:33", "lose_job_after_run:7"])


def test_a_variant_that_is_renamed_while_it_waits_trains_once_under_only():
    check(397, ["submit_only:69", "interrupt_decision:42"])


def test_a_purged_trial_of_a_deleted_variant_does_not_train_again():
    check(763, draw_events(763))


def test_a_run_that_passes_to_another_variant_renames_no_row():
    check(817, ["drain:16", "add_variant:37", "add_variant:50"])


def test_a_table_with_another_winner_is_a_fault(monkeypatch):
    read_table = tables.read_table

    def with_losers(folder):
        table = read_table(folder)
        losers = [next(trial for trial in cell.trials if trial != cell.winner) for cell in table.cells]
        return table._replace(
            cells=[replace(cell, winner=loser) for cell, loser in zip(table.cells, losers, strict=True)]
        )

    monkeypatch.setattr(tables, "read_table", with_losers)
    assert kinds_of_faults(play(0, [])) == ["wrong winner"]


def faults_of(seed, events):
    return kinds_of_faults(play(seed, events, with_fresh_folder=False))


def test_a_submission_that_starts_finished_runs_over_is_a_fault(monkeypatch):
    save = revision.Revision.save

    def forgetting_results(self):
        save(self)
        for status in self._folder.path.glob("*/status.json"):
            status.unlink()
            status.with_name("record.h5").unlink(missing_ok=True)

    monkeypatch.setattr(revision.Revision, "save", forgetting_results)
    assert "run trains twice" in faults_of(0, ["drain:0", "submit:0"])


def test_a_second_job_in_the_folder_of_a_running_run_is_a_fault(monkeypatch):
    monkeypatch.setattr(RunStatus, "is_idle", property(lambda state: state.kind != "done"))
    monkeypatch.setattr(job_controller, "wait_for_unlock", lambda *_: True)
    assert "two jobs train one run" in faults_of(
        0, ["start_jobs:0", "submit:0", *(f"start_jobs:{n}" for n in range(9))]
    )


def test_a_submission_that_cancels_plain_runs_is_a_fault(monkeypatch):
    monkeypatch.setattr(revision, "stop_obsolete_runs", lambda folder, _: stop_obsolete_runs(folder, folder.runs()))
    seed = next(seed for seed in range(0, 100, 5) if not first_file(seed).variants[1].is_tuned)
    assert "plain run loses its job" in faults_of(seed, ["submit:0"])


def test_the_user_reads_the_commands_in_a_text():
    text = (
        "structlearn retry --failed runs   restarts the failed runs\n"
        "When jobs have ended, structlearn retry /a/runs --cluster slurm submits more\n"
        "structlearn submit FILE --outdated   trains the runs with old code again\n"
        "structlearn status runs   shows their progress"
    )
    assert read_advice(text) == [
        ("submit", "--outdated"),
        ("retry", "runs", "--failed"),
        ("retry", "/a/runs", "--cluster", "slurm"),
    ]

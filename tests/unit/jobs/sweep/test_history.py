"""A study's table follows from its file, whatever happened before. `tests/stress/study_histories` has the method."""

import random
import shutil
from dataclasses import replace

import pytest

from structlearn.hpc.run_folder import read_status
from structlearn.jobs.ranks import job_controller
from structlearn.jobs.sweep.planning import revision
from structlearn.jobs.sweep.state.restarts import stop_obsolete_runs
from structlearn.jobs.sweep.state.run_states import RunStatus
from tests.support.histories import events, tables
from tests.support.histories.advice import read_advice
from tests.support.histories.courses import undisturbed_course
from tests.support.histories.review import review
from tests.support.histories.scenarios import (
    advance_until,
    check_faults,
    edit,
    end_all,
    finished,
    purge,
    reach_run,
    scenario,
)
from tests.support.histories.sequences import history, kinds_of_faults, play, replay_command
from tests.support.histories.study import EPOCHS, FOLDER, Rule, StudyFile, Variant, selected_epoch

TUNED = Variant("A", "a", (4, 1))
PLAIN = Variant("B", "b", (6, 5, 4), is_tuned=False)
SMALL = StudyFile(variants=(TUNED, PLAIN))
NO_CHOICE = random.Random(0)
"""For events that draw nothing."""


def check(seed):
    sequence = events.draw_events(seed)
    print(replay_command(seed, sequence))
    check_faults(play(seed, sequence))


@pytest.mark.parametrize("seed", [0, 4, 11])
def test_the_advice_leads_to_the_table_of_a_fresh_folder(seed):
    check(seed)


@pytest.mark.slow
@pytest.mark.parametrize("first", [10, 20, 30])
def test_ten_further_histories_end_right(first):
    for seed in range(first, first + 10):
        check(seed)


def test_a_variant_that_was_cancelled_and_deleted_gets_no_winner():
    other = Variant("B", "b", (4, 1))
    with scenario(StudyFile(variants=(TUNED, other), seeds=2, parallel=1)) as world:
        advance_until(world, lambda: finished(world, method="a"))
        world.command("cancel", FOLDER)
        edit(world, variants=(other,))
    (only,) = finished(world, method="a")
    assert only.setting.is_trial


def test_a_winner_that_stays_follows_a_rule_that_changes_while_its_trials_train_again():
    variant = Variant("A", "a", (6, 5))
    with scenario(StudyFile(variants=(variant, PLAIN), seeds=2, parallel=1, pack=2)) as world:
        advance_until(world, lambda: len(finished(world, method="a", is_trial=False)) == 2)
        purge(world, is_trial=True)
        edit(world, rule=Rule("valid_acc"))
        assert not finished(world, is_trial=True)
    assert [undisturbed_course(file, variant, 1).winner for file in world.project.files[:2]] == [6, 6]
    assert len(finished(world, is_trial=True)) == 2


def test_a_script_that_begins_again_and_fails_keeps_its_rungs():
    with scenario(StudyFile("tpe+halving", parallel=1)) as world:
        job = reach_run(world, lambda setting: finished(world, x=setting.x))
        run_dir, job.fate = job.run_dir, "fails"
        world.step(job)
        assert read_status(run_dir)["state"] == "failed"


def test_a_requeued_job_skips_an_obsolete_trial_that_was_set_aside():
    variants = (Variant("A", "a", (2, 1, 5), climbs=True), Variant("B", "b", (3, 5, 4), climbs=True, extends="A"))
    with scenario(StudyFile(variants=variants, seeds=2)) as world:
        job = reach_run(world, method="a", x=5)
        run_dir = job.run_dir
        edit(world, points=(2,))
        world.cluster.preempt(job)
        world.project.version += 1
        edit(world, "--outdated")
        assert (world.cluster.jobs[job.name].state, job.restarts) == ("PENDING", 1)
        assert not run_dir.exists()
    assert not finished(world, method="a", x=5, point=1)


def test_a_plain_run_follows_a_changed_rule_although_its_job_is_lost_at_its_end():
    other = Variant("A", "a", (2, 5))
    with scenario(StudyFile(variants=(other, PLAIN), seeds=2)) as world:
        job = reach_run(world, method="b", seed=1)
        run_dir = job.run_dir
        edit(world, variants=(other, Variant("B", "b", PLAIN.values)))
        review(world)  # this file replaces the plain runs, so it may cancel them
        edit(world, rule=Rule(answer="last"))
        edit(world, variants=(other, PLAIN))
        job.fate = "lost after its run"
        world.step(job)
        assert job.name not in world.cluster.jobs
        (training,) = finished(world, method="b")
        assert training.run == run_dir.name
        assert selected_epoch(training.setting, 1, Rule()) != EPOCHS


def test_a_variant_that_is_renamed_while_it_waits_trains_once_under_only():
    parent = Variant("A", "a", (6, 4, 5))
    waiting, renamed = (Variant(name, "b", (5, 4), is_tuned=False, extends="A") for name in "BC")
    with scenario(StudyFile(variants=(parent, waiting), seeds=2, parallel=1, proxy="point")) as world:
        edit(world, "--only", "seed=0", variants=(parent, renamed))
        assert not finished(world)
        end_all(world)
        assert [training.setting.seed for training in finished(world, method="b")] == [0]
    assert [training.setting.seed for training in finished(world, method="b")] == [0, 1]


def test_a_purged_trial_of_a_deleted_variant_does_not_train_again():
    kept, deleted = Variant("A", "a", (3, 5), climbs=True), Variant("B", "b", (6, 3), extends="A")
    with scenario(StudyFile(variants=(kept, deleted), seeds=2, proxy="point")) as world:
        end_all(world)
        assert len(finished(world, method="b", is_trial=False)) == 2
        edit(world, rule=Rule("valid_acc"))
        edit(world, variants=(kept,))
        purge(world, method="a", is_trial=True)
        purge(world, method="b", x=3, is_trial=True)
        events.copy_project(world, NO_CHOICE)
        world.command("retry", FOLDER)
    assert not finished(world, method="a", is_trial=True)
    assert not finished(world, method="b", x=3)


def test_a_run_that_passes_to_another_variant_renames_no_row():
    variants = (Variant("A", "a", (3, 6), climbs=True), Variant("B", "b", (5, 6), extends="A"))
    added = (Variant("C", "b", (5,), is_tuned=False), Variant("D", "a", (1, 3)))
    with scenario(StudyFile(variants=variants, seeds=2, trial_seeds=2, pack=2)) as world:
        end_all(world)
        assert len(finished(world, method="a", x=3, is_trial=True)) == 2, "D lists a value that A has tried"
        edit(world, variants=(*variants, added[0]))
        edit(world, variants=(*variants, *added))
    assert {training.setting.x for training in finished(world, method="a", is_trial=False)} == {3, 4}


def test_a_table_with_another_winner_is_a_fault(monkeypatch):
    read_table = tables.read_table

    def with_losers(folder, **options):
        table = read_table(folder, **options)
        (cell,) = table.cells
        loser = next(trial.x for trial in cell.trials if trial.x != cell.winner)
        return table._replace(cells=[cell._replace(winner=loser)])

    monkeypatch.setattr(tables, "read_table", with_losers)
    with history(SMALL) as world:
        pass
    assert kinds_of_faults(world) == ["wrong winner"]


@pytest.mark.parametrize("is_configured", [False, True], ids=["script", "configured"])
def test_a_submission_that_starts_finished_runs_over_is_a_fault(is_configured):
    with history(replace(SMALL, is_configured=is_configured), with_fresh_folder=False) as world:
        end_all(world)
        for status in world.project.folder.glob("*/status.json"):
            status.unlink()
            status.with_name("record.h5").unlink()
            shutil.rmtree(status.with_name("checkpoints"))
        edit(world)
        reach_run(world)
        assert kinds_of_faults(world) == ["run trains twice"], "it is seen as soon as the repeat begins"


def test_a_second_job_in_the_folder_of_a_running_run_is_a_fault(monkeypatch):
    monkeypatch.setattr(RunStatus, "is_idle", property(lambda state: state.kind != "done"))
    monkeypatch.setattr(job_controller, "wait_for_unlock", lambda *_: True)
    with history(SMALL, with_fresh_folder=False) as world:
        reach_run(world)
        edit(world)
        advance_until(world, lambda: world.faults)
    assert "two jobs train one run" in kinds_of_faults(world)


def test_a_submission_that_cancels_plain_runs_is_a_fault(monkeypatch):
    with history(SMALL, with_fresh_folder=False) as world, monkeypatch.context() as patch:
        patch.setattr(revision, "stop_obsolete_runs", lambda folder, _: stop_obsolete_runs(folder, folder.runs()))
        edit(world)
    assert "plain run loses its job" in kinds_of_faults(world)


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

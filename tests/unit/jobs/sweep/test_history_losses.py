"""Histories in which files are lost, and faults that the checks of such histories must find."""

import random
from dataclasses import replace

import pytest

from structlearn.hpc.run_folder import CHECKPOINTS_DIR, CONFIG_FILE, RECORD_FILE
from structlearn.jobs.ranks import job_controller
from structlearn.jobs.sweep.planning.needed_files import NeededFiles
from structlearn.jobs.sweep.search.tuning import planning
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.models import SourceModels
from tests.support.histories import losses
from tests.support.histories.repeats import REPEAT
from tests.support.histories.review import DELETED, DROPPED, STALE, review
from tests.support.histories.scenarios import advance_until, edit, end_all, finished, reach_run, scenario
from tests.support.histories.sequences import history, kinds_of_faults
from tests.support.histories.study import FOLDER, Rule, StudyFile, Variant

LIST = Variant("A", "a", (4, 1))
DENSE = Variant("A", "a", (4,), is_tuned=False)
PRUNED = Variant("B", "b", (2,), is_tuned=False, starts_from="A")
TUNED = StudyFile(variants=(LIST,), is_configured=True)
CHAIN = StudyFile(variants=(DENSE, PRUNED), is_configured=True)
ON_GPUS = {"is_repeatable": False, "with_fresh_folder": False}


def lose(world, names, **values):
    """Purge some files of the finished runs with some values."""
    runs = [world.project.folder / training.run for training in finished(world, **values)]
    assert runs
    world.delete([run_dir / name for run_dir in runs for name in names], "purge")


def test_runs_without_their_variant_file_keep_their_rows_and_stages():
    with scenario(replace(TUNED, variants=(LIST, replace(LIST, name="B"))), with_fresh_folder=False) as world:
        end_all(world)
        lose(world, ["variant.json"])


@pytest.mark.parametrize("name", ["tuning.json", "runs.json"])
def test_a_study_that_has_lost_a_file_of_its_plan_asks_for_submit(name):
    with scenario(TUNED, with_fresh_folder=False) as world:
        reach_run(world)
        world.command("cancel", FOLDER)
        world.delete([world.project.folder / "sweep" / name], "purge")
        code, output = world.command("retry", FOLDER)
        assert (code, name in output, world.cluster.jobs) == (2, True, {})
        world.unread.clear()  # so the advice has to come from `status`


def test_an_edit_replaces_the_results_of_a_study_that_has_lost_its_list():
    with scenario(replace(TUNED, variants=(LIST, replace(LIST, name="B"))), with_fresh_folder=False) as world:
        end_all(world)
        world.delete([world.project.folder / "sweep/runs.json"], "purge")
        edit(world, fixed=2)


def test_a_job_passes_over_a_run_whose_folder_is_gone():
    with scenario(replace(TUNED, pack=2), with_fresh_folder=False) as world:
        (job,) = world.cluster.jobs.values()
        first, second = job.load().run_dirs
        world.delete([first], "purge")
        end_all(world)
        assert [training.run for training in finished(world)] == [second.name]


def test_the_advice_repairs_a_queued_script_that_has_lost_its_launch_file():
    with scenario(StudyFile(variants=(LIST,)), with_fresh_folder=False) as world:
        world.delete(sorted(world.project.folder.glob("*/launch.json")), "purge")
    assert len(finished(world)) == 3


def test_a_variant_that_is_deleted_while_it_waits_for_a_model_never_trains():
    with scenario(CHAIN, with_fresh_folder=False) as world:
        edit(world, variants=(DENSE,))
    assert not finished(world, method="b")


def test_runs_that_a_job_brings_back_start_over_if_their_source_has_other_weights():
    tuned = replace(PRUNED, values=(2, 1), is_tuned=True)
    with scenario(replace(CHAIN, variants=(DENSE, tuned)), **ON_GPUS) as world:
        end_all(world)
        lose(world, [RECORD_FILE, CHECKPOINTS_DIR], method="a")
        edit(world, variants=(replace(DENSE, name="C"), replace(tuned, starts_from="C")))
        end_all(world)
        (source,) = finished(world, method="a")
        assert {training.start for training in finished(world, method="b", is_trial=True)} == {source.weights}


def test_jobs_ask_for_no_further_jobs_for_a_promoted_run_that_has_lost_its_configuration():
    with scenario(StudyFile("tpe+halving", settings=4, parallel=1)) as world:
        advance_until(world, lambda: finished(world))
        busy = {job.run_dir for job in world.cluster.running()}
        world.delete([path for path in world.project.folder.glob("*/config.yaml") if path.parent not in busy], "purge")
        end_all(world)


@pytest.mark.parametrize("other", [LIST, replace(DENSE, values=(2,))], ids=["study", "plain sweep"])
def test_a_deleted_variant_that_cannot_train_any_more_leaves_the_sweep(other):
    deleted = Variant("B", "b", (2,), is_tuned=False)
    with scenario(replace(TUNED, variants=(other, deleted)), with_fresh_folder=False) as world:
        end_all(world)
        edit(world, variants=(other,))
        lose(world, [RECORD_FILE, CONFIG_FILE], method="b")
    assert not finished(world, method="b")


def test_submit_repairs_a_queued_run_that_has_lost_its_configuration():
    with scenario(replace(TUNED, variants=(DENSE,)), with_fresh_folder=False) as world:
        world.delete(sorted(world.project.folder.glob(f"*/{CONFIG_FILE}")), "purge")
        edit(world)
        end_all(world)
        assert finished(world)


def test_variants_share_runs_in_a_sweep_that_has_lost_its_defaults():
    with scenario(TUNED, with_fresh_folder=False) as world:
        end_all(world)
        world.delete([world.project.folder / "sweep/defaults.json"], "purge")
        edit(world, variants=(DENSE, replace(DENSE, name="B")))


def test_an_extension_gets_no_new_runs_from_a_winner_that_is_in_doubt():
    extension = Variant("B", "b", (4,), climbs=True, extends="A")
    with scenario(StudyFile(variants=(LIST,), parallel=8), with_fresh_folder=False) as world:
        end_all(world)
        edit(world, variants=(LIST, extension))
        edit(world, variants=(replace(LIST, values=(4, 1, 2)), extension))
        slow = reach_run(world, method="a", x=2)
        while others := [job for job in (*world.cluster.startable(), *world.cluster.running()) if job is not slow]:
            world.step(others[0])
        assert finished(world, method="b", is_trial=True)
        assert not finished(world, method="b", is_trial=False)


@pytest.mark.parametrize("added", [4, 5], ids=["new winner", "same winner"])
def test_a_new_extension_waits_for_a_winner_in_doubt_that_would_reach_it_through_others(added):
    chain = [Variant(name, name.lower(), (4,), is_tuned=False, extends=parent) for parent, name in ("AB", "BC", "CD")]
    with scenario(
        StudyFile(variants=(replace(LIST, values=(2, 1)), *chain[:2]), parallel=8), with_fresh_folder=False
    ) as world:
        end_all(world)
        edit(world, variants=(replace(LIST, values=(2, 1, added)), *chain))
        assert not [order for order in world.project.orders.values() if order.setting.method == "d"]
        end_all(world)
        assert len(finished(world, method="d")) == world.project.file.seeds


def test_a_plain_sweep_that_has_lost_its_list_shows_one_of_two_equal_trainings():
    first = replace(TUNED, variants=(DENSE,), metrics=("recall",))
    with scenario(first, with_fresh_folder=False) as world:
        end_all(world)
        edit(world, rule=Rule("valid_f1"), metrics=("f1", "recall"))
        end_all(world)
        edit(world, rule=Rule("valid_loss", "last"))
        world.delete([world.project.folder / "sweep/runs.json"], "purge")
        world.submit(first)


def test_scores_outlast_a_file_without_tune():
    with scenario(TUNED, **ON_GPUS) as world:
        end_all(world)
        lose(world, [""], is_trial=True)
        edit(world, variants=(DENSE,))
        end_all(world)
        edit(world, variants=(LIST,))
        assert not world.cluster.jobs


def test_a_study_that_forgets_its_scores_and_winners_is_a_fault(monkeypatch):
    with history(TUNED, **ON_GPUS) as world:
        end_all(world)
        review(world)
        lose(world, [RECORD_FILE, CHECKPOINTS_DIR], is_trial=True, x=4)
        with monkeypatch.context() as patch:
            patch.setattr(Cell, "recall", lambda *_: None)
            patch.setattr(planning, "_finals_by_winner", lambda _: {})
            edit(world)
            review(world)
            reach_run(world)
    assert kinds_of_faults(world)[:2] == [DROPPED, REPEAT]


def test_cleaning_a_model_that_is_awaited_is_a_fault(monkeypatch):
    monkeypatch.setattr(NeededFiles, "why_model_is_needed", lambda *_: "")
    with history(CHAIN, **ON_GPUS) as world:
        advance_until(world, lambda: finished(world))
        world.command("clean", FOLDER, "--all")
        review(world, may_clean=lambda _: True)
    assert kinds_of_faults(world)[0] == DELETED


def test_a_result_that_outlives_the_model_of_its_source_is_a_fault(monkeypatch):
    monkeypatch.setattr(SourceModels, "restart_stale_runs", lambda *_: None)
    with history(CHAIN, **ON_GPUS) as world:
        end_all(world)
        lose(world, [RECORD_FILE, CHECKPOINTS_DIR], method="a")
    assert kinds_of_faults(world)[0] == STALE


def test_a_full_disk_that_counts_as_a_failure_is_a_fault(monkeypatch):
    monkeypatch.setattr(job_controller, "stop_if_disk_is_full", lambda *_: None)
    monkeypatch.setattr(job_controller, "reserve_room", lambda *_, **__: None)
    draw = random.Random(0)
    monkeypatch.setattr(draw, "choice", lambda options: 100 if 0 in options or 100 in options else options[0])
    with history(TUNED, **ON_GPUS) as world:
        losses.fill_disk(world, draw)
    assert kinds_of_faults(world) == ["full disk uses up restarts"]

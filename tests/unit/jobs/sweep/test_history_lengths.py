"""Histories of a study whose lengths share their beginnings, and whose scores overfit."""

import random
from dataclasses import replace

import pytest

from structlearn.hpc.config import shared_beginning
from structlearn.jobs.sweep.file import training_runs
from tests.support.histories import events
from tests.support.histories.advice import read_advice
from tests.support.histories.scenarios import check_faults, edit, finished, scenario
from tests.support.histories.sequences import history, kinds_of_faults, play
from tests.support.histories.study import FOLDER, LENGTH_GRIDS, Rule, StudyFile, Variant

BEST = StudyFile(variants=(Variant("A", "a", (4,), is_tuned=False),), points=LENGTH_GRIDS[0].steps, is_configured=True)
LAST = replace(BEST, rule=Rule(answer="last"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(events.FIRST_WITH_LENGTHS, events.FIRST_WITH_LENGTHS + 4))
def test_a_random_history_ends_with_the_table_of_separate_runs(seed):
    check_faults(play(seed, events.draw_events(seed)))


def test_the_checks_notice_a_selection_among_the_evaluations_of_a_shorter_run(monkeypatch):
    monkeypatch.setattr(training_runs, "evaluation_interval", lambda *_: "")
    monkeypatch.setattr(shared_beginning, "has_own_evaluations", lambda *_: True)
    with history(BEST) as world:
        pass
    assert kinds_of_faults(world) == ["wrong score"]


@pytest.mark.parametrize("steps", range(1, 5))
def test_the_answer_may_change_to_best_at_any_time(steps):
    with scenario(LAST) as world:
        for _ in range(steps):
            world.advance(random.Random(0))
        edit(world, rule=BEST.rule)


def test_a_waiting_run_that_loses_its_configuration_holds_up_no_other_and_needs_one_submission():
    with scenario(LAST) as world:
        (run,) = (run for run, order in world.project.orders.items() if order.setting.point == LAST.points[1])
        world.delete([world.project.folder / run / "config.yaml"], "purge: configuration")
        world.drain(random.Random(0))
        assert len(finished(world)) == 2
        assert read_advice(world.command("status", FOLDER)[1]) == [("submit",)]
        world.submit(LAST)
        world.drain(random.Random(0))
        assert len(finished(world)) == 3

"""A study's table follows from its file, whatever happened before. `tests/stress/study_histories` has the method."""

from dataclasses import replace

import pytest

from tests.support.histories import tables
from tests.support.histories.advice import read_advice
from tests.support.histories.events import draw_events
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

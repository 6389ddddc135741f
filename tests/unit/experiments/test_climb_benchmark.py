"""The climb's benchmark measures the search that `submit` runs."""

import csv
import itertools
import math

from benchmarks.sweeps.climb import plan
from benchmarks.sweeps.climb_submitted import submit_climb
from benchmarks.sweeps.climb_tables import steplaw_problems


def test_a_submitted_climb_has_the_trials_and_the_winner_of_its_replay(tmp_path):
    table = tmp_path / "grid.csv"
    with table.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["N", "D", "lr", "bs", "smooth loss"])
        for rate, batch in itertools.product([0.0003 * 2**step for step in range(5)], [32, 64, 128, 256]):
            writer.writerow([1, 1, rate, batch, 2 + math.log(rate / 0.0012) ** 2 + math.log(batch / 64) ** 2])
    problem = steplaw_problems(table)[0]
    submitted, planned = submit_climb(problem, seed=0), plan(problem)
    assert submitted.is_ended
    assert submitted.trials == planned.trials
    assert submitted.winner == planned.winner == {"lr": 0.0012, "batch_size": 64}

"""The runs that a variant's own grid, zip, random and tune make, and the files that are refused."""

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import expand_sweep, load_sweep_source
from structlearn.jobs.sweep.search.tuning.file_cells import make_cells

TUNED = "variants: {A: {tune: {optimizer.lr: [0.1, 1]}}}"
DRAWN = "optimizer.lr: {log_uniform: [0.001, 1]}"


@pytest.fixture
def expand(tmp_path):
    def load(sweep, *overrides, rest="optimizer: {name: sgd, lr: 0.5}"):
        (file := tmp_path / "sweep.yaml").write_text(f"run_dir: {tmp_path / 'runs'}\n{rest}\nsweep: {{{sweep}}}\n")
        source = load_sweep_source(file, overrides)
        expanded = expand_sweep(source)
        return expanded.runs, make_cells(source, expanded)

    return load


def test_the_parts_of_a_variant_multiply_only_its_own_runs(expand):
    runs, cells = expand(
        "grid: {epochs: [1, 2]}, exclude: [{epochs: 2, optimizer.lr: 0.2}], variants: {A: {},"
        "B: {optimizer.LR: 9, grid: {optimizer: {lr: [0.1, 0.2]}}},"
        "C: {zip: {optimizer.lr: [0.3, 0.4], data.batch_size: [3, 4]}}}"
    )
    assert [run.label for run in runs[:6]] == [
        "A epochs=1", "A epochs=2", "B epochs=1 lr=0.1", "B epochs=1 lr=0.2", "B epochs=2 lr=0.1",
        "C epochs=1 lr=0.3 batch_size=3",
    ]  # fmt: skip
    assert [run.config.optimizer.lr for run in runs] == [0.5, 0.5, 0.1, 0.2, 0.1, 0.3, 0.4, 0.3, 0.4]
    assert (cells, {run.variant.stage for run in runs}) == ([], {""})


@pytest.mark.parametrize("sweep", ["runs: 3, variants: {A: {random: {%s}}}", "variants: {A: {runs: 3, random: {%s}}}"])
def test_a_variant_draws_what_the_sweep_would(expand, sweep):
    expected, _ = expand(f"seed: 4, runs: 3, random: {{{DRAWN}}}")
    assert [run.id for run in expand("seed: 4, " + sweep % DRAWN)[0]] == [run.id for run in expected]


def test_lists_are_tried_whole_with_each_draw_in_each_cell_and_more_trials_add_draws(expand):
    sweep = f"variants: {{A: {{grid: {{epochs: [1, 2]}}, tune: {{{DRAWN}, optimizer.momentum: [0, 0.9, 0.90]}}}}}}"
    fewer, cells = expand(sweep, "--sweep.tuning.trials", "2")
    assert [(cell.point, len(cell.trials)) for cell in cells] == [({"epochs": 1}, 4), ({"epochs": 2}, 4)]
    more, _ = expand(sweep, "--sweep.tuning.trials", "3")
    assert len({run.id for run in more} - {run.id for run in fewer}) == 4


def test_a_small_distribution_is_tried_whole(expand):
    runs, _ = expand("variants: {A: {tune: {epochs: {integer: [1, 3]}}}}")
    assert sorted(run.epochs for run in runs) == [1, 2, 3]


def test_a_tuned_key_reaches_into_a_list_of_its_variant_also_from_the_command_line(expand):
    sweep = "variants: {A: {regularizers: [{name: shade}], tune: {regularizers.0.strength: [0.1]}}}"
    runs, _ = expand(sweep, "--sweep.variants.A.tune.regularizers.0.strength", "[0.2, 0.3]")
    assert [run.config.regularizers[0].strength for run in runs] == [0.2, 0.3]


def test_a_script_keeps_its_keys_that_are_named_like_a_search(expand):
    runs, _ = expand("variants: {A: {tune: true, grid: {size: [3, 4]}}}", rest="command: echo {--tune} {grid.size}")
    assert [run.launch.words for run in runs] == [["echo", "--tune", "3", "4"]]


def test_a_zip_with_a_key_of_the_sweeps_goes_row_by_row_with_it(expand):
    runs, _ = expand(
        "zip: {epochs: [1, 2], optimizer.lr: [0.1, 0.2]}, variants: {A: {data.batch_size: 9},"
        "B: {zip: {epochs: [3, 4], data.batch_size: [5, 6]}}, C: {extends: B, grid: {accumulate: [2, 3]}}}"
    )
    rows = {"A": [], "B": [], "C": []}
    for run in runs:
        rows[run.variant.name].append((run.config.epochs, run.config.optimizer.lr, run.config.data.batch_size))
    assert rows["A"] == [(1, 0.1, 9), (2, 0.2, 9)]
    assert rows["B"] == [(3, 0.1, 5), (4, 0.2, 6)]
    assert rows["C"] == sorted(2 * rows["B"])


REFUSED = {
    "zip: {epochs: [1, 2]}, variants: {A: {zip: {epochs: [3]}}}": "2 values, not 1",
    f"{TUNED}, halving: {{}}": "sweep.halving: it does not combine",
    f"{TUNED}, sampler: tpe, runs: 2, random: {{epochs: {{integer: [1, 9]}}}}": "tpe does not combine",
    f"{TUNED}, grid: {{optimizer.lr: [1]}}": "also varies optimizer.lr",
    f"{TUNED}, grid: {{seed: [1]}}": "remove the key seed",
    f"{TUNED}, seeds: [1000000]": "fresh seeds",
    f"{TUNED}, seeds: 19999": "20,001 combinations, and 20,000 are allowed",
    f"{TUNED}, grid: {{data.validation: [0]}}": "data.validation is 0",
    "tuning: {trials: 3}": "no variant has tune",
    "variants: {A: {tune: {optimizer.lr: 0.1}}}": "A.tune: optimizer.lr: got 0.1",
    "variants: {A: {tune: {optimizer.lr: []}}}": "one value or more",
    "variants: {A: {grid: [1]}}": "give keys",
    "variants: {A: {tune: {optimizer.lr: {log_uniform: [0, 1]}}}}": "A.tune: optimizer.lr: log_uniform",
    "variants: {A: {tune: {run_dir: [a]}}}": "cannot vary",
    "variants: {A: {tune: {epochs: [1]}, grid: {epochs: [1]}}}": "more than one of",
    "variants: {A: {zip: {epochs: [1], optimizer.lr: [1, 2]}}}": "equal lengths",
    f"variants: {{A: {{random: {{{DRAWN}}}}}}}": "A.runs: missing",
    f"variants: {{A: {{runs: 3, tune: {{{DRAWN}}}}}}}": "sweep.tuning.trials",
    f"variants: {{A: {{runs: 1000000000, random: {{{DRAWN}}}}}}}": "100,000 are allowed",
}


@pytest.mark.parametrize(("sweep", "message"), REFUSED.items(), ids=REFUSED.values())
def test_a_mistake_is_refused(expand, sweep, message):
    with pytest.raises(ConfigError, match=message):
        expand(sweep)


@pytest.mark.parametrize("name", ["test_loss", "test/acc", "bestTestAccuracy"])
def test_the_test_score_cannot_choose(expand, name):
    with pytest.raises(ConfigError, match="test score"):
        expand("seeds: 1, variants: {A: {tune: {x: [1, 2]}}}", rest=f"command: echo {{x}} {{seed}}\nmonitor: {name}")

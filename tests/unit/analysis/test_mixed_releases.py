"""No mean has runs from before and after a correction that certainly changes them."""

import pytest

from structlearn.analysis import load
from structlearn.analysis.tables import group_table
from structlearn.hpc.config.loading import config_to_dict, resolve_config
from structlearn.migrations.corrections import BegunRun, last_correction


@pytest.mark.parametrize(
    ("version", "correction", "releases"), [(15, 16, ["earlier", "earlier", "current"]), (15, 15, []), (15, 1, [])]
)
def test_an_added_seed_shares_a_mean_unless_a_correction_lies_between(
    version, correction, releases, write_run, config_of, tmp_path
):
    for seed in range(3):
        attributes = {"last_correction": correction} if seed == 2 else {}
        write_run(tmp_path / str(seed), config=config_of(seed=seed, defaults_version=version), **attributes)
    runs = load(tmp_path).runs
    assert list(runs.get("config.structlearn", [])) == releases
    assert len(group_table(runs)) == (2 if releases else 1)


@pytest.mark.parametrize(
    ("optimizer", "facts", "expected"),
    [("auto", {}, 16), ("alrao", {}, 15), ("sgd", {}, 1), ("sgd", {"leaves_out_row_numbers": True}, 16)],
)
def test_the_last_correction_that_certainly_changes_a_run(optimizer, facts, expected):
    config = config_to_dict(resolve_config({"optimizer": {"name": optimizer}}))
    assert last_correction(BegunRun(config, facts, 1)) == expected

"""Metrics over MPI ranks."""

import json
from pathlib import Path

import pytest
import yaml


@pytest.mark.parallel
def test_three_ranks_have_the_metrics_of_one_also_if_one_has_no_samples(train, tmp_path):
    """With a learning rate that changes nothing, the runs evaluate the same model. Rank 0 is a parameter server."""
    (tmp_path / "mine.py").write_text((Path(__file__).parents[2] / "support" / "custom_metrics.py").read_text())
    values = {
        "epochs": 1, "model": {"name": "mlp", "widths": [16]}, "data": {"name": "digits", "train_size": 128},
        "optimizer": {"name": "sgd", "lr": 1e-30}, "metrics": ["mine:median_margin", "mine:RowCount", "mine:brier"],
        "monitor": "valid_row_count",
    }  # fmt: skip
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(values))
    found = []
    for more in (
        ["--run_dir", "one"],
        ["--run_dir", "three", "--ranks", "3", "--exchange", "{name: downpour, tau: 1}"],
    ):
        done = train("run.yaml", "--json", *more)
        assert done.returncode == 0, done.stderr
        found.append(
            {key: value for key, value in json.loads(done.stdout).items() if key.startswith(("valid", "test"))}
        )
    assert found[0]["test_row_count"] == 359
    assert found[1] == pytest.approx(found[0], rel=1e-5)

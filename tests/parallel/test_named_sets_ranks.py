"""Named test sets on two ranks."""

import json
from pathlib import Path

import pytest

import structlearn
from tests.support import grids


@pytest.mark.parametrize("keys", [("--exchange.name", "local_sgd"), ("--compute.shard", "2")], ids=" ".join)
def test_two_ranks_score_each_set_with_their_common_model(train, tmp_path, keys):
    (tmp_path / "grids.py").write_text(Path(grids.__file__).read_text())
    data = ("--data.name", "grids:load", "--data.batch_size", "8", "--model.name", "grids:pointwise")
    done = train("--ranks", "2", "--run_dir", "run", "--epochs", "2", "--json", *data, *keys)
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout.splitlines()[-1])
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path)
        model = structlearn.load("run")
    for name, (inputs, targets) in zip(summary["named_sets"], grids.named_sets().values(), strict=True):
        by_hand = (model(inputs) - targets).square().mean().item()
        assert summary[f"test_loss_on_{name}"] == pytest.approx(by_hand, rel=1e-4)

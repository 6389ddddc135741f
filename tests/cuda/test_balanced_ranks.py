"""Events measure the ranks' speeds on a device, and no step waits for them."""

import json

import pytest

from structlearn.analysis import load

SLOW = """
import os, time, torch

class Slow(torch.nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, images):
        time.sleep(0.1 if os.environ.get("PMI_RANK", os.environ.get("PMIX_RANK")) == "1" else 0)
        return super().forward(images.flatten(1))
"""


@pytest.mark.gpu
@pytest.mark.parallel
@pytest.mark.slow
def test_a_slow_rank_gets_fewer_batches_without_a_wait_for_the_device(train, tmp_path):
    (tmp_path / "slow.py").write_text(SLOW)
    done = train(
        *("--model.name", "slow:Slow", "--data.name", "digits", "--data.batch_size", "4", "--accumulate", "2"),
        *("--steps", "36", "--evaluation.every_steps", "36", "--exchange.balance", "true", "--ranks", "2"),
        *("--callbacks", "[{name: 'step_waits:StepWaits'}]", "--progress", "none", "--run_dir", "run"),
    )
    assert done.returncode == 0, done.stderr
    assert load(tmp_path / "run").shares["batches"].tolist() == [2, 2, 3, 1]
    for rank in range(2):
        seen = json.loads((tmp_path / "run" / f"waits-{rank}.jsonl").read_text())
        assert seen["waits"].pop("InMemoryLoader._index_rows") == 1  # at the change
        assert not (seen["nccl"] and seen["waits"])

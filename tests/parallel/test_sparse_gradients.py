"""Runs of a model whose embedding has sparse gradients."""

import h5py
import numpy as np
import pytest

MODEL = """
from torch import nn

class Net(nn.Module):
    def __init__(self, sparse):
        super().__init__()
        self.bag, self.head = nn.EmbeddingBag(128, 8, sparse=sparse), nn.Linear(8, 10)

    def forward(self, images):
        is_dark = (images.flatten(1) > 0).long()
        return self.head(self.bag(is_dark + 2 * is_dark.new_ones(64).cumsum(0) - 2))

def build(sparse):
    return Net(sparse)
"""

pytestmark = pytest.mark.parallel


@pytest.fixture
def losses(train, tmp_path):
    (tmp_path / "bag.py").write_text(MODEL)

    def run(optimizer, *, sparse, ranks):
        run_dir = f"{sparse}-{ranks}"
        done = train(
            "--model", f"{{name: 'bag:build', sparse: {sparse}}}", "--optimizer", optimizer, "--epochs", "1",
            "--optimizer.clip_norm", "0.02", "--data", f"{{name: digits, train_size: 640, batch_size: {32 // ranks}}}",
            "--record.every_steps", "1", "--ranks", str(ranks), "--run_dir", run_dir,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        with h5py.File(tmp_path / run_dir / "record.h5") as file:
            return file["steps/loss"][()]

    return run


def test_a_fused_optimizer_with_clipping_follows_dense_gradients_on_one_rank_and_on_two(losses):
    optimizer = "{name: sgd, lr: 1.0, weight_decay: 0.01}"
    expected = losses(optimizer, sparse=False, ranks=1)
    for ranks in (1, 2):
        np.testing.assert_allclose(losses(optimizer, sparse=True, ranks=ranks), expected, atol=1e-5)


def test_sparse_adam_on_two_ranks_follows_one_rank(losses):
    optimizer = "{name: adam, groups: [{match: bag, name: 'torch.optim:SparseAdam', lr: 0.05}]}"
    np.testing.assert_allclose(*(losses(optimizer, sparse=True, ranks=ranks) for ranks in (1, 2)), atol=1e-4)

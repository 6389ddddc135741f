"""Starts that depend on the data, and scaled residual branches, on two ranks."""

from pathlib import Path

import pytest

from tests.support.identical import differences

OWN = """
import os

from torch import nn

from structlearn.models.base import Residual
from troubled import Troubled

RANK = int(os.environ.get("PMI_RANK", os.environ.get("OMPI_COMM_WORLD_RANK", "0")))


class Rounding(nn.Module):
    '''In evaluation mode, which lsuv measures in, it stands for a CPU that computes other numbers on each rank.'''

    def forward(self, x):
        return x if self.training else x * (1 + RANK * float(os.environ.get("ROUNDING", 0)))


def build(input_shape, outputs):
    blocks = [Residual(nn.Linear(64, 64), nn.Identity(), nn.Tanh()) for _ in range(3)]
    return nn.Sequential(Rounding(), nn.Flatten(), *blocks, Troubled(64, outputs))
"""
OPTIONS = (
    *("--model", "{name: 'scaled:build', initialisation: lsuv, residual_scale: stable}", "--epochs", "2"),
    *("--exchange", "{name: persyn, tau: 7}", "--ranks", "2"),
)


@pytest.mark.parallel
def test_a_stopped_run_ends_bit_identical_and_ranks_start_from_the_weights_of_rank_0(train, tmp_path):
    (tmp_path / "scaled.py").write_text(OWN)
    (tmp_path / "troubled.py").symlink_to(Path(__file__).parents[1] / "support" / "troubled.py")
    whole = train(*OPTIONS, "--run_dir", "whole")
    assert whole.returncode == 0, whole.stderr
    first = train(*OPTIONS, "--run_dir", "broken", env={"TROUBLE": "term 1 9", "ROUNDING": "0.01"})
    assert first.returncode == 75, first.stderr
    second = train(*OPTIONS, "--run_dir", "broken")
    assert "resumed at epoch 0" in second.stdout, second.stderr
    assert differences(tmp_path / "whole", tmp_path / "broken") == []

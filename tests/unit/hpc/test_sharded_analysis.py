"""What a sharded run shortens, and when it trusts the results in its folder."""

import pytest
import torch
from torch import nn

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.methods.sharded_analysis import SHORT_LENGTH, ShardedAnalysis, shorten_sequences
from structlearn.hpc.run_folder import ANALYSIS_FILE
from structlearn.torch_utils.example_inputs import KeywordArguments


def test_short_keyword_arguments_keep_their_tokens_and_not_their_left_padding():
    ids = torch.arange(100).view(2, 50)
    (short,) = shorten_sequences((KeywordArguments(input_ids=ids, attention_mask=ids > 40, size=torch.ones(2, 30)),))
    assert isinstance(short, KeywordArguments)
    assert torch.equal(short["input_ids"], ids[:, -SHORT_LENGTH:])
    assert short["size"].shape == (2, 30)


@pytest.mark.parametrize(("change", "expected"), [("nothing", "first"), ("layer", "second"), ("file", "second")])
def test_a_resume_analyzes_again_only_if_the_model_differs_or_the_file_is_damaged(tmp_path, change, expected):
    def analyze(activation, result):
        analysis = ShardedAnalysis(Config(run_dir=str(tmp_path)), writes=True)
        analysis.begin(nn.Sequential(nn.Linear(2, 2), activation), torch.ones(2, 2))
        return analysis.result("name", lambda: result)

    analyze(nn.ReLU(), "first")
    (tmp_path / "checkpoints/step-1").mkdir(parents=True)
    (tmp_path / "checkpoints/step-1/manifest.json").touch()
    if change == "file":
        (tmp_path / ANALYSIS_FILE).write_bytes(b"damaged")
    assert analyze(nn.Tanh() if change == "layer" else nn.ReLU(), "second") == expected

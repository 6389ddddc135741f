"""Custom optimizers that draw, average, differentiate the gradients or copy the weights, on two ranks."""

import json
import shutil

import pytest
import tiny_optimizers
import torch

from tests.parallel.custom.test_custom_optimizers import read_checkpoint

pytestmark = pytest.mark.parallel

LOCAL_SGD = {"name": "persyn", "tau": 3}


@pytest.fixture
def run(train, tmp_path):
    shutil.copy(tiny_optimizers.__file__, tmp_path)

    def run(folder, ranks, optimizer, **sections):
        values = {
            "run_dir": folder, "epochs": 2, "answer": "last", "optimizer": {"name": f"tiny_optimizers:{optimizer}"},
            "data": {"name": "digits", "train_size": 128, "batch_size": 32 // ranks}, "exchange": {"name": "sync"},
            "model": {"name": "mlp", "widths": [12]},
        }  # fmt: skip
        (tmp_path / "run.yaml").write_text(json.dumps(values | sections))
        done = train("run.yaml", "--ranks", str(ranks))
        assert done.returncode == 0, done.stderr
        return read_checkpoint(tmp_path / folder)

    return run


@pytest.mark.parametrize("optimizer", ["Curved", "Drawing", "Averaged", "Optimistic"])
def test_two_ranks_take_the_steps_of_one(run, optimizer):
    torch.testing.assert_close(run("two", 2, optimizer)[0]["answer"], run("one", 1, optimizer)[0]["answer"])


def test_a_copy_of_the_weights_follows_local_sgd_and_another_number_of_ranks(run):
    def trained(optimizer):
        run(optimizer, 2, optimizer, exchange=LOCAL_SGD)
        return run(optimizer, 1, optimizer, exchange=LOCAL_SGD, epochs=3)[0]["answer"]

    torch.testing.assert_close(trained("Dual"), trained("Base"))


def test_local_sgd_evaluates_the_mean_of_the_ranks_averages_and_resumes_exactly(run):
    sections = {"exchange": LOCAL_SGD, "model": {"name": "mlp", "widths": [12], "norm": "batch"}}
    ranks = run("whole", 2, "Averaged", **sections)
    # Between steps, the state holds the average minus the weights.
    averages = [
        rank["network"]["parameters"]["features.1.weight"] + rank["network"]["optimizer"]["state"][0]["other"]
        for rank in ranks
    ]
    torch.testing.assert_close(ranks[0]["answer"]["features.1.weight"], sum(averages) / 2)
    run("parts", 2, "Averaged", epochs=1, **sections)
    torch.testing.assert_close(run("parts", 2, "Averaged", **sections)[0]["answer"], ranks[0]["answer"], rtol=0, atol=0)

"""Two optimizers, frozen layers and float16 on two ranks: what the checkpoints hold, and a resume on one rank."""

import json

import pytest
import torch

from structlearn.hpc.files.checkpoints import tensorfile

pytestmark = pytest.mark.parallel

RUN = {
    "run_dir": "run",
    "data": {"name": "digits", "train_size": 128, "batch_size": 8},
    "model": {"name": "mlp", "widths": [12, 8], "norm": "batch", "freeze": ["features.[12]"]},
    "optimizer": {"name": "torch.optim:NAdam", "groups": [{"match": "head", "name": "torch.optim:Adafactor"}]},
    "compute": {"precision": "float16"},
    "ema": {},
}
LOSS = """
import torch

def loss(outputs, targets):
    '''So steep in one class that only some ranks' batches overflow.'''
    return (torch.nn.functional.cross_entropy(outputs, targets, reduction="none") * (1 + 99 * (targets == 0))).mean()
"""


def read_checkpoint(run_dir):
    """Return the whole state of each rank."""
    manifest = max((run_dir / "checkpoints").glob("step-*/manifest.json"))
    files = json.loads(manifest.read_text())["manifest"]["files"]
    states = {name: tensorfile.read_state(manifest.with_name(name), files[name]) for name in sorted(files)}
    shared = states.pop("shared.h5")
    return [shared | each for each in states.values()]


@pytest.mark.parametrize(
    "exchange",
    [
        {"name": "sync"},
        {"name": "persyn", "tau": 3},
        {"name": "gossip", "rho": 0.5, "payload": "bfloat16"},
        {"name": "downpour", "tau": 2},
    ],
    ids=lambda each: each["name"],
)
def test_frozen_layers_stay_and_the_state_carries_over_to_one_rank(train, tmp_path, exchange):
    (tmp_path / "steep.py").write_text(LOSS)
    (tmp_path / "run.yaml").write_text(json.dumps(RUN | {"exchange": exchange, "loss": {"name": "steep:loss"}}))
    done = train("run.yaml", "--epochs", "2", "--ranks", "2")
    assert done.returncode == 0, done.stderr
    assert "model.freeze: 804 of" in done.stderr
    ranks = read_checkpoint(tmp_path / "run")
    scales = [each["scaler"]["torch"]["scale"] for each in ranks]
    assert min(scales) < 2**16
    assert exchange["name"] != "sync" or scales[0] == scales[1]
    done = train("run.yaml", "--epochs", "3", "--ranks", "1")
    assert done.returncode == 0, done.stderr
    (alone,) = read_checkpoint(tmp_path / "run")
    assert alone["place"]["ended_by"] == "epochs"
    assert alone["scaler"]["torch"]["scale"] <= scales[-1]
    for key, state in alone["network"]["optimizer"]["state"].items():
        assert state["step"] > alone["taken"] / 3, key  # more than those of the last epoch
    for each in (*ranks, alone):
        for weights in (each["network"]["parameters"] | each["buffers"], each["answer"]):
            assert weights["features.1.weight"].equal(alone["answer"]["features.1.weight"])
            assert weights["features.2.weight"].equal(torch.ones(12))
            assert weights["features.2.running_var"].equal(torch.ones(12))
            assert not weights["features.5.running_var"].equal(torch.ones(8))

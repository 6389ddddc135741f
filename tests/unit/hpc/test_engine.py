"""What the engine adds to a step of a plain run."""

from collections import Counter
from copy import deepcopy

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest

STEPS = 5
SGD = {"lr": 0.02, "momentum": 0.9}


class Operators(TorchDispatchMode):
    """Counts the calls of each operator."""

    def __init__(self):
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.counts[func.overloadpacket.__name__] += 1
        return func(*args, **(kwargs or {}))


@pytest.mark.cpu("the bare loop is written for the CPU")
def test_a_plain_step_adds_only_the_operator_that_reads_its_loss(tmp_path):
    config = resolve_config(
        {
            "run_dir": str(tmp_path),
            "data": {"name": "digits", "train_size": 8 * STEPS, "validation": 0.0, "batch_size": 8},
            "model": {"name": "mlp", "widths": [16]},
            "optimizer": {"name": "sgd", **SGD},
            "compute": {"threads": torch.get_num_threads()},
        }
    )
    freeze_config(config)
    components = build_components(config, SingleProcess(), StopRequest(), print)
    model = deepcopy(components.model)
    optimizer = torch.optim.SGD(model.parameters(), **SGD, fused=True)
    engine = Engine(components)

    with Operators() as ours:
        engine._train_epoch()
    losses = []
    with Operators() as bare:
        for inputs, targets in components.loader.epoch_batches(0):
            loss = cross_entropy(model(inputs), targets)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.detach())

    assert ours.counts - bare.counts == {"_local_scalar_dense": STEPS}
    assert torch.equal(engine.state.losses.state_dict()["values"], torch.stack(losses))
    torch.testing.assert_close(components.model.state_dict(), model.state_dict(), rtol=0, atol=0)

"""A rank loads no more than it needs, keeps its memory, and computes what it would without either."""

import platform
import subprocess
import sys

import numpy as np
import pytest
from sklearn.datasets import load_digits

from structlearn.hpc.data.published import digits

SET_UP = """
import sys
from structlearn.hpc.startup.process_setup import set_up_process
set_up_process(optimizer=True)
loaded = set(sys.modules)
import torch
torch.optim.SGD(torch.nn.Linear(3, 2).parameters()).zero_grad()
print(len(set(sys.modules) - loaded))
"""
STEPS = """
import torch
from structlearn.hpc.config.sections.optimizer import Adagrad, Adam, RmsProp, Sgd
from structlearn.hpc.methods.build_optimizer import build_optimizer
for config in (Sgd(), Adam(), Adam(decoupled=True, weight_decay=0.1), Adagrad(), RmsProp()):
    torch.manual_seed(0)
    net, hooked = torch.nn.Linear(3, 2), []
    optimizer = build_optimizer(config, net)
    optimizer.register_step_post_hook(lambda *_: hooked.append(torch.is_grad_enabled()))
    for _ in range(3):
        optimizer.zero_grad()
        net(torch.randn(5, 3)).square().sum().backward()
        optimizer.step()
        optimizer.load_state_dict(optimizer.state_dict())
    print(net.weight.tolist(), hooked)
print([getattr(torch.optim.Optimizer, name).__code__.co_qualname for name in ("zero_grad", "state_dict")])
"""
TRAIN = """
import atexit, sys
from structlearn.jobs.cli import main
atexit.register(lambda: print(*sorted({"torch", "torch._dynamo", "sklearn", "pandas", "scipy"} & set(sys.modules))))
main()
"""
MEMORY = """
import psutil
from structlearn.hpc.startup.process_setup import keep_freed_memory
keep_freed_memory()
before = psutil.Process().memory_info().rss
blocks = [bytearray(b"x") * size for size in (20 << 20, 20 << 20, 100 << 20)]
del blocks
print(round((psutil.Process().memory_info().rss - before) / 2**20, -1))
"""


def lines(env, program, *words):
    return subprocess.check_output([sys.executable, "-c", program, *words], env=env, text=True).splitlines()


@pytest.mark.slow
def test_the_optimizers_are_preloaded_and_left_as_torch_has_them(cold, capsys):
    imported_later, *ours = lines(cold, SET_UP + STEPS)
    assert int(imported_later) < 10  # the compiler has hundreds of modules
    exec(STEPS, {})
    assert len(ours) == 6
    assert ours == capsys.readouterr().out.splitlines()


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["sgd", "alrao"])
def test_a_run_loads_torch_alone_and_one_that_is_done_not_even_that(optimizer, cold, tmp_path):
    words = ("train", "--epochs", "1", "--optimizer.name", optimizer, "--run_dir", str(tmp_path))
    assert lines(cold, TRAIN, *words)[-1] == "torch torch._dynamo"
    assert lines(cold, TRAIN, *words)[-1] == ""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
@pytest.mark.parametrize(("own", "kept"), [({}, 40), ({"MALLOC_TRIM_THRESHOLD_": "100000"}, 0)])
def test_freed_memory_is_kept_but_for_large_blocks_and_settings_of_the_user(own, kept, cold):
    assert float(lines(cold | own, MEMORY)[0]) == kept


@pytest.mark.parametrize("file", [digits.FILE, "elsewhere"])
def test_the_digits_are_those_of_scikit_learn(file, monkeypatch):
    monkeypatch.setattr(digits, "FILE", file)
    ours, theirs = digits.read_digits().train, load_digits()
    assert np.array_equal(ours.inputs[:, 0], theirs.images)
    assert np.array_equal(ours.targets, theirs.target)

"""What a script saves comes back with its values and its types."""

import math
import random
from collections import Counter, deque
from pathlib import Path

import numpy as np
import pytest
import torch
from script_attempts import attempt
from torch import nn
from torch.optim import lr_scheduler

import structlearn


def round_trip(run_dir, saved, into):
    attempt(run_dir, lambda: structlearn.job().save(**saved))
    return attempt(run_dir, lambda: structlearn.job().load(**into))


def test_plain_values_keep_their_types(tmp_path):
    values = {
        "numbers": [None, True, 2**80, -0.0, math.inf, math.nan, "é", b"\xff"],
        "keys": {1: "a", "1": "b", 0.5: (), (1, "x"): None, None: {}},
        "containers": (Counter({3: 2}), {1}, frozenset("a"), deque([1], 3), torch.Size([2]), ("tuple", [1])),
        "numpy": [np.float32(0.1), np.float64(2), np.bool_(True), np.arange(6).reshape(2, 3).T, np.zeros((0, 2))],
        "torch": [
            torch.ones(2, dtype=torch.bfloat16).cpu(),
            torch.tensor(True).cpu(),
            torch.float16,
            torch.device("cpu"),
        ],
        "other": [Path("a/b"), np.array(["ab", "c"])],
    }
    assert repr(round_trip(tmp_path, values, {})) == repr(values)


def test_generators_and_containers_are_restored_in_place(tmp_path):
    def build(seed):
        generators = torch.Generator().manual_seed(seed), random.Random(seed), np.random.RandomState(seed)
        others = torch.full([2], seed / 1, requires_grad=True), np.full(2, seed), {seed: seed}
        return dict(zip("abcdef", generators + others, strict=True))

    def draw(a, b, c, d, e, f):
        return torch.rand((), generator=a).item(), b.random(), c.rand(), d.tolist(), e.tolist(), f

    round_trip(tmp_path, build(1), restored := build(2))
    assert draw(**restored) == draw(**build(1))


@pytest.mark.parametrize(
    "schedule",
    [
        lambda each: lr_scheduler.OneCycleLR(each, 1, total_steps=9),
        lambda each: lr_scheduler.LambdaLR(each, lambda step: 0.5**step),
        lambda each: lr_scheduler.CyclicLR(each, 0.1, 1, 3),
        lambda each: lr_scheduler.SequentialLR(
            each, [lr_scheduler.LinearLR(each), lr_scheduler.MultiStepLR(each, [1, 1, 3])], [2]
        ),
    ],
)
def test_a_schedule_continues_where_it_was(tmp_path, schedule):
    def build():
        model = nn.utils.spectral_norm(nn.Linear(2, 2))  # loads only with the versions of its state
        optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.9)
        return {"model": model, "optimizer": optimizer, "scheduler": schedule(optimizer)}

    def rates(model, optimizer, scheduler):
        return [(optimizer.step(), scheduler.step(), optimizer.param_groups[0]["lr"]) for _ in range(4)]

    rates(**(first := build()))
    round_trip(tmp_path, first, second := build())
    assert rates(**second) == rates(**first)

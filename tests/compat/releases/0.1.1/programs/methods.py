"""A program written against 0.1.1: `prepare`, as its README and docs/methods.md use it."""

import torch
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.initialisation import edge_of_chaos

torch.manual_seed(0)
inputs = torch.randn(256, 20)
classes = inputs[:, :4].argmax(1)


def plain() -> nn.Module:
    return nn.Sequential(nn.Linear(20, 32), nn.ReLU(), nn.Linear(32, 16), nn.ReLU(), nn.Linear(16, 4))


def accuracy(net: nn.Module) -> float:
    return float((net.eval()(inputs).argmax(1) == classes).float().mean())


def start(methods, make):
    run = structlearn.prepare(plain(), *methods, example=inputs[:2])
    return run, run.optimizer(*make[:1], **(make[1] if make else {}))


SGD = (torch.optim.SGD, {"lr": 0.1, "momentum": 0.9})
for methods, make in (
    ((m.alrao(), m.dropout(rate=0.1), m.l1_penalty(strength=1e-5)), ()),
    ((m.shade(strength=1e-4), m.norm(strength=1e-3), m.ema(decay=0.9)), SGD),
    ((m.shrinknets(), m.label_smoothing()), SGD),
    ((m.magnitude(share=0.5),), SGD),
):
    run, optimizer = start(methods, make)
    for _ in range(12):
        run.model.train()
        for rows in torch.arange(256).split(32):
            run.loss(run.model(inputs[rows]), classes[rows]).backward()
            optimizer.step()
            optimizer.zero_grad()
        ended = run.end_epoch(accuracy(run.model))
        assert ended.best in (True, False) and ended.changed in (True, False) and hasattr(ended, "phase")
    assert accuracy(run.plain()) > 0.8, methods
    again, _ = start(methods, make)
    again.load_state_dict(run.state_dict())
    assert torch.equal(again.plain().eval()(inputs), run.plain().eval()(inputs))

assert edge_of_chaos(torch.tanh, 0.3) is not None
summary = structlearn.train({"run_dir": "script", "data": {"name": "digits"}}, epochs=2, **{"optimizer.lr": 0.05})
assert summary["test_accuracy"] > 0.8 and summary["run_dir"]

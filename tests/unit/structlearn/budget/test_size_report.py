"""What a training that prunes to a size says at its start, and after its last cut."""

import logging
import re

import pytest
import torch
from budget_loops import mlp, prepared, problem
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.budget.size_report import width_lines
from structlearn.structure import Plan, Structure


@pytest.mark.parametrize("way", ["prepare", "target", "one line"])
def test_a_script_without_logging_shows_reach_and_widths_once(way, capsys):
    model, inputs = mlp(32), torch.randn(4, 8)
    method = m.norm(target={"flops": 0.5}) if way == "target" else m.budget(flops=0.5)
    if way == "one line":
        optimizer = structlearn.optimizer(model, method, steps=4)
    else:
        optimizer = structlearn.prepare(model, method, example=inputs, steps=4, inplace=True).optimizer()
    for _ in range(4):
        model(inputs).square().mean().backward()
        optimizer.step()
    about_auto = optimizer.explain().split("\n\n")[0].splitlines() if way != "prepare" else []
    assert capsys.readouterr().err.replace("structlearn: auto", "auto").splitlines() == [
        "structlearn: pruning can remove 96 % of the FLOPs, and the budget needs 50 %",
        *about_auto,
        "structlearn: after step 2 the model is within its budget: 352 FLOPs, 0.5 of the uncut model",
        "  0  32 -> 16",
    ]


@pytest.mark.parametrize(("level", "count"), [(logging.INFO, 1), (logging.WARNING, 0)])
def test_a_level_on_the_logger_takes_the_message_off_stderr(level, count, caplog, capsys):
    with caplog.at_level(level, "structlearn"):
        prepared(problem(), m.budget(parameters=0.5)).optimizer()
    assert caplog.text.count("of the parameters, and the budget needs 50 %") == count
    assert not capsys.readouterr().err


class Rigid(nn.Sequential):
    def forward(self, x):
        return self[2](self[1](self[0](x)).view(-1, 16))


def test_one_warning_has_the_share_the_reason_and_the_line(caplog):
    model = Rigid(nn.Linear(8, 32), nn.Linear(32, 16), nn.Linear(16, 16))
    structlearn.prepare(model, m.budget(flops=0.5), example=torch.randn(2, 8), steps=9).optimizer()
    (message,) = caplog.messages
    reach, hidden, output = message.splitlines()
    assert reach == "pruning can remove 72 % of the FLOPs, and the budget needs 50 %"
    line = Rigid.forward.__code__.co_firstlineno + 1
    assert re.search(rf"of 1 are not pruned \(50 % of the FLOPs\): .*hard-coded.*test_size_report.py:{line}\)", hidden)
    assert output.endswith("(25 % of the FLOPs): they are the model's output")


@pytest.mark.parametrize(
    ("name_of", "rows", "last"),
    [
        ("fc{}".format, 1, "fc*  4 -> 1 to 3 (mean 2)"),
        (lambda number: "x" * (number + 1), 13, "18 more: 72 -> 46 units in all"),
    ],
)
def test_the_widths_of_a_deep_model_take_few_lines(name_of, rows, last):
    model = nn.Sequential()
    for number in range(31):
        model.add_module(name_of(number), nn.Linear(4, 4))
    structure = Structure(model, torch.randn(2, 4))
    uncut = structure.widths
    structure.apply(Plan({name: tuple(range(1 + number % 3)) for number, name in enumerate(uncut)}))
    lines = width_lines(structure, uncut)
    assert (len(lines), lines[-1]) == (rows, last)

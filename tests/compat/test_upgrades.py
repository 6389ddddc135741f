"""Each upgrade on the layout that it is for. The stored runs are too few to need all of them."""

import ast
import math
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import structlearn
from structlearn._compat import method_states, run_states
from structlearn._compat.data import metadata
from structlearn._compat.trainer_state import restore_trainer_leads
from structlearn._compat.unguarded_strength import load_strength_guard
from structlearn._compat.unnumbered_runs import keys_with_old_defaults, upgrade_stored_config

ROOT = Path(__file__).parents[2]
UPGRADES = [
    (
        method_states.upgrade_budget_state,
        [{"merges": True}],
        {"merges": True, "from_scratch": False, "learns_scales": False},
    ),
    (method_states.upgrade_target_state, [{"reading": [5, 0.1, [8]]}, 2], {"pretrained": False, "reading": []}),
    (method_states.upgrade_loop_state, [{}], {"best": -math.inf, "has_stepped": True}),
    (method_states.lacks_balanced_factors, [{}, "balanced"], True),
    (
        method_states.upgrade_strength_history,
        [{"largest_units": {"dropout_rate": 1.0}, "updates": 3}],
        {"largest_units": {"dropout_rate": 1.0}, "updates": 3, "raised_epochs": {"dropout_rate": 3}},
    ),
    (method_states.lacks_default_auto, [{"methods": ["shade"]}, ["auto", "shade"]], True),
    (run_states.upgrade_split, [{}, 7], {"seed": 7, "data_seed": 7}),
    (run_states.upgrade_widths, [[[8], [6]], ["a"], {"expert": 3, "a": 6}], [[3, 8], [3, 6]]),
    (run_states.upgrade_masses, [[10, 20], [0, 0, 1], 3], [10, 10, 20]),
    (run_states.upgrade_outcome, [{"ended_by": "diverged"}], {"ended_by": "diverged", "failed": "diverged"}),
    (metadata.fingerprints_match, ["ab", "ab-cd"], True),
    (metadata.stored_input_type, [{"task": "sequence"}], "int64"),
    (metadata.stored_spellings, [["01", "0.50"], ["1", "0.5"]], {"01": "1", "0.50": "0.5"}),
    (metadata.stored_split, [{"split": {"seed": 0}}], None),
    (upgrade_stored_config, [{}], {"defaults_version": 4}),
    (keys_with_old_defaults, [{"a": 1, "b": 1, "c": 9}, ["b"], 4, lambda number: dict.fromkeys("abc", number)], {"a"}),
]


@pytest.mark.parametrize(("upgrade", "arguments", "expected"), UPGRADES, ids=[case[0].__name__ for case in UPGRADES])
def test_an_old_value_gets_its_present_form(upgrade, arguments, expected):
    assert upgrade(*arguments) == expected


def test_the_best_model_and_its_plan_leave_the_pruners_state():
    shared = run_states.upgrade_shared_state({"answer": None, "pruning": {"best": {"epoch": 2}, "plan": {"a": [0]}}})
    assert (shared["answer"], shared["answer_plan"]) == ({"epoch": 2}, {"a": [0]})


def test_a_record_gets_nan_in_the_columns_that_it_lacks():
    state = run_states.upgrade_record_state({"epochs": {"train_loss": np.ones(2)}})
    assert state["changes"] == {}
    assert np.isnan(state["epochs"]["test_top5_accuracy"]).tolist() == [True, True]


def test_the_results_of_finished_scripts_are_read_again():
    failed = SimpleNamespace(state="failed")
    values = {"script": True, "results": {"a": SimpleNamespace(state="done"), "b": failed}}
    run_states.upgrade_search_results(values, {"a": 0.9}.get)
    assert values["results"] == {"a": 0.9, "b": failed}
    assert run_states.upgrade_halving_trial({"done": True}, is_script=True)["unread"]


def test_the_importance_of_fewer_units_starts_again():
    assert method_states.upgrade_importance(torch.ones(2), (3,)).tolist() == [0, 0, 0]


def test_a_moving_average_by_state_dict_keys_gets_the_names_of_the_tensors():
    wrapper = nn.Sequential(nn.Linear(1, 1, bias=False))
    state = method_states.upgrade_moving_average(
        {"values": {"0.weight": 0.5}}, ["weight"], wrapper, lambda model: dict(model[0].named_parameters())
    )
    assert state == {"frozen": [], "values": {"weight": 0.5}}


def test_a_strength_without_a_guard_stays_unlimited_through_another_checkpoint():
    guard = load_strength_guard({"guard": load_strength_guard({}).state_dict()})
    guard.add(train_loss=0.001, score=0.5)
    assert guard.safe_gap(None, 2.0, 10, 1.0) == 2.0


def test_the_leads_in_a_trainers_checkpoint_give_the_average():
    run = structlearn.prepare(nn.Linear(2, 2), structlearn.methods.schedule_free(), example=torch.ones(4, 2))
    optimizer = run.optimizer()
    run.model(torch.ones(4, 2)).sum().backward()
    optimizer.step()
    weight = run.model.weight.detach().clone()
    restore_trainer_leads({"leads": {"weight": torch.ones(2, 2)}}, run.model, run.average)
    torch.testing.assert_close(run.export_model().weight, weight - 1)


def test_every_upgrade_and_old_behavior_is_used():
    """An import that is left over does not count."""
    compat = ROOT / "structlearn" / "_compat"
    inside = [file.read_text(encoding="utf-8") for file in compat.rglob("*.py")]
    words = re.findall(r"\w+", "\n".join(inside))
    functions = {node.name for text in inside for node in ast.parse(text).body if isinstance(node, ast.FunctionDef)}
    unused = {name for name in functions if words.count(name) == 1}
    assert "upgrade_masses" in unused
    for pattern in (
        "_structlearn_aliases.py",
        "structlearn/**/*.py",
        "hpc/**/*.py",
        "jobs/**/*.py",
        "analysis/**/*.py",
    ):
        for file in ROOT.glob(pattern):
            text = file.read_text(encoding="utf-8")
            if "_compat" in text and not file.is_relative_to(compat):
                nodes = list(ast.walk(ast.parse(text)))
                unused -= {node.id for node in nodes if isinstance(node, ast.Name)}
                unused -= {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    assert not unused

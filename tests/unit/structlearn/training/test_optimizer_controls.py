"""`structlearn.optimizer` takes parameters, and its result has `eval`, `train`, `explain` and `close`."""

import copy
import gc
import logging
import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

import structlearn
from structlearn import methods as m
from structlearn.torch_utils.global_hooks import GlobalHook
from structlearn.training import one_line
from tests.unit.structlearn.training.test_one_line import BUDGET, Net, assert_same, through_file, train, trained


def by_dimension(model):
    matrices = [parameter for parameter in model.parameters() if parameter.dim() > 1]
    vectors = (parameter for parameter in model.parameters() if parameter.dim() == 1)
    return [{"params": matrices}, {"params": vectors, "weight_decay": 0.0}]


FORMS = pytest.mark.parametrize("form", [nn.Module.parameters, nn.Module.named_parameters, by_dimension])


@FORMS
@pytest.mark.parametrize("mode", ["train", "eval"])
@pytest.mark.parametrize("order", [1, -1])
def test_parameters_resume_exactly(form, mode, order):
    model, other = Net(), Net(seed=1)
    optimizer, resumed = structlearn.optimizer(form(model)), structlearn.optimizer(form(other))
    train(model, optimizer, stop=4)
    getattr(optimizer, mode)()
    for new, old in [(other, model), (resumed, optimizer)][::order]:
        new.load_state_dict(through_file(old.state_dict()))
    for network, stepping in (model, optimizer), (other, resumed):
        stepping.train()
        train(network, stepping, start=4, stop=7)
        stepping.eval()
    assert_same(other.state_dict(), model.state_dict())


def test_eval_gives_plain_tensors_their_average_until_train():
    tensors = [torch.zeros(1, requires_grad=True), torch.zeros((), requires_grad=True)]
    optimizer = structlearn.optimizer(tensors[:1])
    optimizer.add_param_group({"params": tensors[1]})
    for _ in range(5):
        (sum(tensors) - 1).square().backward()
        optimizer.step()
        optimizer.zero_grad()
    before = copy.deepcopy(tensors)
    optimizer.eval()
    assert all(0 < average < weight for average, weight in zip(tensors, before, strict=True))
    with pytest.raises(RuntimeError, match=r"call optimizer\.train"):
        optimizer.step()
    optimizer.train()
    assert_same(tensors, before)


def test_options_are_used_or_named_and_the_modes_are_mentioned_once(caplog):
    caplog.set_level(logging.INFO, "structlearn")
    one_line._mention_modes.cache_clear()
    model = Net()
    groups = [{"params": model.body.parameters(), "lr": 0.001, "momentum": 0.9}, {"params": model.head.parameters()}]
    optimizer = structlearn.optimizer(groups, lr=0.01, eps=1e-5, weight_decay=0.3, lr_scale=2)
    assert [(group["lr"], group["weight_decay"]) for group in optimizer.param_groups] == [(1, 0.3), (1, 0.3)]
    assert "ignores lr=0.01, eps=1e-05, lr=0.001, momentum=0.9" in caplog.text
    assert "lr_scale=2" in optimizer.explain()
    structlearn.optimizer(Net().parameters())
    assert caplog.text.count("optimizer.eval()") == 1
    with pytest.raises(TypeError, match="takes no maximize"):
        structlearn.optimizer(model.parameters(), maximize=True)
    with pytest.raises(TypeError, match="maximize"):
        structlearn.optimizer([{"params": model.parameters(), "maximize": True}])
    with pytest.raises(ValueError, match="budget needs the model"):
        structlearn.optimizer(model.parameters(), BUDGET, steps=9)
    with pytest.raises(ValueError, match="empty"):
        structlearn.optimizer([])


@FORMS
def test_the_parameters_of_a_pretrained_body_count_as_trained(form):
    model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 3))
    model[0].weight.data += 0.1 * torch.randn(64, 1) * torch.randn(64)
    nn.init.zeros_(model[1].bias)
    rows = sorted(structlearn.optimizer(form(model)).explain().splitlines()[-4:])
    expected = ["trained", "new"] * 2 if form is by_dimension else ["trained", "trained", "new", "new"]
    assert [row.split()[1] for row in rows] == expected


def test_every_optimizer_explains_itself():
    model = Net()
    for given in (m.schedule_free(lr=0.25), torch.optim.SGD(model.parameters(), lr=0.25)):
        assert "learning rate 0.25" in structlearn.optimizer(model, given).explain()


@pytest.mark.parametrize("methods", [(), (BUDGET,), (m.dropout(rate=0.1),)])
@pytest.mark.parametrize("steps", [0, 4])
def test_close_leaves_a_plain_model_with_the_final_weights(methods, steps):
    model, optimizer = trained(*methods, stop=steps)
    final = copy.deepcopy(model.state_dict())
    optimizer.close()
    optimizer.close()
    state = optimizer.state_dict()
    assert_same(model.state_dict(), final)
    for module in model.modules():
        assert not [name for name, value in vars(module).items() if callable(value) or ("_hooks" in name and value)]
    for use in (optimizer.step, lambda: optimizer.load_state_dict(state)):
        with pytest.raises(RuntimeError, match="closed"):
            use()


@pytest.mark.parametrize(("steps", "warns"), [(0, True), (3, True), (6, False)])
def test_close_warns_once_if_the_budget_is_not_reached(steps, warns, caplog):
    _, optimizer = trained(BUDGET, stop=steps)
    caplog.clear()
    optimizer.close()
    optimizer.close()
    assert ["budget" in message for message in caplog.messages] == [True] * warns


def test_close_is_silent_after_only_loading_pruned_weights(caplog):
    model, optimizer = trained(BUDGET, stop=0)
    model.load_state_dict(trained(BUDGET, stop=6)[0].state_dict())
    caplog.clear()
    optimizer.close()
    assert not caplog.messages


@pytest.mark.parametrize(("steps", "warns"), [(3, True), (6, False)])
def test_a_takeover_warns_if_the_budget_is_not_reached(steps, warns, caplog):
    model, _optimizer = trained(BUDGET, stop=steps)
    caplog.clear()
    train(model, torch.optim.SGD(model.parameters()), stop=2)
    assert ["budget" in message for message in caplog.messages] == [True] * warns


@pytest.mark.parametrize("has_average", [True, False])
@pytest.mark.parametrize("is_closed", [True, False])
def test_a_resume_is_exact_or_warns_that_close_has_dropped_the_training_weights(has_average, is_closed, caplog):
    def start():
        model = Net()
        given = m.auto() if has_average else torch.optim.Adam(model.parameters())
        return model, structlearn.optimizer(model, given)

    (whole, of_whole), (model, optimizer), (other, resumed) = start(), start(), start()
    train(whole, of_whole, stop=5)
    train(model, optimizer, stop=3)
    if is_closed:
        optimizer.close()
    caplog.clear()
    other.load_state_dict(through_file(model.state_dict()))
    resumed.load_state_dict(through_file(optimizer.state_dict()))
    train(other, resumed, start=3, stop=5)
    is_exact = all(map(torch.equal, other.parameters(), whole.parameters(), strict=True))
    assert is_exact == (not (has_average and is_closed))
    assert ["close()" in message for message in caplog.messages] == [True] * (not is_exact)


@pytest.mark.parametrize("has_model", [True, False])
def test_assumed_rows_are_stated_also_after_a_resume(has_model, caplog):
    caplog.set_level(logging.INFO, "structlearn")
    model, other = Net(), Net()
    optimizer, resumed = (structlearn.optimizer(net if has_model else net.parameters()) for net in (model, other))
    train(model, optimizer, stop=2)
    resumed.load_state_dict(through_file(optimizer.state_dict()))
    assert optimizer.rows == resumed.rows == (16 if has_model else 1024)
    assert caplog.text.count("1,024") == resumed.explain().count("1,024") == (not has_model)


def test_an_owner_that_dies_within_a_step_does_not_break_it():
    owners = [nn.Identity()]
    hook = GlobalHook(register_optimizer_step_pre_hook, lambda *_: owners.clear())
    hook.keep_for(owners[0])
    with register_optimizer_step_pre_hook(lambda *_: None):
        torch.optim.SGD(Net().parameters()).step()
    gc.collect()
    assert not hook.is_registered


LAST_OPTIMIZER = """
import gc, structlearn, torch
from torch.nn.modules.module import _global_module_registration_hooks as modules
from torch.optim.optimizer import _global_optimizer_post_hooks as after, _global_optimizer_pre_hooks as before
def trained():
    model = torch.nn.Linear(2, 2)
    optimizer = structlearn.optimizer(model)
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    return optimizer
first, second = trained(), trained()
for action in (first.close, second.close, trained, gc.collect):
    action()
    print(len(modules) + len(before) + len(after))
"""


def test_no_global_hook_outlives_the_last_optimizer(environment):
    command = [sys.executable, "-c", LAST_OPTIMIZER]
    assert subprocess.check_output(command, env=environment, text=True, timeout=120).split() == ["4", "0", "4", "0"]

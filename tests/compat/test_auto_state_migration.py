"""A state that one of `auto`'s earlier rules wrote loads whole, and its training ends about as well as it did."""

import copy
import io
import lzma
from functools import cache

import pytest
import torch

from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import config_from_stored, config_to_dict, resolve_config
from structlearn.hpc.config.required_keys import check_required_keys
from structlearn.hpc.runtime.errors import ConfigError
from tests.compat.auto_rules import END, KINDS, STOP, STORED, final_loss, start, train

pytestmark = pytest.mark.cpu("the stored results are those of a CPU")
IDS = {1: "35d451dd0fd1", 2: "459651916bf2", 3: "bd9ed02d5ac3", 4: "cf6f74412614"}
"""The ids that commit beaf15c4 gave `auto` under set 15, by its rule."""


@cache
def stored():
    return torch.load(io.BytesIO(lzma.decompress(STORED.read_bytes())), weights_only=True)


def loaded(kind, state, **options):
    run = start(kind, **options)
    run.load_state_dict(copy.deepcopy(state))
    return run


@pytest.mark.parametrize("rule", [1, 2, 3, 4])
@pytest.mark.parametrize("kind", KINDS)
def test_it_keeps_its_weights_and_its_verdicts_and_ends_about_as_well(kind, rule):
    old = stored()[kind, rule]
    run = loaded(kind, old["state"])
    torch.testing.assert_close(run.state_dict()["model"], old["state"]["model"], rtol=0, atol=0)
    torch.testing.assert_close(run.export_model().state_dict(), old["average"], rtol=0, atol=0)
    trained = {name for name, _, facts in run.rate_control.facts.named_parameters() if facts.is_trained}
    assert trained == ({"0.weight", "0.bias"} if kind == "fine-tuning" else set())
    # Rule 1 had raised the rate of this trained layer, which is too narrow for its task.
    bound = 1.1 if (kind, rule) == ("fine-tuning", 1) else 1.01
    assert final_loss(train(run, kind, range(STOP, END)), kind) < bound * old["final_loss"]


def rate_of(run, parameter):
    optimizer = run.active_optimizer
    return optimizer.scale * optimizer.factors.get(parameter, 1.0)


@pytest.mark.parametrize(("rule", "lr_scale"), [(2, 1), (3, 1), (4, 1), (3, 0.5), (4, 0.5)])
def test_it_keeps_its_rate_which_follows_a_new_lr_scale(rule, lr_scale):
    state = stored()["scratch", rule]["state"]
    run = loaded("scratch", state, lr_scale=lr_scale)
    expected = lr_scale * state["acting"][0]["rates"][0]
    for parameter in run.model.parameters():
        # Under rule 4, a matrix's rate fell with the root of its inputs, and a vector's with that of the width 12.
        inputs = parameter.shape[1] if rule == 4 and parameter.dim() == 2 else 12
        assert rate_of(run, parameter) == pytest.approx(expected * (12 / inputs) ** 0.5)


def test_matrices_whose_outputs_were_not_rotated_keep_the_bases_of_their_inputs():
    state = stored()["scratch", 3]["state"]
    stacks = loaded("scratch", state).active_optimizer.shared_state()["stacks"]
    for (_, now), (_, earlier) in zip(stacks, state["acting"][0]["control"]["stacks"], strict=True):
        output_bases, input_bases, *_ = now["tensors"]
        assert torch.equal(input_bases, earlier["tensors"][0])
        assert torch.equal(output_bases[0], torch.eye(output_bases.shape[1]))


def test_a_layer_that_is_declared_new_loses_the_rate_of_a_trained_one():
    state = stored()["fine-tuning", 3]["state"]
    run = loaded("fine-tuning", state, pretrained=False)
    assert rate_of(run, run.model[0].weight) > 5 * state["acting"][0]["rates"][0]


@pytest.mark.parametrize(("rule", "share"), [(1, 0.1), (3, 1)])
def test_only_other_rates_repeat_the_warm_up(rule, share):
    moves = []
    for skips in (False, True):
        run = loaded("scratch", stored()["scratch", rule]["state"])
        optimizer, bias = run.active_optimizer, run.model[2].bias
        (group,) = optimizer.param_groups
        if skips:
            group["warmup_start"] = 0
        z = bias + optimizer.lead(bias) * (1 / group["lead_share"] - 1)
        train(run, "scratch", [STOP])
        moves.append((bias + optimizer.lead(bias) * (1 / group["lead_share"] - 1) - z).norm().item())
        assert group["steps"] == STOP + 1  # the average goes on
    assert moves[0] / moves[1] == pytest.approx(share, rel=1e-3)


@pytest.mark.parametrize("rule", [1, 3])
@pytest.mark.parametrize("steps", [0, 5])
def test_another_stop_changes_no_bit(rule, steps):
    whole = train(loaded("scratch", stored()["scratch", rule]["state"]), "scratch", range(steps))
    resumed = loaded("scratch", whole.state_dict())
    ends = [train(run, "scratch", range(steps, 12)).export_model().state_dict() for run in (whole, resumed)]
    torch.testing.assert_close(*ends, rtol=0, atol=0)


@pytest.mark.parametrize("rule", IDS)
def test_a_begun_run_keeps_its_id_and_may_keep_its_key_but_a_new_one_may_not(rule):
    values = {"optimizer": {"name": "auto", "rule": rule}}
    begun = resolve_config(values, 15)
    own_file = config_to_dict(begun)
    check_required_keys(begun, values)
    check_required_keys(resolve_config(own_file), own_file)
    assert {compute_run_id(each) for each in (begun, config_from_stored(own_file))} == {IDS[rule]}
    with pytest.raises(ConfigError, match=r"optimizer\.rule.*leave rule out"):
        check_required_keys(resolve_config(values), values)


def test_a_new_run_has_an_id_of_its_own():
    new = resolve_config({"optimizer": {"name": "auto"}})
    assert compute_run_id(new) not in IDS.values()
    check_required_keys(new, config_to_dict(new))
    assert compute_run_id(resolve_config({"optimizer": {"name": "auto"}}, 15)) == IDS[4]

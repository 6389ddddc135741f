"""What the example does not reach keeps working after pruning, and costs as few units as possible."""

import copy

import pytest
import torch
import transformers
from branching_models import PROTECTED, WIDTH, Experts, Flat, NumberedExits, SecondMethod, Trunk, TwoHeads
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.structure import Plan, Structure, structure
from structlearn.structure.unreached import other_uses
from structlearn.torch_utils.flop_count import count_flops

X = torch.randn(64, 16, generator=torch.Generator().manual_seed(0))
Y = X[:, :4].argmax(1)
STEPS = 12
each_model = pytest.mark.parametrize("kind", PROTECTED, ids=lambda kind: kind.__name__)


def prepared(model, *methods, **options):
    run = structlearn.prepare(model, *methods, example=X[:2], steps=STEPS, **options)
    return run, run.optimizer(torch.optim.SGD, lr=0.02)


def train(run, optimizer, steps=range(STEPS), *, all_uses=True):
    for _ in steps:
        outputs = [run.model(X), *(run.model.uses(X) if all_uses else ())]
        sum(run.loss(output, Y) for output in outputs).backward()
        optimizer.step()
        optimizer.zero_grad()
    return run


def size(model):
    return sum(parameter.numel() for parameter in model.parameters())


@each_model
def test_exactly_the_sets_that_other_uses_need_are_protected(kind):
    assert Structure(kind(), X[:2]).protected == PROTECTED[kind]


@each_model
def test_all_uses_work_in_training_and_in_the_export_within_the_budget(kind):
    model = kind()
    full = count_flops(model, X)
    run = train(*prepared(model, m.budget(flops=0.6)))
    exported = run.export_model()
    torch.testing.assert_close(exported.uses(X), run.model.eval().uses(X))
    # An expert's share of the samples depends on the batch.
    assert 0.5 * full < count_flops(exported, X) <= (0.66 if kind is Experts else 0.6) * full


@pytest.mark.parametrize(
    "methods",
    [
        [m.budget(parameters=0.5, uniform=False)],
        [m.norm(target={"parameters": 0.5})],
        [m.scalp(batch_norm=False, target={"parameters": 0.5})],
        [m.shrinknets(target={"parameters": 0.5})],
        [m.bn_lasso(target={"parameters": 0.5})],
    ],
    ids=lambda methods: methods[-1].name,
)
def test_each_method_reaches_its_target_with_the_other_sets(methods):
    model = SecondMethod()
    if methods[-1].name == "bn_lasso":
        for index in (1, 3, 5):
            model.trunk[index] = nn.Sequential(nn.BatchNorm1d(WIDTH), nn.ReLU())
    full = size(model)
    run = train(*prepared(model, *methods))
    exported = run.export_model()
    assert "trunk.4" not in run.structure.plan.keep  # nor sorted
    assert size(exported) <= full / 2
    torch.testing.assert_close(exported.uses(X), run.model.eval().uses(X))


@pytest.mark.parametrize("methods", [[m.norm(strength=1e-4)], [m.scalp(batch_norm=False, strength=1e-4)]])
def test_a_unit_that_only_the_second_head_reads_outlasts_the_end_of_an_epoch(methods):
    run, _ = prepared(SecondMethod(), *methods)
    with torch.no_grad():
        for layer in (run.model.trunk[2], run.model.head):
            layer.weight[:, :8] = 0
        for layer in (run.model.trunk[0], run.model.trunk[4]):
            layer.weight[:8] = 0
        before = run.model.uses(X)
        run.end_epoch(0.5)
        torch.testing.assert_close(run.model.uses(X), before)
    assert run.structure.widths == {"trunk.0": WIDTH - 8, "trunk.2": WIDTH, "trunk.4": WIDTH}


def test_units_that_feed_only_the_second_head_are_not_dead():
    model = TwoHeads()
    masks = {name: torch.ones_like(model.get_submodule(name).weight).bool() for name in ("trunk.2", "trunk.4", "head")}
    masks["head"][:, :8] = False
    masks["trunk.4"][8:, :4] = False  # so four units of trunk.2 lead only to units that `head` does not read
    masks["trunk.2"][:, :2] = False
    masked = copy.deepcopy(model)
    for name, mask in masks.items():
        masked.get_submodule(name).weight.data *= mask
    optimizer = torch.optim.SGD(model.parameters())
    structlearn.sparse.sparsify(model, optimizer, masks, example=X[:2], rescale=False, layers=list(masks))
    assert [model.trunk[index].out_features for index in (0, 2, 4)] == [WIDTH - 2, WIDTH, WIDTH]
    torch.testing.assert_close(model.uses(X), masked.uses(X))


def test_a_head_that_a_call_has_shown_needs_no_warning_and_a_guess_has_one(caplog):
    prepared(TwoHeads(), m.budget(flops=0.5))
    assert not caplog.text
    prepared(Trunk(spare=nn.Linear(WIDTH, 4)), m.budget(flops=0.5))
    assert "does not reach spare, so the units of trunk.4 stay whole" in caplog.text


def test_a_head_that_only_outside_code_calls_works():
    run = train(*prepared(Trunk(spare=nn.Linear(WIDTH, 4)), m.budget(flops=0.4)), all_uses=False)
    exported = run.export_model()
    assert exported.spare(exported.trunk(X)).shape == (len(X), 4)


def test_a_dead_head_among_equal_widths_costs_one_set():
    assert Structure(Flat(spare=nn.Linear(WIDTH, 4)), X[:2]).protected == {"c"}


def test_a_budget_that_needs_the_sets_of_a_dead_layer_is_met_with_one_warning(caplog):
    model = Flat(spare=nn.Linear(WIDTH, 4))
    full = count_flops(model, X)
    run = train(*prepared(model, m.budget(flops=0.05)), all_uses=False)
    assert count_flops(run.export_model(), X) <= 0.05 * full
    (message,) = caplog.messages
    assert message.startswith("the example does not reach spare, which may fail")


def test_a_budget_that_would_break_a_second_head_is_refused_before_a_cut(tmp_path):
    run, optimizer = prepared(TwoHeads(), m.budget(flops=0.05))
    with pytest.raises(ValueError, match=r"other.* would fail; give a larger budget"):
        train(run, optimizer, all_uses=False)
    assert not run.plan
    keys = {"model": TwoHeads(), "data": (X, Y), "pruning": {"name": "budget", "flops": 0.05}, "progress": "none"}
    with pytest.raises(structlearn.ConfigError, match=r"pruning\.flops: .* would fail"):
        structlearn.train(run_dir=str(tmp_path), **keys)


def test_an_impossible_budget_names_the_unreached_layers():
    with pytest.raises(ValueError, match=r"cannot be reached.*does not reach other: delete"):
        prepared(TwoHeads(), m.budget(parameters=0.02))


def test_the_only_hidden_layer_is_pruned_beside_a_dead_head():
    model = Trunk(spare=nn.Linear(WIDTH, 4))
    model.trunk = model.trunk[:2]
    assert not Structure(model, X[:2]).protected


@pytest.mark.parametrize("kind", [TwoHeads, Experts, NumberedExits])
@pytest.mark.parametrize("stop", [1, 3])
def test_a_resumed_training_ends_alike(kind, stop):
    run, optimizer = prepared(kind(), m.budget(parameters=0.6, until_step=9))
    state = copy.deepcopy(train(run, optimizer, range(stop)).state_dict())
    resumed, other = prepared(kind(), m.budget(parameters=0.6, until_step=9))  # with other initial weights
    resumed.load_state_dict(state)
    ends = [train(*pair, range(stop, STEPS)).model.state_dict() for pair in ((run, optimizer), (resumed, other))]
    torch.testing.assert_close(*ends, rtol=0, atol=0)


def test_a_training_that_began_without_protection_ends_alike(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(structure, "find_protections", lambda *_: [])
        run, optimizer = prepared(TwoHeads(), m.budget(flops=0.2, until_step=11))
    state = copy.deepcopy(train(run, optimizer, range(7), all_uses=False).state_dict())
    assert "trunk.4" in state["plan"]
    resumed, other = prepared(TwoHeads(), m.budget(flops=0.2, until_step=11))
    resumed.load_state_dict(state)
    ends = [
        train(*pair, range(7, STEPS), all_uses=False).model.state_dict()
        for pair in ((run, optimizer), (resumed, other))
    ]
    torch.testing.assert_close(*ends, rtol=0, atol=0)


def test_a_training_that_began_with_some_experts_continues_with_all(monkeypatch):
    budget = m.budget(parameters=0.9, until_step=9)
    with monkeypatch.context() as patch:
        patch.setattr(other_uses, "BATCH_SIZES", ())
        run, optimizer = prepared(Experts(), budget)
    state = train(run, optimizer, range(6)).state_dict()
    resumed, other = prepared(Experts(), budget)
    resumed.load_state_dict(state)
    assert len(resumed.structure.widths) > len(run.structure.widths)
    assert size(train(resumed, other, range(6, STEPS)).export_model()) <= 0.9 * size(Experts())


def test_a_stored_plan_may_cut_a_protected_set():
    model = TwoHeads()
    Structure(model, X[:2]).apply(Plan({"trunk.4": (0, 1)}))
    assert model.head.in_features == 2


def test_ranks_with_different_examples_find_all_experts_in_one_order():
    model = Experts()
    found = [list(Structure(model, X[start : start + 2]).widths) for start in (0, 2, 4)]
    assert found[0] == found[1] == found[2]
    assert [name for name in found[0] if "experts" in name] == [f"experts.{number}.0" for number in range(6)]


def test_a_flag_that_may_save_is_left_alone_if_nothing_is_unreached(tmp_path):
    class Saving(Trunk):
        def forward(self, x, *, save=False):
            if save:
                torch.save(x, tmp_path / "inputs")
            return self.head(self.trunk(x))

    Structure(Saving(), X[:2])
    assert not list(tmp_path.iterdir())


def test_a_flag_that_saves_is_left_alone_beside_an_unreached_head(tmp_path):
    class Saving(Trunk):
        def forward(self, x, *, keep=False, second=False):
            if keep:
                self.store(x)
            return (self.other if second else self.head)(self.trunk(x))

        def store(self, x):
            torch.save(x, tmp_path / "inputs")

    assert Structure(Saving(other=nn.Linear(WIDTH, 4)), X[:2]).protected == {"trunk.4"}
    assert not list(tmp_path.iterdir())


def test_an_autoencoders_latent_stays_whole():
    class Autoencoder(nn.Module):
        def __init__(self):
            super().__init__()
            self.encoder = nn.Sequential(nn.Linear(16, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH))
            self.decoder = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 16))

        def forward(self, x):
            return self.decoder(self.encoder(x))

    assert Structure(Autoencoder(), X[:2]).protected == {"encoder.2"}


def test_a_method_that_may_save_is_not_called_and_its_head_is_guessed(tmp_path):
    class Saving(Trunk):
        def dump(self, x):
            torch.save(self.other(self.trunk(x)), tmp_path / "outputs")

    assert Structure(Saving(other=nn.Linear(WIDTH, 4)), X[:2]).protected == {"trunk.4"}
    assert not list(tmp_path.iterdir())


def test_sets_that_only_possibly_fit_do_not_squeeze_the_others():
    class Disabled(Flat):
        def forward(self, x):
            return self.auxiliary(x) if self.uses_auxiliary else super().forward(x)

    model = Disabled(auxiliary=nn.Linear(WIDTH, 4), uses_auxiliary=False)
    run = train(*prepared(model, m.budget(flops=0.5)), all_uses=False)
    assert run.structure.widths["c"] == WIDTH
    assert min(run.structure.widths.values()) >= 8


SIZES = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 4, "intermediate_size": 64, "vocab_size": 50}
TOKENS = {"input_ids": torch.arange(10).view(2, 5)}


def test_cross_attention_keeps_the_width_but_not_the_heads_and_neurons():
    model = transformers.BertLMHeadModel(transformers.BertConfig(**SIZES, is_decoder=True, add_cross_attention=True))
    found = Structure(model, TOKENS)
    assert [found.widths[name] for name in found.protected] == [32]
    found.apply(Plan({name: (0, 1) for name in found.widths if name not in found.protected}))
    assert model(**TOKENS, encoder_hidden_states=torch.randn(2, 3, 32)).logits.shape == (2, 5, 50)


def test_spare_rotary_frequencies_protect_nothing_although_they_are_as_many_as_the_heads():
    assert not Structure(transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES)), TOKENS).protections

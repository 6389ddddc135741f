"""With `auto` and `schedule_free`, evaluation and export use the averaged weights, and training does not notice."""

import copy
import io
import pickle
from types import SimpleNamespace

import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import update_bn

import structlearn
from structlearn import methods as m
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan
from structlearn.training.user_loop import averaged_evaluation

INPUTS = torch.randn(12, 16, 6, generator=torch.Generator().manual_seed(0))
CLASSES = INPUTS[..., :3].argmax(-1)
FAST = m.schedule_free(lr=0.1)


def network(*more):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.ReLU(), *more, nn.Linear(8, 3))


def prepared(*methods, model=None):
    run = structlearn.prepare(model or network(), *(methods or [FAST]), example=INPUTS[0], samples=100, seed=0)
    run.optimizer()
    return run


def train(run, steps=6, between=lambda _: None):
    torch.manual_seed(0)
    for step in range(steps):
        loss = run.loss(run.model.train()(INPUTS[step]), CLASSES[step])
        between(run)
        loss.backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()
    return run


def evaluate(run, mode=torch.no_grad):
    with mode():
        return run.model.eval()(INPUTS[-1])


def with_training_weights(run):
    return copy.deepcopy(run.model.train()).eval()(INPUTS[-1])


def assert_same(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)
    training = [model.train().state_dict(keep_vars=True) for model in (one, other)]
    torch.testing.assert_close(*training, rtol=0, atol=0)


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_evaluation_and_export_equal_the_package_with_statistics_of_the_latest_batches(mode, monkeypatch):
    package, model = pytest.importorskip("schedulefree"), network()
    optimizer = package.AdamWScheduleFree(model.parameters(), lr=0.1)
    optimizer.train()
    for inputs, classes in zip(INPUTS[:6], CLASSES, strict=False):
        cross_entropy(model(inputs), classes).backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.eval()
    update_bn(INPUTS[2:6], model)
    monkeypatch.setattr(averaged_evaluation, "BATCH_NORM_SAMPLES", 4 * 16)
    run = train(prepared())
    torch.testing.assert_close(evaluate(run, mode), model.eval()(INPUTS[-1]))
    assert evaluate(run, mode).equal(run.export_model()(INPUTS[-1]))
    assert evaluate(run, torch.enable_grad).equal(evaluate(run, mode))
    assert not torch.allclose(with_training_weights(run), evaluate(run, mode), atol=0.01)


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize("method", [FAST, m.auto()], ids=lambda each: each.name)
def test_evaluation_does_not_change_training_even_before_the_backward_pass(method, mode):
    def make():
        torch.manual_seed(0)
        return network(nn.Dropout(), nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8)))

    def look(run):
        assert evaluate(run, mode).equal(run.export_model()(INPUTS[-1]))
        run.model.train()

    assert_same(train(prepared(method, model=make()), between=look).model, train(prepared(method, model=make())).model)


def test_autocast_does_not_mix_the_two_sets_of_weights():
    run = train(prepared(model=without_batch_norm()))
    with torch.autocast(DEVICE.type):
        expected = run.model.train()(INPUTS[-1])
    with torch.autocast(DEVICE.type):
        averaged = run.export_model()(INPUTS[-1])
    with torch.autocast(DEVICE.type):
        assert run.model.train()(INPUTS[-1]).equal(expected)
        assert evaluate(run).equal(averaged)
        assert run.model.train()(INPUTS[-1]).equal(expected)


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
@pytest.mark.parametrize("is_first", [False, True])
def test_an_interrupted_evaluation_leaves_the_training_weights(error, is_first):
    def interrupt(*_):
        raise error

    run = train(prepared())
    if not is_first:
        evaluate(run)
    with run.model[2].register_forward_hook(interrupt), pytest.raises(error):
        evaluate(run)
    assert_same(train(run).model, train(train(prepared())).model)


def without_batch_norm():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


def test_an_interrupted_evaluation_without_batch_norm_leaves_the_training_weights():
    def interrupt(*_):
        raise KeyboardInterrupt

    run, expected = (train(prepared(model=without_batch_norm())) for _ in range(2))
    with run.model[1].register_forward_hook(interrupt), pytest.raises(KeyboardInterrupt):
        evaluate(run)
    assert_same(train(run).model, train(expected).model)


def test_a_compiled_model_trains_with_the_weights_and_evaluates_with_their_average():
    run = prepared(model=without_batch_norm())
    compiled = torch.compile(run.model, backend="eager")
    for _ in range(2):
        assert compiled.train()(INPUTS[0]).equal(run.model.forward(INPUTS[0]))
        train(run)
        assert evaluate(SimpleNamespace(model=compiled)).equal(run.export_model()(INPUTS[-1]))


def test_weights_that_are_edited_or_cast_after_an_evaluation_are_evaluated_as_they_are():
    run = train(prepared())
    before = evaluate(run)
    with torch.no_grad():
        run.model[3].bias += 1
        torch.testing.assert_close(evaluate(run), before + 1)
        torch.testing.assert_close(run.model.double()(INPUTS[-1].double()).float(), before + 1)


def test_loaded_weights_begin_a_new_average():
    run = train(prepared())
    best = run.export_model()
    train(run).model.load_state_dict(best.state_dict())
    assert all(map(torch.equal, run.export_model().parameters(), best.parameters(), strict=True))


def test_copies_and_pickles_of_an_evaluated_model_keep_the_average_and_leave_it_alone():
    run = train(prepared())
    averaged = evaluate(run)
    torch.save(run.model, file := io.BytesIO())
    for other in (copy.deepcopy(run.model), torch.load(io.BytesIO(file.getvalue()), weights_only=False)):
        assert other.train() is other
        assert other[1].training
        assert not run.model[1].training
        assert evaluate(SimpleNamespace(model=other)).equal(averaged)
    assert evaluate(run).equal(averaged)
    assert b"structlearn" not in pickle.dumps([run.export_model(), run.model])
    assert not any(each._forward_pre_hooks or each._forward_hooks for each in run.export_model().modules())


def test_a_frozen_batch_norm_keeps_its_statistics():
    run = prepared()
    run.model[1].eval().train = lambda *_: None
    assert train(run).export_model()[1].running_var.equal(torch.ones(8))


def test_a_model_that_is_never_called_as_a_whole_gets_a_warning():
    run = prepared()
    run.loss(run.model.forward(INPUTS[0]), CLASSES[0]).backward()
    run.active_optimizer.step()
    with pytest.warns(UserWarning, match="BatchNorm statistics are those of the training weights"):
        run.export_model()


def test_inputs_of_a_custom_class_are_used_but_stay_out_of_the_state():
    run = prepared()
    run.model[0].register_forward_pre_hook(lambda _, args: args[0].values)
    run.loss(run.model(SimpleNamespace(values=INPUTS[0])), CLASSES[0]).backward()
    run.active_optimizer.step()
    model = run.export_model()
    torch.testing.assert_close(model[1].running_mean, (INPUTS[0] @ model[0].weight.T).mean(0))
    torch.save(run.state_dict(), file := io.BytesIO())
    assert "inputs" not in torch.load(io.BytesIO(file.getvalue()), weights_only=True)["acting"][-1]


@pytest.mark.parametrize("pruning", [m.bn_lasso(strength=1e-4), m.shrinknets(), m.scalp()], ids=lambda each: each.name)
@pytest.mark.parametrize("method", [FAST, m.auto()], ids=lambda each: each.name)
def test_a_cut_of_unused_units_keeps_the_averaged_function(method, pruning):
    run = train(prepared(method, pruning), 12)
    head = next(each for each in run.model.parameters() if each.shape == (3, 8))
    head.data[:, 5:] = run.active_optimizer.lead(head)[:, 5:] = 0
    before = evaluate(run)
    run.follow(Decision(Plan(dict.fromkeys(run.structure.sets, (4, 2, 0, 1, 3)))))
    assert head.shape == (3, 5)
    torch.testing.assert_close(evaluate(run), before)
    torch.testing.assert_close(run.export_model()(INPUTS[-1]), before)
    assert evaluate(train(run)).isfinite().all()


@pytest.mark.parametrize("method", [m.schedule_free(lr=0.1, weight_decay=0.1), m.auto()], ids=lambda each: each.name)
def test_a_ticket_begins_a_new_average_and_its_pruned_weights_stay_zero(method):
    run = train(prepared(method, m.ticket(share=0.5, rounds=1, remove_units=False)))
    evaluate(run)
    assert run.next_level()
    assert_same(run.export_model(), run.model)
    model = train(run).export_model()
    assert evaluate(run).equal(model(INPUTS[-1]))
    masks = run.sparsifier.masks.whole
    assert all((model.get_submodule(name).weight != 0).equal(mask) for name, mask in masks.items())
    assert not all(each.all() for each in masks.values())


class Autoencoder(nn.Module):
    """`decode` is never called through `forward`'s hooks, and uses a parameter outside of any layer."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.encoder, self.codes = nn.Sequential(nn.Linear(6, 8), nn.ReLU()), nn.Parameter(torch.randn(8, 3))

    def decode(self, features):
        return features @ self.codes

    def forward(self, inputs):
        return self.decode(self.encoder(inputs))


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode, torch.enable_grad])
@pytest.mark.parametrize("wrap", [lambda model: model, lambda model: nn.ModuleList([model])], ids=["alone", "wrapped"])
def test_after_eval_every_method_and_submodule_has_the_average(wrap, mode):
    run = train(prepared(model=Autoencoder()))
    expected = run.export_model()
    with mode():
        wrap(run.model).eval()
        assert run.model.decode(run.model.encoder(INPUTS[-1])).equal(expected(INPUTS[-1]))
        assert run.model.forward(INPUTS[-1]).equal(expected(INPUTS[-1]))
    assert_same(train(run).model, train(train(prepared(model=Autoencoder()))).model)


def test_a_submodule_that_is_evaluated_alone_has_the_average():
    run = train(prepared(model=Autoencoder()))
    with torch.no_grad():
        assert run.model.encoder.eval()(INPUTS[-1]).equal(run.export_model().encoder(INPUTS[-1]))
    assert_same(train(run).model, train(train(prepared(model=Autoencoder()))).model)


def steps_with(compute, steps=8):
    run = prepared(model=Autoencoder())
    for step in range(steps):
        cross_entropy(compute(run.model, INPUTS[step]), CLASSES[step]).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()
    return run


def in_evaluation_mode(model, inputs):
    return model.eval()(inputs)


def in_evaluation_mode_until_the_step(model, inputs):
    outputs = model.eval()(inputs)
    model.train()
    return outputs


def through_parts_in_evaluation_mode(model, inputs):
    return model.eval().decode(model.encoder(inputs))


def with_one_part_in_evaluation_mode(model, inputs):
    model.train().encoder.eval()
    return model(inputs)


def with_one_part_switched_for_its_call(model, inputs):
    features = model.encoder.eval()(inputs)
    model.encoder.train()
    return model.decode(features)


def with_an_evaluation_before_the_backward_pass(model, inputs):
    outputs = model.train()(inputs)
    with torch.no_grad():
        model.eval()(inputs)
    return outputs


@pytest.mark.parametrize(
    "compute",
    [
        with_an_evaluation_before_the_backward_pass,
        in_evaluation_mode,
        in_evaluation_mode_until_the_step,
        through_parts_in_evaluation_mode,
        with_one_part_in_evaluation_mode,
        with_one_part_switched_for_its_call,
    ],
)
def test_gradients_are_computed_at_the_training_weights_in_any_mode(compute):
    assert_same(steps_with(compute).model, steps_with(lambda model, inputs: model(inputs)).model)


def test_a_loop_that_never_sets_a_mode_evaluates_its_submodules_with_the_average():
    run = structlearn.prepare(Autoencoder().eval(), FAST)  # as from_pretrained returns a model
    optimizer = run.optimizer()
    for step in range(6):
        cross_entropy(run.model(INPUTS[step]), CLASSES[step]).backward()
        optimizer.step()
        optimizer.zero_grad()
        expected = run.export_model()(INPUTS[-1])
        with torch.no_grad():
            assert run.model.decode(run.model.encoder(INPUTS[-1])).equal(expected)
    assert_same(run.model, steps_with(lambda model, inputs: model(inputs), 6).model)


@pytest.mark.parametrize("training", [True, False])
def test_the_state_dict_holds_what_is_exported_in_either_mode(training):
    run = train(prepared())
    expected = run.export_model()
    run.model.train(training)
    torch.testing.assert_close(run.model.state_dict(), expected.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(run.model[3].state_dict(), expected[3].state_dict(), rtol=0, atol=0)
    assert_same(train(run).model, train(train(prepared())).model)


def test_tied_weights_stay_tied_in_the_state_dict():
    model = network(nn.Linear(8, 8), nn.Linear(8, 8))
    model[4].weight = model[3].weight
    state = train(prepared(model=model)).model.state_dict()
    assert state["3.weight"].data_ptr() == state["4.weight"].data_ptr()


def test_edits_in_evaluation_mode_reach_the_training_weights():
    run = train(prepared())
    before = run.state_dict()["model"]["3.bias"].clone()
    run.model.eval()[3].bias.data += 1
    torch.testing.assert_close(run.model.train()[3].bias, before + 1)


def test_edits_of_the_state_dict_reach_the_model():
    run = train(prepared())
    before = run.export_model()[3].bias
    run.model.state_dict()["3.bias"].add_(1)
    torch.testing.assert_close(run.export_model()[3].bias, before + 1)


def test_a_copy_of_the_training_is_exported():
    run = train(prepared())
    assert_same(copy.deepcopy(run).export_model(), run.export_model())


def test_an_adapter_that_eval_merges_is_merged_with_its_average():
    class Adapted(nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.register_buffer("base", torch.randn(6, 3))
            self.change, self.is_merged = nn.Parameter(torch.zeros(6, 3)), False

        def train(self, mode=True):
            if mode == self.is_merged:
                self.base += self.change.detach() * (-1 if mode else 1)
            self.is_merged = not mode
            return super().train(mode)

        def forward(self, inputs):
            return inputs @ (self.base if self.is_merged else self.base + self.change)

    run = train(prepared(model=Adapted()))
    average = run.model.change - run.active_optimizer.lead(run.model.change)
    torch.testing.assert_close(evaluate(run), INPUTS[-1] @ (Adapted().base + average))
    torch.testing.assert_close(run.model.train().base, Adapted().base)


def test_the_statistics_of_a_sync_batch_norm_are_fitted_without_other_ranks(monkeypatch):
    run = train(prepared(model=nn.SyncBatchNorm.convert_sync_batchnorm(network())))
    monkeypatch.setattr(nn.SyncBatchNorm, "forward", None)
    torch.testing.assert_close(run.model.state_dict(), train(prepared()).model.state_dict())


def test_generate_and_save_pretrained_use_the_average(tmp_path):
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    sizes = {"vocab_size": 12, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    model = transformers.T5ForConditionalGeneration(transformers.T5Config(**sizes, decoder_start_token_id=0))
    run, tokens = structlearn.prepare(model, FAST), torch.randint(2, 12, (4, 5))
    optimizer = run.optimizer()
    for _ in range(5):
        run.loss(run.model(input_ids=tokens, labels=tokens), tokens).backward()
        optimizer.step()
        optimizer.zero_grad()
    run.model.save_pretrained(tmp_path)
    models = run.export_model(), run.model.eval(), type(model).from_pretrained(tmp_path).to(DEVICE)
    options = {"max_new_tokens": 2, "output_logits": True, "return_dict_in_generate": True}
    expected, generated, loaded = (model.generate(tokens, **options).logits for model in models)
    torch.testing.assert_close(generated, expected, rtol=0, atol=0)
    torch.testing.assert_close(loaded, expected)


def test_a_first_step_through_the_parts_does_not_count_as_training_in_evaluation_mode():
    source, run = train(prepared()), prepared()
    run.load_state_dict(source.state_dict())
    outputs = INPUTS[6]
    for layer in run.model:
        outputs = layer(outputs)
    run.loss(outputs, CLASSES[6]).backward()
    run.active_optimizer.step()
    torch.testing.assert_close(evaluate(run, torch.enable_grad), evaluate(run))

"""Methods on multi-label, segmentation and custom tasks, with targets of -100, and on outputs with a loss."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy

import structlearn
from structlearn import methods as m
from structlearn.methods.method import Setting
from structlearn.training import Training

GENERATOR = torch.Generator().manual_seed(0)
IMAGES, ROWS = torch.randn(4, 2, 3, 3, generator=GENERATOR), torch.randn(6, 4, generator=GENERATOR)
MASKS = torch.randint(3, (4, 3, 3), generator=GENERATOR).masked_fill(IMAGES[:, 0] > 0.5, -100)
LABELS = (ROWS[:, :3] > 0).float().masked_fill(ROWS[:, 1:] > 0.5, -100)
TOKENS = torch.randint(5, (3, 4), generator=GENERATOR)


def perceptron():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3))


def segmenter(last=1):
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(2, 4, 3, padding=1), nn.ReLU(), nn.Conv2d(4, 3, last, padding=last // 2))


def begun(model, *methods, **options):
    run = structlearn.prepare(model, *methods, samples=6, seed=0, **options)
    run.optimizer()
    return run


@pytest.mark.parametrize("task", ["multilabel", "segmentation"])
@pytest.mark.parametrize(
    "method",
    [m.alrao(lr_max=0.1), m.label_noise(), m.label_smoothing(), m.obd(share=0.3), m.reve(), m.shade(), m.variational()],
    ids=lambda each: each.name,
)
def test_a_method_learns_from_the_labelled_targets_or_is_refused(task, method):
    model, x, y = (perceptron(), ROWS, LABELS) if task == "multilabel" else (segmenter(), IMAGES, MASKS)
    if task == "multilabel" and method.name in {"alrao", "reve"}:
        with pytest.raises(ValueError, match="and this is a multi-label task; leave it out"):
            structlearn.prepare(model, method, task=task)
        return
    run = structlearn.prepare(model, method, task=task, batches=[(x, y)], samples=100, seed=0)
    optimizer, losses = run.optimizer(), []
    for _ in range(10):
        run.loss(run.model.train()(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            losses.append(run.loss(run.model.eval()(x), y))
    assert losses[-1] < losses[0]


def test_label_smoothing_has_the_losses_of_torch():
    run = begun(segmenter(last=3), m.label_smoothing(rate=0.2), task="segmentation", example=IMAGES)
    outputs = run.model(IMAGES)
    torch.testing.assert_close(run.loss(outputs, MASKS), cross_entropy(outputs, MASKS, label_smoothing=0.2))
    run = begun(perceptron(), m.label_smoothing(rate=0.2), task="multilabel")
    outputs, known = run.model(ROWS), LABELS != -100
    expected = binary_cross_entropy_with_logits(outputs[known], 0.1 + 0.8 * LABELS[known])
    torch.testing.assert_close(run.loss(outputs, LABELS), expected)


@pytest.mark.parametrize("task", ["multilabel", "segmentation"])
def test_label_noise_changes_its_rate_of_the_labelled_targets_only(task):
    model, x, y = (perceptron(), ROWS, LABELS) if task == "multilabel" else (segmenter(last=3), IMAGES, MASKS)
    y = torch.cat([y] * 500)
    noisy = begun(model, m.label_noise(rate=0.3), task=task, example=x).regularizers.targets(y)
    assert noisy.unique().tolist() == y.unique().tolist()
    assert torch.equal(noisy == -100, y == -100)
    assert (noisy != y)[y != -100].float().mean() == pytest.approx(0.3, abs=0.03)


def test_a_variational_multilabel_model_predicts_the_mean_probability():
    run, draws = begun(perceptron(), m.variational(deviation=1.0), task="multilabel"), []
    run.model[2].register_forward_hook(lambda _layer, _inputs, output: draws.append(output))
    torch.testing.assert_close(run.model.eval()(ROWS).sigmoid(), torch.stack(draws).sigmoid().mean(0))


def test_alrao_treats_a_batch_with_ignored_targets_as_one_without_these_samples():
    classes, found = torch.tensor([0, -100, 2, 1, -100, 0]), []
    for kept in (slice(None), classes >= 0):
        run = begun(perceptron(), m.alrao())
        (loss := run.loss(run.model(ROWS[kept]), classes[kept])).backward()
        evidence = (run.model.evidence[:-2] / run.model.evidence[-2]).float()
        found.append([loss, evidence, *(each.grad for each in run.model.parameters())])
    torch.testing.assert_close(*found)


@pytest.mark.parametrize("method", [m.alrao(), m.label_noise(), m.label_smoothing(), m.reve(), m.variational()])
def test_methods_that_need_a_built_in_loss_refuse_a_custom_task(method):
    with pytest.raises(ValueError, match="and this is a task with a loss of its own; leave it out"):
        Training(perceptron(), [method], Setting("custom", 6, ROWS))


def test_a_custom_loss_that_calls_only_parts_of_the_model_does_not_bypass_a_method():
    run = Training(perceptron(), [m.weight_noise()], Setting("custom"))
    loss = run.model(ROWS).sum()
    assert run.regularizers.added(loss, None) is loss
    with pytest.raises(ValueError, match="bypasses weight_noise"):
        run.regularizers.added(run.model[0](ROWS).sum(), None)


class LanguageModel(nn.Module):
    def __init__(self, extra=0.0):
        super().__init__()
        self.embedding, self.head, self.extra = nn.Embedding(5, 4), nn.Linear(4, 5), extra

    def forward(self, input_ids, labels):
        logits = self.head(self.embedding(input_ids))
        return SimpleNamespace(logits=logits, loss=cross_entropy(logits[:, :-1].mT, labels[:, 1:]) + self.extra)


def test_a_model_that_shifts_its_labels_is_recognized_by_its_loss():
    run = begun(LanguageModel(), m.label_smoothing(rate=0.2))
    output = run.model(TOKENS, TOKENS)
    expected = cross_entropy(output.logits[:, :-1].mT, TOKENS[:, 1:], label_smoothing=0.2)
    torch.testing.assert_close(run.loss(output, TOKENS), expected)


def test_a_loss_that_the_logits_do_not_give_is_used_but_never_replaced():
    run = begun(LanguageModel(extra=1.0), m.ema())
    output = run.model(TOKENS, TOKENS)
    assert run.loss(output, TOKENS) is output.loss
    run = begun(LanguageModel(extra=1.0), m.label_smoothing())
    with pytest.raises(ValueError, match="the model's own loss is not that of a classification"):
        run.loss(run.model(TOKENS, TOKENS), TOKENS)


def test_labels_reach_only_a_model_that_takes_them_and_get_no_input_noise():
    run = begun(perceptron(), m.snip(share=0.3), batches=[{"input": ROWS, "labels": LABELS}], task="multilabel")
    assert run.setting.inputs.keys() == {"input"}

    class Echo(nn.Linear):
        def forward(self, **named):
            return named

    given = {"values": ROWS, "attention_mask": ROWS, "labels": ROWS}
    seen = begun(Echo(1, 1), m.input_noise(), example=given).model(**given)
    assert [key for key in given if not torch.equal(seen[key], ROWS)] == ["values"]

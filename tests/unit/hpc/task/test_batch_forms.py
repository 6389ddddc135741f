"""Forms of batches and outputs that could be mistaken for others, in whole runs."""

import sys
from types import ModuleType, SimpleNamespace

import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.nn import functional

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from tests.support.with_sgd import resolve_with_sgd

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
TOKENS = torch.arange(24 * 5).view(24, 5) % 7


class Run:
    """Builds a run from objects, on the same samples for training and testing."""

    def __init__(self, module):
        self.module, self.notes = module, []

    def build(self, samples, model, *, test=None, task=None, collate=None, data=None, comm=None, **sections):
        parts = {"train": samples, "test": samples if test is None else test}
        vars(self.module).update(load=lambda: parts, model=lambda: model, task=lambda: task, collate=collate)
        data = {"name": "forms:load", "batch_size": 8, "validation": 0, "overlap": "allow", **(data or {})}
        sections |= {"data": data | ({"collate": "forms:collate"} if collate else {}), "model": {"name": "forms:model"}}
        sections |= {"task": {"name": "forms:task"}} if task else {}
        config = resolve_with_sgd({"epochs": 2, "answer": "last", "run_dir": "run", **sections})
        check_config(config, 1, 1)
        freeze_config(config)
        return build_components(config, comm or SingleProcess(), StopRequest(), self.notes.append)

    def train(self, *arguments, **keywords):
        engine = Engine(self.build(*arguments, **keywords))
        engine.run(SilentDisplay())
        engine.components.model.cpu()  # the tests call it on their own samples
        return engine.state.record["epochs"].last()


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "forms", module := ModuleType("forms"))
    return Run(module)


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, *columns):
        self.columns = columns

    def __iter__(self):
        return zip(*self.columns, strict=True)


def test_several_float_labels_of_a_dict_are_no_regression(run):
    labels, model = (X > 0).float(), nn.Linear(4, 4)
    labels[::3, 0] = -100
    row, known = run.train({"x": X, "labels": labels}, model), labels >= 0
    expected = functional.binary_cross_entropy_with_logits(model(X)[known], labels[known])
    assert row["test_loss"] == pytest.approx(expected.item())


def test_a_single_label_takes_a_single_logit(run):
    labels, model = (X[:, 0] > 0).float(), nn.Sequential(nn.Linear(4, 1), nn.Flatten(0))
    row = run.train({"x": X, "labels": labels}, model, data={"task": "multilabel"})
    assert row["test_loss"] == pytest.approx(functional.binary_cross_entropy_with_logits(model(X), labels).item())


class Lenient(nn.Linear):
    def forward(self, x, mask=None, **others):
        return super().forward(x)


@pytest.mark.parametrize(
    ("samples", "model", "note"),
    [
        ({"x": X, "labels": (X[:, 0] > 0).float()}, nn.Linear(4, 1), "are scored as numbers"),
        ({"x": X, "masks": X, "labels": Y}, Lenient(4, 4), "no parameter for masks of the batch"),
        (Stream(X.view(12, 2, 4), Y.view(12, 2)), nn.Linear(4, 4), "if the items are batches already"),
    ],
)
def test_a_likely_mistake_gets_a_note(run, samples, model, note):
    run.build(samples, model)
    assert sum(note in each for each in run.notes) == 1


class Bottleneck(nn.Embedding):
    def forward(self, x):
        return super().forward(x).mean(1, keepdim=True).expand(-1, x.shape[1], -1)


class Shifting(nn.Embedding):
    def forward(self, x):
        return super().forward(functional.pad(x, (1, -1)))


@pytest.mark.parametrize("samples", [{"x": TOKENS, "labels": TOKENS}, (TOKENS, TOKENS)], ids=["dicts", "pairs"])
def test_a_causal_model_that_would_copy_its_inputs_is_refused(run, samples):
    with pytest.raises(ConfigError, match="would learn to copy"):
        run.build(samples, nn.Embedding(7, 7))


@pytest.mark.parametrize("model", [Bottleneck, Shifting])
def test_an_autoencoder_and_a_model_that_shifts_may_have_their_inputs_as_targets(run, model):
    run.build((TOKENS, TOKENS), model(7, 7))


def of_known_labels(outputs, targets):
    return nn.functional.binary_cross_entropy_with_logits(outputs[targets >= 0], targets[targets >= 0])


def test_a_custom_loss_is_told_of_unknown_labels(run):
    samples = X, (X > 0).float().where(X < 1, -100)
    with pytest.raises(ConfigError, match="masks out -100"):
        run.build(samples, nn.Linear(4, 4), data={"task": "multilabel"}, loss={"name": "torch.nn:BCEWithLogitsLoss"})
    run.build(samples, nn.Linear(4, 4), data={"task": "multilabel"}, loss={"name": f"{__name__}:of_known_labels"})
    assert any("must mask them out" in each for each in run.notes)


def test_a_run_records_the_length_at_which_its_flops_were_counted(run):
    samples = [(torch.arange(3 + index % 5) + 1, index % 2) for index in range(24)]
    model = nn.Sequential(nn.EmbeddingBag(9, 4), nn.Linear(4, 2))
    components = run.build(samples, model, data={"collate": "pad"})
    assert components.recorded_splits["flops_positions"] == "4"


def test_a_collate_function_joins_the_ready_batches_of_a_stream(run):
    model, stream = nn.Linear(4, 4), Stream(X.view(6, 4, 4), Y.view(6, 4))
    row = run.train(
        stream, model, collate=lambda items: tuple(map(torch.cat, zip(*items, strict=True))), data={"batch_size": 1}
    )
    assert (row["step"], row["test_loss"]) == (12, pytest.approx(functional.cross_entropy(model(X), Y).item()))


class Out(nn.Conv2d):
    def forward(self, images):
        return {"out": super().forward(images)}


def test_logits_may_be_named_as_in_torchvision(run):
    images, model = torch.stack([X, -X], 1).view(24, 2, 2, 2), Out(2, 2, 1)
    row = run.train((images, images.argmax(1)), model, data={"task": "segmentation"})
    assert row["test_loss"] == pytest.approx(functional.cross_entropy(model(images)["out"], images.argmax(1)).item())


class Segmenter(nn.Conv2d):
    config = SimpleNamespace(semantic_loss_ignore_index=255)

    def forward(self, pixel_values, labels):
        logits = super().forward(pixel_values)
        return {"logits": logits, "loss": functional.cross_entropy(logits, labels, ignore_index=255)}


@pytest.mark.parametrize("void", [255, -100])
def test_void_pixels_of_a_dict_are_ignored_whatever_the_model_calls_them(run, void):
    images, model, known = torch.stack([X, -X], 1).view(24, 2, 2, 2), Segmenter(2, 2, 1), X.view(24, 2, 2).abs() < 1
    masks = images.argmax(1)
    row = run.train({"pixel_values": images, "labels": masks.where(known, void)}, model)
    output = model(images, masks.where(known, 255))
    assert row["test_loss"] == pytest.approx(output["loss"].item())
    assert row["test_accuracy"] == (output["logits"].argmax(1) == masks)[known].double().mean()


class Normed:
    def loss(self, model, batch):
        return model["layer"](model["norm"](batch[0] + 5)).square().mean()


def test_swa_measures_batch_norm_statistics_on_what_a_custom_task_feeds(run):
    model, seen = nn.ModuleDict({"norm": nn.BatchNorm1d(4), "layer": nn.Linear(4, 1)}), []
    model["norm"].register_forward_hook(
        lambda norm, *_: None if norm.training else seen.append(norm.running_mean.clone())
    )
    run.train((X, Y), model, task=Normed(), swa={"start": 0.5})
    torch.testing.assert_close(seen[-1], X.mean(0) + 5)


def test_a_model_that_fails_on_pairs_is_refused_before_the_first_step(run):
    with pytest.raises(ConfigError, match=r"fails on the batch \(float32 \(8, 4\), int64 \(8,\)\): RuntimeError"):
        run.build((X, Y), nn.Linear(5, 4))


def test_parts_that_number_their_classes_differently_are_refused(run):
    train, test = (torch.utils.data.StackDataset(x=X, labels=Y) for _ in range(2))
    train.classes, test.classes = list("abcd"), list("acd")
    with pytest.raises(ConfigError, match="class 1 is 'b' in 'train', but 'c' in 'test'"):
        run.build(train, nn.Linear(4, 4), test=test)


class Causal(nn.Embedding):
    def forward(self, tokens, labels):
        logits = super().forward(tokens)
        return {"logits": logits, "loss": functional.cross_entropy(logits[:, :-1].mT, labels[:, 1:])}


class ModelsLoss:
    def loss(self, model, batch):
        return model(**batch)["loss"]


def test_the_metrics_of_a_causal_model_under_a_custom_task_are_of_the_next_token(run):
    model = Causal.from_pretrained(10 * torch.eye(7).roll(1, 1), freeze=False)
    row = run.train({"tokens": TOKENS, "labels": TOKENS}, model, task=ModelsLoss(), metrics=["accuracy"])
    assert row["test_accuracy"] == 1


class Counted:
    def loss(self, model, batch):
        return model(batch[0]).sum(), 12


class SecondRank(SingleProcess):
    def all_gather(self, value, what):
        return [3.0] if what == "try the task" else super().all_gather(value, what)


def test_all_ranks_weigh_batches_in_the_unit_of_the_first(run):
    components = run.build((X, Y), nn.Linear(4, 1), task=Counted(), comm=SecondRank())
    assert components.task.batch_loss(components.model, (X.to(DEVICE), Y.to(DEVICE))).weight == 4


@pytest.mark.parametrize(
    ("samples", "keywords", "message"),
    [
        (torch.utils.data.DataLoader(X), {}, "return the loader's dataset"),
        (iter(X), {}, "an iterator cannot start again"),
        ([{"text": "a"}] * 24, {"collate": torch.tensor}, "remove these columns from the dataset: text"),
    ],
)
def test_a_refusal_says_what_to_do(run, samples, keywords, message):
    with pytest.raises((ConfigError, RunError), match=message):
        run.build(samples, nn.Linear(4, 4), **keywords)

"""Every kind of task in whole runs, against plain PyTorch; and what is refused before the first step."""

import copy
import json
import math
from pathlib import Path

import pytest
import torch
from devices import rng_state
from torch.nn import functional

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.rank import run_rank
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.tasks.model_call import ModelCall
from structlearn.tasks.target_kinds import TARGET_KINDS
from tests.support.with_sgd import resolve_with_sgd

SUPPORT = Path(__file__).parents[3] / "support"
PLAIN = {"epochs": 2, "answer": "last", "optimizer": {"name": "sgd", "lr": 0.5, "momentum": 0}}
TEXTS = {"name": "tasks:texts", "collate": "tasks:pad", "batch_size": 12}
DIGITS = {"name": "digits", "train_size": 96}


def next_token_loss(model, batch):
    return model(**batch).loss


def tag_loss(model, batch):
    return functional.cross_entropy(model(batch["input_ids"], batch["attention_mask"]).mT, batch["labels"])


def pixel_loss(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def multilabel_loss(model, batch):
    known = batch[1] >= 0
    return functional.binary_cross_entropy_with_logits(model(batch[0])[known], batch[1][known])


CASES = {
    "causal": ({"data": TEXTS, "model": {"name": "tasks:Bigram"}}, next_token_loss),
    "masked": ({"data": TEXTS, "model": {"name": "tasks:Bigram", "shift": False}}, next_token_loss),
    "logits": ({"data": TEXTS | {"name": "tasks:tagged_texts"}, "model": {"name": "tasks:Tagger"}}, tag_loss),
    "custom loss": (
        {
            "data": TEXTS,
            "model": {"name": "tasks:Bigram"},
            "loss": {"name": "torch.nn:CrossEntropyLoss", "align": True},
        },
        next_token_loss,
    ),
    "task": ({"data": TEXTS, "model": {"name": "tasks:Bigram"}, "task": {"name": "tasks:NextToken"}}, next_token_loss),
    "segmentation": (
        {
            "data": {"name": "tasks:masks", "task": "segmentation", "batch_size": 12, "validation": 0},
            "model": {"name": "tasks:pixels"},
        },
        pixel_loss,
    ),
    "multilabel": (
        {
            "data": {"name": "tasks:tags", "task": "multilabel", "batch_size": 12, "validation": 0},
            "model": {"name": "tasks:linear"},
        },
        multilabel_loss,
    ),
}


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(SUPPORT)
    monkeypatch.chdir(tmp_path)


def build(run_dir="run", **sections):
    config = resolve_with_sgd({**PLAIN, **sections, "run_dir": run_dir})
    check_config(config, 1, 1)
    freeze_config(config)
    return build_components(config, SingleProcess(), StopRequest(), lambda _: None)


def train(components):
    engine = Engine(components)
    engine.run(SilentDisplay())
    return engine.state.record["epochs"].last()


@pytest.mark.device_ci
@pytest.mark.parametrize("case", CASES)
def test_accumulated_steps_and_uneven_evaluation_equal_a_plain_loop_on_whole_batches(case):
    sections, loss_of = CASES[case]
    whole = build("whole", **sections)
    model = copy.deepcopy(whole.model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for epoch in range(2):
        losses = []
        for batch in whole.loader.epoch_batches(epoch):
            losses.append(loss_of(model, batch))
            losses[-1].backward()
            optimizer.step()
            optimizer.zero_grad()
    (test,) = whole.loader.evaluation_batches("test", batch_size=100)
    smaller = {"data": sections["data"] | {"batch_size": 3}, "accumulate": 4, "evaluation": {"batch_size": 5}}
    pieces = build("pieces", **sections | smaller)
    row = train(pieces)
    torch.testing.assert_close(pieces.model.state_dict(), model.state_dict())
    assert row["train_loss"] == pytest.approx(torch.stack(losses).mean().item(), rel=1e-5)
    assert row["test_loss"] == pytest.approx(loss_of(model, test).item(), rel=1e-5)


@pytest.mark.parametrize(
    "sections",
    [
        *(CASES[case][0] for case in ("causal", "custom loss", "task")),
        CASES["causal"][0] | {"optimizer": {"name": "alrao"}},
        CASES["causal"][0] | {"regularizers": [{"name": "label_smoothing"}]},
    ],
)
def test_the_accuracy_of_a_causal_model_is_that_of_the_next_token(sections):
    components = build(**sections)
    row = train(components)
    (batch,) = components.loader.evaluation_batches("test", batch_size=100)
    components.model.eval()
    labels = batch.pop("labels")[:, 1:]
    guesses = components.model(**batch).logits[:, :-1].argmax(-1)
    assert row["test_accuracy"] == int((guesses == labels).sum()) / int((labels >= 0).sum()) > 0.3


def test_a_mean_of_a_task_counts_by_the_samples_of_its_batch():
    components = build(**CASES["task"][0])
    batches = list(components.loader.evaluation_batches("test", batch_size=5))
    score = components.task.score_from_sums(components.task.score_sums(components.model, batches).tolist())
    assert score.metrics == {"length": pytest.approx(sum(int(each["attention_mask"].sum()) for each in batches) / 7)}


@pytest.mark.parametrize("case", ["causal", "logits", "task"])
def test_a_batch_without_labels_has_no_weight_and_no_gradient(case):
    components = build(**CASES[case][0])
    batch = components.loader.first_batch()
    found = components.task.batch_loss(components.model, batch | {"labels": torch.full_like(batch["labels"], -100)})
    found.loss.backward()
    assert found.loss == found.weight == 0
    assert all(each.grad.count_nonzero() == 0 for each in components.model.parameters())


def test_a_task_with_state_and_random_numbers_resumes_with_the_same_bits(capsys):
    sections = PLAIN | {"data": DIGITS, "model": {"name": "tasks:Vae"}, "task": {"name": "tasks:Elbo", "ramp": 8}}
    sections["optimizer"] = {"name": "adam"}
    found = []
    for run_dir, epochs in (("whole", 3), ("parts", 1), ("parts", 3)):
        config = resolve_with_sgd(sections | {"run_dir": run_dir, "epochs": epochs})
        assert run_rank(config, StopRequest(), progress="none", as_json=True) == 0
        found.append(json.loads(capsys.readouterr().out))
    assert found[0]["test_loss"] == found[2]["test_loss"] != found[1]["test_loss"]
    assert "failed" not in found[0]


def test_the_trial_leaves_a_task_and_the_random_numbers_as_they_were():
    components = build(data=DIGITS, model={"name": "tasks:Vae"}, task={"name": "tasks:Elbo"})
    after_task = rng_state()
    build("plain", data=DIGITS)
    assert components.task.user.steps == 0
    assert all(map(torch.equal, after_task, rng_state(), strict=True))


def faulty(mistake):
    return {"data": DIGITS, "task": {"name": "tasks:Faulty", "mistake": mistake}}


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        (faulty("vector"), r"loss returned float32 \(32,\); return one number"),
        (faulty("detached"), "loss returned a value without gradients"),
        (faulty("raises"), r"failed with the batch \(float32 \(32, 1, 8, 8\), int64 \(32,\)\).*tasks.py, line"),
        (faulty("terms"), "loss returned two values with gradients"),
        (faulty("state"), "only one of state_dict and load_state_dict"),
        (faulty("metrics"), "metrics returned .*return a dict"),
        (faulty("") | {"loss": {"name": "torch.nn:MSELoss"}}, "leave one of loss and task out"),
        (faulty("") | {"optimizer": {"name": "alrao"}}, "alrao has its own loss; leave task out"),
        (faulty("") | {"regularizers": [{"name": "label_smoothing"}]}, "regularizers"),
        ({"data": DIGITS, "task": {"name": "tasks:Vae"}}, "without a method `loss`"),
        ({"data": TEXTS, "model": {"name": "tasks:Vae"}}, r"does not take the batch \{input_ids: .*forward\(images\)"),
        ({"data": TEXTS, "model": {"name": "mlp"}}, "mlp takes one tensor"),
        ({"data": TEXTS, "model": {"name": "tasks:Tagger", "tokens": 5}}, "has 5 output.*need 11"),
        ({"data": TEXTS, "model": {"name": "tasks:Bigram", "tokens": 5}}, "fails on the batch.*out of bounds"),
        (
            CASES["segmentation"][0] | {"model": {"name": "torch.nn:Linear", "in_features": 6, "out_features": 2}},
            r"needs logits of the shape \(samples, classes, height, width\)",
        ),
    ],
)
def test_a_mismatch_is_one_error_before_the_first_step(sections, message):
    with pytest.raises(ConfigError, match=message):
        build(**sections)


class Keywords(torch.nn.Module):
    def forward(self, x=None, **others):
        return x, others


class Labelled(torch.nn.Module):
    def forward(self, x, labels=None):
        return x, labels


class Two(torch.nn.Module):
    def forward(self, x, y=None):
        return x, y


@pytest.mark.parametrize(
    ("model", "batch", "expected"),
    [
        (Two(), (1, 2), (1, None)),
        (Two(), (1, 2, 3), (1, 2)),
        (Two(), ((1, 2), 3), (1, 2)),
        (Two(), ({"y": 2, "x": 1}, 3), (1, 2)),
        (Two(), {"x": 1, "labels": 3}, (1, None)),
        (Two(), {"image": 1, "label": 3}, (1, None)),
        (Labelled(), {"x": 1, "label": 3}, (1, 3)),
        (Labelled(), {"image": 1, "labels": 3}, (1, 3)),
        (Keywords(), {"y": 1, "labels": 3}, (None, {"y": 1, "labels": 3})),
    ],
)
def test_a_batch_reaches_the_parameters_of_forward(model, batch, expected):
    assert ModelCall.from_signature(model, batch)(model, batch) == expected


def test_segmentation_and_multilabel_count_only_labelled_targets():
    logits = torch.tensor([[2.0, -1.0, 3.0], [-2.0, -1.0, 0.5]])
    counts = TARGET_KINDS["multilabel"].counts(logits, torch.tensor([[1, 1, -100], [0, -100, 1.0]]), top5=False)
    assert counts[:2].tolist() == [3, 4]
    counts = TARGET_KINDS["segmentation"].counts(logits[None, :, None], torch.tensor([[[0, -100, 1]]]), top5=False)
    assert counts[:2].tolist() == [1, 2]
    assert math.isnan(counts[2])


def test_coarse_logits_are_enlarged_to_the_masks():
    logits, masks = torch.randn(2, 3, 2, 4), torch.zeros(2, 8, 16, dtype=torch.int64)
    enlarged, _ = TARGET_KINDS["segmentation"].align(logits, masks)
    assert torch.equal(enlarged, functional.interpolate(logits, scale_factor=4, mode="bilinear"))

"""An evaluation holds the logits of one batch, and no copy of their size."""

import weakref

import pytest
import torch
from torch.nn import functional

from structlearn.hpc.task.custom_task import ModelLossTask
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.tasks import target_kinds

SETTING = ("sequence", torch.device("cpu"), torch.float32, 1 << 14)


@pytest.mark.parametrize("task", [SupervisedTask(*SETTING), ModelLossTask(*SETTING, has_predictions=True)])
def test_the_logits_of_a_batch_are_freed_before_the_next_are_computed(task):
    earlier = []

    def model(tokens):
        assert all(logits() is None for logits in earlier)
        logits = torch.zeros(*tokens.shape, task.outputs)
        earlier.append(weakref.ref(logits))
        return {"logits": logits, "loss": torch.ones(())}

    tokens = torch.zeros(2, 2, dtype=torch.long)
    assert task.score_from_sums(task.score_sums(model, [(tokens, tokens)] * 3).tolist()).accuracy == 1
    assert len(earlier) == 3


def test_the_loss_of_many_logits_is_taken_in_parts_with_the_same_bits(monkeypatch):
    kind, logits, targets = target_kinds.TARGET_KINDS["sequence"], torch.randn(3, 7, 50), torch.randint(50, (3, 7))
    targets[0, :5] = -100
    whole, sizes = kind.loss_sum(logits, targets), []

    def cross_entropy(rows, classes, **options):
        sizes.append(len(rows))
        return functional.cross_entropy(rows, classes, **options)

    monkeypatch.setattr(target_kinds, "_MAX_SOFTMAX_VALUES", 420)
    monkeypatch.setattr(target_kinds, "cross_entropy", cross_entropy)
    assert kind.loss_sum(logits, targets).equal(whole)
    assert sizes == [8, 8, 5]

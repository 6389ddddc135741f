"""A teacher's classes are matched with the student's by their names."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from structlearn.hpc.methods.pretrained import teacher as run_teacher
from structlearn.regularizers import Distillation


class Classifier(nn.Module):
    def __init__(self, names, order=(0, 1, 2), axis=-1):
        super().__init__()
        self.config, self.order, self.axis = SimpleNamespace(id2label=dict(enumerate(names))), order, axis

    def forward(self, x):
        return {"logits": x.index_select(self.axis, torch.tensor(self.order))}


def divergence(student, teacher, task="classification", dims=2):
    distillation, x = Distillation(student, teacher, task=task), torch.randn([3] * dims)
    student(x)
    return float(distillation.loss(x.argmax(1)))


@pytest.mark.parametrize(
    ("task", "dims", "axis"), [("classification", 2, 1), ("sequence", 3, 2), ("segmentation", 4, 1)]
)
def test_the_same_predictions_in_another_order_have_no_divergence(task, dims, axis, caplog):
    teacher = Classifier("BCA", (1, 2, 0), axis)
    assert divergence(Classifier("abc"), teacher, task, dims) == 0
    assert not teacher._forward_hooks
    assert not caplog.text


@pytest.mark.parametrize(("names", "warns"), [("bax", True), ("baa", True), (["LABEL_0", "LABEL_1", "LABEL_2"], False)])
def test_other_names_are_paired_by_position(names, warns, caplog):
    assert divergence(Classifier("abc"), Classifier(names)) == 0
    assert ("the teacher's class 0 is 'b', and the model's 'a'" in caplog.text) == warns


def test_names_that_do_not_fit_the_outputs_are_refused():
    with pytest.raises(ValueError, match="names 2 classes"):
        divergence(Classifier("ab"), Classifier("ba"))


@pytest.mark.parametrize(("labels", "built_with"), [("abc", "cba"), ("012", "abc")])
def test_in_a_run_the_names_of_the_data_come_first(labels, built_with, monkeypatch):
    monkeypatch.setattr(run_teacher, "load_user_object", lambda *_: lambda: Classifier("bca", (1, 2, 0)))
    dataset = SimpleNamespace(input_shape=(3,), outputs=3, labels=tuple(labels), scaler=None)
    assert divergence(Classifier(built_with), run_teacher._from_function("teacher", "own:teacher", dataset, 0)) == 0

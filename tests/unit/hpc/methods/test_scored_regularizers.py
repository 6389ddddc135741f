"""A finished run predicts with the regularizers that it was scored with. What cannot do so says it."""

import h5py
import numpy as np
import pytest
import torch

import structlearn
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.regularizers import Distillation, Variational

VARIATIONAL = {"name": "variational", "deviation": 0.5, "samples": 3}
KEYS = {
    "data": {"name": "digits", "train_size": 200},
    "epochs": 2,
    "model": {"name": "mlp", "widths": [24, 16]},
    "optimizer": {"name": "adam", "lr": 0.01},
    "regularizers": [VARIATIONAL],
}
SHRINKING = '''
from structlearn.methods.method import Method
from structlearn.methods.options import section
from structlearn.regularizers import Regularizer


class Shrinker(Regularizer):
    """Multiplies the features by factors that fall in each step."""

    def __init__(self, model, always):
        super().__init__(model)
        self.factor, self.always = 1.0, always
        self.parameter_state["head.weight"] = {"scale": model.head.weight.detach() * 0 + 1}
        self.handle = model.features.register_forward_hook(self.shrink)

    def shrink(self, module, _, output):
        scale = self.parameter_state["head.weight"]["scale"][0]
        return output * scale * self.factor if self.always or module.training else output

    def loss(self, targets):
        self.factor *= 0.9
        state = self.parameter_state["head.weight"]
        state["scale"] = 0.95 * state["scale"]

    def remove(self):
        self.handle.remove()

    def state_dict(self):
        return {"factor": self.factor}

    def load_state_dict(self, state):
        self.factor = state["factor"]


@section
class Shrinking(Method):
    always: bool = True

    def attach(self, model, setting):
        return Shrinker(model, self.always)
'''


def train(run_dir, **keys):
    assert run_rank(validate_config(KEYS | keys | {"run_dir": str(run_dir)}), StopRequest(), progress="none") == 0


def assert_repeats_the_record(run_dir):
    with h5py.File(run_dir / "record.h5") as record:
        recorded = record["epochs/test_loss"][record.attrs["answer_epoch"] - 1]
    assert structlearn.evaluate(run_dir)["test_loss"] == pytest.approx(recorded, rel=1e-5)
    found = structlearn.predict(run_dir, probabilities=True)
    of_targets = found["probabilities"][found["target"][:, None] == found["outputs"]]
    assert -np.log(of_targets).mean() == pytest.approx(recorded, rel=1e-5)


CHANNELS_LAST = {"model": {"name": "cnn", "channels": [6, 6], "kernels": [3, 3]}, "compute": {"channels_last": True}}
METHODS = {
    "alone": {},
    "channels_last": CHANNELS_LAST,
    "channels_last-budget": CHANNELS_LAST | {"pruning": {"name": "budget", "parameters": 0.5}},
    "channels_last-sparse": CHANNELS_LAST | {"sparsity": {"name": "random", "share": 0.9}},
    "sparse": {"sparsity": {"name": "random", "share": 0.7}},
    "ticket": {"sparsity": {"name": "ticket", "share": 0.5}},
    "budget": {"pruning": {"name": "budget", "parameters": 0.5}},
    "alrao": {"optimizer": {"name": "alrao", "heads": 2}},
    "others": {"regularizers": [VARIATIONAL, {"name": "dropconnect", "rate": 0.1}, {"name": "reve"}], "ema": {}},
}


@pytest.mark.parametrize("name", METHODS)
def test_evaluate_and_predict_repeat_the_draws_of_the_record(name, tmp_path):
    train(tmp_path, **METHODS[name])
    assert_repeats_the_record(tmp_path)


def test_what_takes_the_mean_weights_says_so(tmp_path, capfd):
    first, x = tmp_path / "first", torch.randn(4, 1, 8, 8)
    train(first)
    capfd.readouterr()
    model = structlearn.load(first)
    assert "variational" in capfd.readouterr().err
    assert not any("log_deviation" in name for name in model.state_dict())
    assert any("variational" in note for note in export_run(first, "pt2", tmp_path / "model.pt2").notes)
    torch.testing.assert_close(torch.export.load(tmp_path / "model.pt2").module()(x), model(x))
    train(tmp_path / "second", model=KEYS["model"] | {"weights": str(first)}, regularizers=[], epochs=1)
    assert "variational" in "".join(capfd.readouterr())


@pytest.mark.parametrize("always", [True, False])
def test_a_custom_regularizer_is_scored_with_its_state(always, tmp_path, monkeypatch, capfd):
    module = f"shrinking_{always}"
    (tmp_path / f"{module}.py").write_text(SHRINKING)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    train("run", regularizers=[{"name": f"{module}:Shrinking", "always": always}], answer="last")
    assert_repeats_the_record(tmp_path / "run")
    capfd.readouterr()
    structlearn.load("run")
    assert ("Shrinker" in capfd.readouterr().err) == always


@pytest.mark.parametrize("keys", [{}, {"defaults_version": 14}], ids=["new", "earlier"])
def test_a_teacher_predicts_as_it_was_scored(keys, tmp_path, monkeypatch):
    first, x, teachers = tmp_path / "first", torch.randn(4, 1, 8, 8), []
    train(first)
    set_teacher = Distillation.set_teacher

    def note_teacher(self, teacher):
        set_teacher(self, teacher)
        teachers.append(self.teacher)

    monkeypatch.setattr(Distillation, "set_teacher", note_teacher)
    train(tmp_path / "second", regularizers=[{"name": "distill", "teacher": str(first)}], epochs=1, **keys)
    expected = TrainedModel(first, torch.device("cpu")).model
    torch.testing.assert_close(teachers[0].cpu()(x), expected(x))


def test_a_variational_teacher_in_a_loop_averages_over_draws():
    teacher, x = torch.nn.Sequential(torch.nn.Linear(3, 2)), torch.randn(4, 3)
    Variational(teacher, strength=1.0, deviation=0.5)
    assert torch.equal(Distillation(torch.nn.Linear(3, 2), teacher).teacher(x), teacher.eval()(x))

"""Runs that learn from a teacher, in this process."""

import shutil

import numpy as np
import pytest
import torch

from structlearn.hpc import data
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.pretrained_checks import teacher_problems
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import export_model
from structlearn.regularizers.self_distillation import find_self_distillation

DIGITS = {"epochs": 2, "model": {"name": "mlp", "widths": [24]}, "data": {"name": "digits", "train_size": 320}}
BIG = {"name": "mlp", "widths": [40], "norm": "batch"}
CUT = {"name": "norm", "threshold": 0.6, "strength": 0.08}
THREE_CLASSES = """
import torch

def load():
    x = torch.rand(200, 1, 8, 8, generator=torch.Generator().manual_seed(0))
    return x, x.flatten(1)[:, :3].argmax(1)
"""
FUNCTIONS = """
from torch import nn

def linear(outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, outputs))

def other_classes():
    return linear(7)

def number():
    return 3
"""


@pytest.fixture(autouse=True)
def _functions_and_threads(tmp_path, monkeypatch):
    (tmp_path / "own_teachers.py").write_text(FUNCTIONS)
    monkeypatch.syspath_prepend(tmp_path)
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def config_of(run_dir, teacher=None, **sections):
    regularizers = [] if teacher is None else [{"name": "distill", "teacher": str(teacher)}]
    return validate_config({**DIGITS, "regularizers": regularizers, **sections, "run_dir": str(run_dir)})


def engine_of(run_dir, teacher=None, notify=lambda _: None, **sections):
    config = config_of(run_dir, teacher, **sections)
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), StopRequest(), notify))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    return engine


def trained(run_dir, teacher=None, stop_after=None, **sections):
    engine = engine_of(run_dir, teacher, **sections)
    after_step = engine.components.callbacks.after_step

    def stop(step):
        after_step(step)
        engine.components.stop.requested = step == stop_after

    engine.components.callbacks.after_step = stop
    assert engine.run(SilentDisplay()) == ("stopped" if stop_after else "done")
    return engine.components.model.state_dict()


def teacher_of(engine):
    return engine.components.training.regularizers.each[0].teacher


@pytest.fixture(scope="module")
def big(tmp_path_factory):
    run_dir = tmp_path_factory.mktemp("teacher") / "big"
    config = config_of(run_dir, model=BIG)
    threads = torch.get_num_threads()
    assert run_rank(config, StopRequest(), progress="none") == 0
    torch.set_num_threads(threads)
    return run_dir


def test_a_pruned_student_resumes_with_the_same_bits_and_is_used_without_its_teacher(big, tmp_path):
    teacher = shutil.copytree(big, tmp_path / "teacher")
    whole = trained(tmp_path / "whole", teacher, pruning=CUT)
    trained(tmp_path / "broken", teacher, stop_after=7, pruning=CUT)
    torch.testing.assert_close(trained(tmp_path / "broken", teacher, pruning=CUT), whole, rtol=0, atol=0)
    assert len(whole["head.weight"].T) < 24
    assert not torch.equal(trained(tmp_path / "alone", pruning=CUT)["head.bias"], whole["head.bias"])
    shutil.rmtree(teacher)
    exported = export_model.load_exportable(tmp_path / "whole")
    assert exported.model(exported.example).shape == (2, 10)


def test_a_changed_teacher_is_refused_on_resume(big, tmp_path):
    teacher = shutil.copytree(big, tmp_path / "teacher")
    trained(tmp_path / "student", teacher, stop_after=2)
    shutil.rmtree(teacher)
    trained(teacher, epochs=1)
    with pytest.raises(ConfigError, match="cannot be resumed: the teacher has other weights"):
        engine_of(tmp_path / "student", teacher)


def test_a_teacher_of_other_training_samples_gets_its_own_scaling(tmp_path):
    rows = np.random.default_rng(0).normal(5, 3, (200, 3))
    np.savez(tmp_path / "table.npz", x=rows, y=rows.sum(1) * 10)
    table = {"name": "tabular", "root": str(tmp_path / "table.npz"), "task": "regression", "batch_size": 20}
    table["standardize_targets"] = True
    trained(tmp_path / "teacher", data=table, seed=1)
    engine = engine_of(tmp_path / "student", tmp_path / "teacher", data=table | {"train_size": 60}, seed=2)
    ours, finished = data.load_dataset(engine.components.config.data, 1), load_finished_run(tmp_path / "teacher")
    x = torch.tensor(rows).float()
    expected = finished.model((x - torch.tensor(finished.data["mean"])) / torch.tensor(finished.data["std"]))
    found = teacher_of(engine)((x - ours.mean) / ours.std)
    torch.testing.assert_close(found, ours.scaler.apply(expected), atol=1e-4, rtol=1e-4)
    with pytest.raises(ConfigError, match="trained for a regression task, and this is a classification task"):
        engine_of(tmp_path / "digits", tmp_path / "teacher")


def test_a_teacher_of_other_classes_is_refused(tmp_path):
    sections = {}
    for name, classes in (("teacher", "ab"), ("student", "ac")):
        (tmp_path / f"{name}.csv").write_text("x,y\n" + "".join(f"{n}.5,{classes[n % 2]}\n" for n in range(60)))
        sections[name] = {"name": "tabular", "root": str(tmp_path / f"{name}.csv"), "batch_size": 10}
    trained(tmp_path / "teacher", data=sections["teacher"], epochs=1)
    with pytest.raises(ConfigError, match="has other outputs: 'b' where this run has 'c'"):
        engine_of(tmp_path / "student", tmp_path / "teacher", data=sections["student"])


def test_a_function_gives_the_same_teacher_at_each_start(tmp_path):
    trained(tmp_path / "run", "own_teachers:linear", stop_after=2)
    assert teacher_of(engine_of(tmp_path / "run", "own_teachers:linear"))[1].out_features == 10


@pytest.mark.parametrize(
    ("teacher", "sections", "message"),
    [
        ("own_teachers:other_classes", {}, r"regularizers.0.name: distill .* shape \(2, 7\)"),
        ("own_teachers:number", {}, "regularizers.0.teacher: own_teachers:number returned int"),
        ("own_teachers:linear", {"optimizer": {"name": "alrao"}}, "alrao trains several output layers"),
    ],
)
def test_what_does_not_fit_is_refused_before_training(teacher, sections, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        engine_of(tmp_path / "run", teacher, **sections)


def test_a_teacher_that_cannot_be_loaded_is_reported_before_any_rank_starts(big, tmp_path):
    freeze_config(config_of(tmp_path / "begun"))
    for teacher, message in {
        tmp_path / "nothing": "there is no",
        tmp_path: "holds no run",
        tmp_path / "own_teachers.py": "is a file",
        tmp_path / "begun": "has not ended",
        tmp_path / "run": "own run_dir",
        "no_such_module:model": "regularizers.0.teacher: no module",
    }.items():
        (problem,) = teacher_problems(config_of(tmp_path / "run", teacher))
        assert message in problem
    assert not list(teacher_problems(config_of(tmp_path / "run", big)))


def test_a_teacher_with_another_whitening_is_refused_before_any_rank_starts(tmp_path):
    whitened = DIGITS["data"] | {"zca": True}
    teacher = tmp_path / "teacher"
    assert run_rank(config_of(teacher, data=whitened, epochs=1), StopRequest(), progress="none") == 0
    assert not list(teacher_problems(config_of(tmp_path / "alike", teacher, data=whitened)))
    engine_of(tmp_path / "alike", teacher, data=whitened)
    for key, sections in {"seed: 0": {"data": whitened, "seed": 1}, "data.zca: true": {}}.items():
        (problem,) = teacher_problems(config_of(tmp_path / "run", teacher, **sections))
        assert key in problem


# --- budget: the uncut model -------------------------------------------------------------------------------


def uncut_teacher_of(engine):
    return find_self_distillation(engine.components.training.regularizers).teacher


def test_budget_keeps_the_pretrained_weights_as_its_teacher_and_resumes_without_them(big, tmp_path):
    weights = shutil.copytree(big, tmp_path / "weights")
    sections = {"model": {**BIG, "weights": str(weights)}, "pruning": {"name": "budget", "flops": 0.5}}
    whole = trained(tmp_path / "whole", **sections)
    alone = trained(tmp_path / "alone", **sections | {"pruning": {**sections["pruning"], "distill": False}})
    assert not torch.equal(whole["head.bias"], alone["head.bias"])
    trained(tmp_path / "broken", stop_after=7, **sections)
    shutil.rmtree(weights)
    teacher = uncut_teacher_of(engine_of(tmp_path / "broken", **sections))
    torch.testing.assert_close(teacher.state_dict(), load_finished_run(big).model.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(trained(tmp_path / "broken", **sections), whole, rtol=0, atol=0)


@pytest.mark.parametrize(("flops", "distills"), [(0.5, True), ("1G", False)])
def test_a_run_names_its_teacher_and_has_none_if_nothing_is_cut(flops, distills, big, tmp_path):
    engine = engine_of(tmp_path / "run", model={**BIG, "weights": str(big)}, pruning={"name": "budget", "flops": flops})
    assert (uncut_teacher_of(engine) is not None) == distills
    assert any("is the teacher" in text for text in engine.reporter.pruning.start_messages(1)) == distills


@pytest.mark.parametrize("optimizer", ["sgd", "auto"])
def test_with_new_classes_the_teacher_is_what_would_be_evaluated_at_the_first_cut(optimizer, big, tmp_path):
    (tmp_path / "own_samples.py").write_text(THREE_CLASSES)
    uncut = {
        "model": {**BIG, "weights": str(big)},
        "data": {"name": "own_samples:load", "batch_size": 16},
        "optimizer": {"name": optimizer},
    }
    sections = uncut | {"pruning": {"name": "budget", "flops": 0.5, "until_step": 10}}
    first_cut = engine_of(tmp_path / "whole", **sections).components.training.next_pause
    whole = trained(tmp_path / "whole", **sections)
    trained(tmp_path / "broken", stop_after=first_cut - 1, **sections)
    assert uncut_teacher_of(engine_of(tmp_path / "broken", **sections)) is None
    trained(tmp_path / "broken", stop_after=first_cut + 2, **sections)
    teacher = uncut_teacher_of(engine_of(tmp_path / "broken", **sections))
    torch.testing.assert_close(trained(tmp_path / "broken", **sections), whole, rtol=0, atol=0)
    trained(tmp_path / "uncut", **uncut, steps=first_cut, evaluation={"every_steps": first_cut})
    torch.testing.assert_close(teacher.state_dict(), load_finished_run(tmp_path / "uncut").model.state_dict())

"""Distillation on several ranks: from another run, and from the uncut model."""

import json
import shutil
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch

from structlearn.hpc.files.checkpoints import tensorfile
from tests.support.identical import differences

SUPPORT = Path(__file__).parents[1] / "support"
COMMON = ("--epochs", "2", "--data", "{name: digits, train_size: 640, batch_size: 16}")
LOCAL_SGD = ("--exchange", "{name: persyn, tau: 7}")

pytestmark = pytest.mark.parallel


@pytest.fixture(autouse=True)
def _model(tmp_path):
    (tmp_path / "troubled.py").symlink_to(SUPPORT / "troubled.py")


def saved_teacher(run_dir):
    """Return the teacher's weights in the shared file of the last checkpoint."""
    manifest = max((run_dir / "checkpoints").glob("step-*/manifest.json"))
    files = json.loads(manifest.read_text())["manifest"]["files"]
    shared = tensorfile.read_state(manifest.with_name("shared.h5"), files["shared.h5"])
    return shared["regularizers"]["SelfDistillation"]["teacher"]


def test_a_student_of_another_run_resumes_bit_identical(train, tmp_path):
    done = train(*COMMON, "--model.name", "troubled:build", "--run_dir", "big")
    assert done.returncode == 0, done.stderr
    options = (*COMMON, *LOCAL_SGD, "--ranks", "2", "--model.name", "troubled:build")
    options += ("--regularizers", "[{name: distill, teacher: big}]")
    for run_dir, env, code in (("whole", {}, 0), ("broken", {"TROUBLE": "term 1 9"}, 75), ("broken", {}, 0)):
        done = train(*options, "--run_dir", run_dir, env=env)
        assert done.returncode == code, done.stderr
    assert differences(tmp_path / "whole", tmp_path / "broken") == []


def test_the_teacher_of_the_first_cut_is_saved_once_and_survives_another_number_of_ranks(train, tmp_path):
    options = (*COMMON, *LOCAL_SGD, "--model.name", "troubled:build", "--optimizer.name", "auto")
    options += ("--pruning", "{name: budget, flops: 0.5, distill: true}")
    stopped = train(*options, "--ranks", "2", "--run_dir", "broken", env={"TROUBLE": "term 1 15"})
    assert stopped.returncode == 75, stopped.stderr
    teacher = saved_teacher(tmp_path / "broken")
    assert teacher["layers.1.weight"].shape == (32, 64)
    shutil.copytree(tmp_path / "broken", tmp_path / "alone")
    for run_dir, count in (("whole", "2"), ("broken", "2"), ("alone", "1")):
        done = train(*options, "--ranks", count, "--run_dir", run_dir)
        assert done.returncode == 0, done.stderr
        torch.testing.assert_close(saved_teacher(tmp_path / run_dir), teacher, rtol=0, atol=0)
    assert differences(tmp_path / "whole", tmp_path / "broken") == []


def test_the_weighted_logits_of_the_uncut_model_teach_two_ranks_as_they_teach_one(train, tmp_path):
    losses = []
    for ranks in (1, 2):
        done = train(
            *COMMON, "--data.batch_size", str(32 // ranks), "--ranks", str(ranks), "--run_dir", f"ranks-{ranks}",
            "--pruning", "{name: budget, flops: 0.5, distill: true}", "--record.every_steps", "1",
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        with h5py.File(tmp_path / f"ranks-{ranks}" / "record.h5") as file:
            losses.append(file["steps/loss"][()])
    np.testing.assert_allclose(*losses, rtol=0, atol=1e-4)

"""Distillation on several ranks: from another run, and from the uncut model."""

import runpy
from pathlib import Path

import pytest

SUPPORT = Path(__file__).parents[1] / "support"
differences = runpy.run_path(str(SUPPORT / "identical.py"))["differences"]
COMMON = ("--epochs", "2", "--data", "{name: digits, train_size: 640, batch_size: 16}")
LOCAL_SGD = ("--exchange", "{name: persyn, tau: 7}")

pytestmark = pytest.mark.parallel


@pytest.fixture
def big(train, tmp_path):
    (tmp_path / "troubled.py").symlink_to(SUPPORT / "troubled.py")
    done = train(*COMMON, "--model.name", "troubled:build", "--run_dir", "big")
    assert done.returncode == 0, done.stderr
    return tmp_path / "big"


def test_a_student_of_another_run_resumes_bit_identical(train, big, tmp_path):
    options = (*COMMON, *LOCAL_SGD, "--ranks", "2", "--model.name", "troubled:build")
    options += ("--regularizers", "[{name: distill, teacher: big}]")
    for run_dir, env, code in (("whole", {}, 0), ("broken", {"TROUBLE": "term 1 9"}, 75), ("broken", {}, 0)):
        done = train(*options, "--run_dir", run_dir, env=env)
        assert done.returncode == code, done.stderr
    assert differences(tmp_path / "whole", tmp_path / "broken") == []

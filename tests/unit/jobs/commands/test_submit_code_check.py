"""`submit` refuses custom code that is sure to fail, and says what it could not check."""

import sys
from pathlib import Path

import pytest

from structlearn.hpc.code_check import check_use
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.code_use import CodeUse, Finding, code_uses
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands import submit_code_check
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file.expansion import load_sweep

CODE = """
import functools
from structlearn.methods.method import Method
from structlearn.methods.options import Fraction, section

print("imported")

@section
class Declared(Method):
    alpha: Fraction = 0.5

def never_called(size):
    raise AssertionError

@functools.wraps(never_called)
def decorated(**options):
    raise AssertionError

def wrapper(params, base, **options):
    return base(params, **options)

def flagged(groups):
    import torch
    return torch.optim.SGD([group for group in groups if group["use_sgd"]])

if False:
    class OnlyWithGpu: ...
"""
SGD = {"base": "torch.optim:SGD"}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("checked.py").write_text(CODE)
    Path("unparsable.py").write_text("def")
    Path("incomplete.py").write_text("import a_package_of_the_nodes")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("checked", None)


def write_sweep(**values):
    Path("sweep.yaml").write_text(yaml_io.dump_yaml({"run_dir": "runs", "optimizer": {"name": "sgd"}, **values}))
    return Path("sweep.yaml")


def check(**values):
    submit_code_check.check_custom_code(load_sweep(write_sweep(**values)).runs, only_new=True)


@pytest.mark.parametrize("key", ["model", "data", "task", "loss", "optimizer", "callbacks.0", "schedule", "metrics.0"])
def test_a_misspelled_option_is_found_in_every_kind(key):
    assert check_use(CodeUse(key, "checked:never_called", {"sise": 1})).problem.startswith(f"{key}.sise")


@pytest.mark.parametrize(
    ("use", "word"),
    [
        (CodeUse("regularizers.0", "checked:Declared", {"alpha": 2}), "alpha"),
        (CodeUse("regularizers.0", "checked:Declraed", {}), "Declared?"),
        (CodeUse("data", "checked:never_called", {}), "size"),
        (CodeUse("loss", "unparsable:loss", {}), "line 1"),
        (CodeUse("optimizer", "torch.optim:LBFGS", {}), "closure: true"),
        (CodeUse("optimizer", "checked:wrapper", SGD | {"momentun": 0.9}, closure=True), "momentun"),
    ],
)
def test_what_fails_on_every_machine_is_a_problem(use, word):
    assert word in check_use(use).problem


@pytest.mark.parametrize(
    "use",
    [
        CodeUse("data", "checked:never_called", {"size": 1}),
        CodeUse("model", "checked:never_called", {"size": 1, "freeze": ["head"]}),
        CodeUse("loss", "torch.nn:CrossEntropyLoss", {"weight": [1, 2]}),
        CodeUse("optimizer", "checked:wrapper", SGD | {"momentum": 0.9}, closure=True),
    ],
)
def test_correct_code_passes(use):
    assert check_use(use) == Finding()


def test_an_optimizer_that_needs_a_flag_in_each_group_is_checked_with_it():
    config = validate_config({"optimizer": {"name": "checked:flagged", "groups": [{"use_sgd": True}]}})
    assert list(map(check_use, code_uses(config))) == [Finding()]


@pytest.mark.parametrize("name", ["incomplete:Task", "checked:OnlyWithGpu", "checked:decorated"])
def test_what_may_work_in_a_job_is_not_refused(name):
    finding = check_use(CodeUse("task", name, {"other": 1}))
    assert finding.obstacle
    assert not finding.problem


def test_a_refused_submission_writes_nothing():
    sweep = write_sweep(regularizers=[{"name": "checked:Declared", "alpah": 0.3}])
    with pytest.raises(ConfigError, match="alpah"):
        submit_sweep(sweep, [], "debug", dry_run=False, as_json=False)
    assert not any(path.is_dir() for path in Path().iterdir())
    assert "checked" not in sys.modules


def test_each_set_of_options_is_checked_once(monkeypatch):
    asked = []
    monkeypatch.setattr(submit_code_check, "_ask_child", lambda uses: asked.append(uses) or [Finding()] * len(uses))
    check(loss={"name": "checked:decorated"}, sweep={"seeds": 3, "grid": {"loss.size": [1, 2]}})
    assert [[use.options for use in uses] for uses in asked] == [[{"size": 1}, {"size": 2}]]


def test_no_process_starts_for_built_in_methods_containers_or_begun_runs(monkeypatch, capsys):
    monkeypatch.delattr(submit_code_check, "run_with_timeout")
    check()
    loss = {"name": "checked:renamed_since"}
    check(loss=loss, resources={"python": "apptainer exec image.sif python"})
    assert "not checked" in capsys.readouterr().err
    load_sweep(write_sweep(loss=loss)).runs[0].freeze()
    check(loss=loss)


def test_an_import_that_hangs_does_not_hold_up_the_submission(monkeypatch, capsys):
    Path("hanging.py").write_text("import time; time.sleep(600)")
    monkeypatch.setattr(submit_code_check, "TIMEOUT_S", 1)
    check(loss={"name": "hanging:loss"})
    assert "not checked" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("collate", "teacher", "refused"),
    [
        ("checked:never_called", "checked:decorated", []),
        ("checked:wrapper", "checked:never_called", ["data.collate", "regularizers.0.teacher"]),
        ("checked:misspelled", "checked:functools", ["data.collate", "regularizers.0.teacher"]),
        ("pad", "runs/teacher", []),
    ],
)
def test_collate_and_teacher_functions_are_checked(collate, teacher, refused):
    data = {"name": "checked:decorated", "collate": collate}
    config = validate_config({"data": data, "regularizers": [{"name": "distill", "teacher": teacher}]})
    assert [use.key for use in code_uses(config) if check_use(use) != Finding()] == refused
    assert [use.key for use in code_uses(config) if check_use(use).problem] == refused

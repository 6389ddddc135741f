"""The runs of a sweep train the code that was submitted, and their results say which."""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

from structlearn import analysis
from structlearn.analysis.grouping import group_runs
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.notes import compose_caption
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.what_ran import describe_irregular_runs, describe_warnings
from structlearn.hpc.code_copy import project_files
from structlearn.hpc.code_copy.activation import CURRENT_CODE_VARIABLE, using_trained_code
from structlearn.hpc.code_copy.checksums import file_checksum
from structlearn.hpc.code_copy.run_code import RunCode
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.source_checksums import custom_source_checksums, source_checksum
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters import backends
from structlearn.jobs.commands.retry import retry_runs
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

MODULES = ("own_loss", "own_level", "own_other")
LOSS = """
def loss(outputs, targets):
    from own_level import LEVEL
    return outputs.mean() * 0 + LEVEL
"""
LOSS_BY_BATCH = """
def loss(outputs, targets):
    from own_level import LEVEL
    if outputs.requires_grad:
        loss.is_large = len(outputs) > 16
    return outputs.mean() * 0 + LEVEL[getattr(loss, "is_large", False)]
"""
TRAINING = {
    "epochs": 1, "data": {"name": "digits", "train_size": 64, "batch_size": 32},
    "model": {"name": "mlp", "widths": [4]}, "optimizer": {"name": "sgd", "lr": 0.1}, "loss": {"name": "own_loss:loss"},
}  # fmt: skip


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, cold):
    """A project whose loss is the constant in own_level.py."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("PYTHONPATH", cold["PYTHONPATH"])
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    Path("own_loss.py").write_text(LOSS)
    set_level(1)
    yield
    for name in MODULES:
        sys.modules.pop(name, None)


@pytest.fixture
def while_queued(monkeypatch):
    """Call a function before each run starts."""

    def arrange(edit):
        def edit_and_run(*arguments):
            edit()
            return run_once(*arguments)

        monkeypatch.setattr(backends, "run_once", edit_and_run)

    run_once = backends.run_once
    return arrange


def set_level(level):
    Path("own_level.py").write_text(f"LEVEL = {level}\n")


def submit(values, *, dry_run=False, **options):
    Path("sweep.yaml").write_text(yaml_io.dump_yaml({"run_dir": "runs"} | values))
    return submit_sweep(Path("sweep.yaml"), [], "debug", dry_run=dry_run, as_json=False, **options)


def losses(folder="runs"):
    return sorted(analysis.load(folder).runs["valid_loss"].round(4))


def states():
    return backends.query_run_states(SweepFolder(Path("runs")))


def mixed(capsys):
    """Return the number of runs that status warns of, and the number of a report's sentences on code."""
    capsys.readouterr()
    print_status(Path("runs"), everything=False, as_json=True)
    records = analysis.load("runs")
    sentences = describe_irregular_runs(records, group_runs(records.runs))
    return len(json.loads(capsys.readouterr().out).get("mixed_code", {})), sum("code" in text for text in sentences)


def contents():
    return {path: path.is_file() and path.read_bytes() for path in Path("runs").rglob("*")}


def test_queued_runs_survive_an_edit_and_a_deletion(while_queued, capsys):
    while_queued(lambda: (set_level("("), Path("own_loss.py").unlink(missing_ok=True)))
    assert submit(TRAINING | {"sweep": {"seeds": 2}}) == 0
    assert (losses(), mixed(capsys)) == ([1, 1], (0, 0))


def test_a_configured_run_reads_the_submitted_settings_of_a_computed_path(while_queued):
    Path("own_level.py").write_text("import pathlib\nLEVEL = int(pathlib.Path(f'{__name__}.yaml').read_text())\n")
    Path("own_level.yaml").write_text("1")
    while_queued(lambda: Path("own_level.yaml").write_text("9"))
    assert submit(TRAINING) == 0
    assert losses() == [1]
    assert "own_level.yaml" in json.loads(analysis.load("runs").runs["code_files"][0])


def test_without_a_copy_a_run_warns_and_records_what_it_has_used(while_queued):
    while_queued(lambda: set_level(2))
    submit(TRAINING, copy_code=False)
    assert losses() == [2]
    assert any("own_level.py" in warning for warning in states()[0].warnings)
    assert "own_level.py" in describe_warnings(group_runs(analysis.load("runs").runs))[0]  # for report and paper
    files = json.loads(analysis.load("runs").runs["code_files"][0])
    assert files["own_level.py"] == [file_checksum(Path("own_level.py"))]
    assert not list(Path("runs").rglob("*.py"))


def test_versions_are_told_apart_until_the_outdated_runs_have_trained_again(capsys):
    Path("own_other.py").write_text(LOSS.replace("from own_level import LEVEL", "LEVEL = 7"))
    variants = {"mine": {}, "other": {"loss": {"name": "own_other:loss"}}}
    submit(TRAINING | {"sweep": {"variants": variants, "seeds": 1}})
    assert mixed(capsys) == (0, 0)
    set_level(2)
    values = TRAINING | {"sweep": {"variants": variants, "seeds": 2}}
    with pytest.raises(ConfigError, match=r"own_level\.py.*--outdated.*--harmless"):
        submit(values)
    assert losses() == [1, 7]
    submit(values, outdated=True, only=["seed=1"])
    assert (losses(), mixed(capsys)) == ([1, 2, 7, 7], (2, 1))
    with pytest.raises(OptionError, match=r"own_level\.py"):
        load_comparison("runs", with_failed=True)
    before = contents()
    submit(values, outdated=True, dry_run=True)
    assert "to be submitted: 1 run" in capsys.readouterr().out
    assert contents() == before
    submit(values, outdated=True)
    assert (losses(), losses("runs/sweep/outdated"), mixed(capsys)) == ([2, 2, 7, 7], [1], (0, 0))
    assert set(analysis.load("runs").runs["variant"]) == set(variants)


def test_a_harmless_edit_is_recorded_and_holds_until_the_next_one(capsys):
    submit(TRAINING | {"sweep": {"seeds": 1}})
    set_level("0 + 1")
    before = contents()
    submit(TRAINING | {"sweep": {"seeds": 2}}, harmless=True, dry_run=True)
    assert contents() == before
    submit(TRAINING | {"sweep": {"seeds": 2}}, harmless=True)
    submit(TRAINING | {"sweep": {"seeds": 3}}, outdated=True)
    assert (losses(), mixed(capsys), Path("runs/sweep/outdated").exists()) == ([1, 1, 1], (0, 0), False)
    comparison = load_comparison("runs", with_failed=True)
    assert list(comparison.seeds) == [3]
    assert "declared harmless" in compose_caption(comparison.notes)
    set_level(2)
    with pytest.raises(ConfigError, match="3 runs"):
        submit(TRAINING | {"sweep": {"seeds": 4}}, only=["seed=3"])


def test_a_search_ranks_no_new_trial_against_outdated_ones():
    def study(rates):
        return TRAINING | {"sweep": {"seeds": 1, "variants": {"mine": {"tune": {"optimizer.lr": rates}}}}}

    submit(study([0.1, 0.2]))
    set_level(2)
    assert submit(study([0.1, 0.2])) == 0
    with pytest.raises(ConfigError, match=r"own_level\.py"):
        submit(study([0.1, 0.2, 0.3]))
    assert losses() == [1, 1, 1]


@pytest.mark.parametrize("lost", ["*/own_level.py", "????????????.json"])
def test_a_run_whose_copy_is_gone_does_not_train_an_edit(while_queued, lost):
    def purge_after_first_run():
        if list(Path("runs").glob("*/record.h5")):
            set_level(2)
            for file in Path("runs/sweep/code").glob(lost):
                file.unlink()

    while_queued(purge_after_first_run)
    assert submit(TRAINING | {"sweep": {"seeds": 2}}) == 1
    assert [(state.kind, "own_level.py" in state.error) for state in states()] == [("done", False), ("failed", True)]


def test_a_script_whose_copy_is_gone_does_not_train_an_edit(while_queued):
    Path("train.py").write_text("import own_level\nopen('seen', 'w').close()\n")
    while_queued(lambda: (set_level(2), [file.unlink() for file in Path("runs/sweep/code").glob("*/own_level.py")]))
    assert submit({"command": "python train.py"}) == 1
    assert ("own_level.py" in states()[0].error, Path("seen").exists()) == (True, False)


def test_a_computed_import_belongs_only_to_the_runs_that_make_it(while_queued):
    Path("own_other.py").write_text("LEVEL = 7\n")
    Path("own_loss.py").write_text(
        "import importlib\ndef loss(outputs, targets, part):\n"
        "    return outputs.mean() * 0 + importlib.import_module('own_' + part).LEVEL\n"
    )
    variants = {part: {"loss": {"name": "own_loss:loss", "part": part}} for part in ("level", "other")}
    values = TRAINING | {"sweep": {"variants": variants, "seeds": 2}}
    while_queued(lambda: set_level(2))
    submit(values)
    submit(values, outdated=True)
    assert (losses(), losses("runs/sweep/outdated")) == ([2, 2, 7, 7], [1, 1])


def test_retry_takes_a_fix_in_a_moved_sweep():
    set_level("1 / 0")
    assert submit(TRAINING) == 1
    set_level(3)
    assert retry_runs(Path("runs").rename("moved"), None, failed=True) == 0
    assert losses("moved") == [3]


def test_halving_forgets_the_scores_of_outdated_runs():
    sweep = {"grid": {"optimizer.lr": [0.1, 0.2]}, "halving": {"from_epochs": 1, "factor": 2, "metric": "valid_loss"}}
    submit(TRAINING | {"epochs": 2, "sweep": sweep})
    set_level(2)
    submit(TRAINING | {"epochs": 2, "sweep": sweep}, outdated=True)
    trials = HalvingState.read(SweepFolder(Path("runs"))).trials.values()
    assert [trial.scores[0][1] for trial in trials] == pytest.approx([2, 2])
    assert sorted(state.kind for state in states()) == ["done", "paused"]


def test_a_run_that_resumes_after_an_edit_says_so(capsys, monkeypatch):
    run_once = backends.run_once
    with monkeypatch.context() as patch:
        patch.setattr(backends, "run_once", lambda *arguments: run_once(*arguments[:-1], 1))  # stop after an epoch
        submit(TRAINING | {"epochs": 2})
    set_level(2)
    assert retry_runs(Path("runs"), None, failed=False) == 0
    assert list(analysis.load("runs").epochs["valid_loss"]) == pytest.approx([1, 2])
    assert mixed(capsys) == (1, 1)


@pytest.mark.slow
def test_the_runs_that_a_search_draws_later_get_the_submitted_code(while_queued):
    values = TRAINING | {"sweep": {"sampler": "tpe", "runs": 12, "random": {"optimizer.lr": {"uniform": [0.1, 0.2]}}}}
    values["monitor"] = "valid_loss"
    while_queued(lambda: set_level(2))
    submit(values)
    assert losses() == [1] * 12
    submit(values, outdated=True)
    results = json.loads(Path("runs/sweep/search.json").read_text())["results"].values()
    assert losses() == [2] * 12
    assert all(pytest.approx(2) in result for result in results)


def test_a_winner_gets_the_submitted_code_and_is_chosen_again_after_a_fix(while_queued, capsys):
    values = TRAINING | {
        "monitor": "valid_loss",
        "sweep": {"seeds": 1, "variants": {"mine": {"tune": {"optimizer.lr": [0.1, 0.2]}}}},
    }
    while_queued(lambda: set_level(2))
    submit(values)
    assert losses() == [1, 1, 1]
    submit(values, outdated=True)
    (cell,) = json.loads(Path("runs/sweep/tuning.json").read_text())["cells"]
    assert [trial["score"] for trial in cell["trials"]] == pytest.approx([2, 2])
    assert (losses(), mixed(capsys)) == ([2, 2, 2], (0, 0))


@pytest.mark.slow
def test_a_climb_that_starts_over_counts_and_keeps_all_its_old_results(capsys):
    variants = {"mine": {"tune": ["optimizer.lr"]}, "ablation": {"extends": "mine", "optimizer.momentum": 0.5}}
    values = TRAINING | {"monitor": "valid_loss", "sweep": {"seeds": 1, "variants": variants}}
    submit(values)
    before = analysis.load("runs").runs
    assert list(before["stage"]).count("final") == 2
    set_level(2)
    for dry_run in (True, False):
        capsys.readouterr()
        submit(values, outdated=True, dry_run=dry_run)
        notices = capsys.readouterr().err
        assert f"training of {len(before)} runs" in notices
        assert "this file" not in notices  # it has not changed
    (aside,) = Path("runs/sweep/outdated").iterdir()
    columns = ["variant", "stage", "valid_loss"]
    assert analysis.load(aside).runs[columns].equals(before[columns])


def test_a_winner_that_one_fix_replaces_and_the_next_brings_back_trains_the_last_code():
    Path("own_loss.py").write_text(LOSS_BY_BATCH)
    values = TRAINING | {
        "monitor": "valid_loss",
        "sweep": {"seeds": 1, "variants": {"mine": {"tune": {"data.batch_size": [16, 32]}}}},
    }
    for levels in ([1, 2], [4, 3], [5, 6]):
        set_level(levels)
        submit(values, outdated=True)
        assert losses() == sorted([*levels, min(levels)])


def test_a_finished_run_is_loaded_with_its_own_code(monkeypatch):
    submit(TRAINING)
    set_level(2)
    for current, expected in (("0", "LEVEL = 1\n"), ("1", "LEVEL = 2\n")):
        monkeypatch.setenv(CURRENT_CODE_VARIABLE, current)
        with using_trained_code(Path("runs", states()[0].id)):
            assert Path("own_level.py").read_text() == expected
    monkeypatch.delenv(CURRENT_CODE_VARIABLE)
    run_dir = Path("runs", states()[0].id).absolute()
    monkeypatch.chdir("runs")  # from another directory, the sweep may be a stranger's
    with using_trained_code(run_dir):
        assert Path("../own_level.py").read_text() == "LEVEL = 2\n"


def test_a_sweep_of_an_earlier_release_knows_its_outdated_runs():
    submit(TRAINING)
    shutil.rmtree("runs/sweep/code")
    Path("runs", states()[0].id, "code.json").unlink()
    Path("runs/sweep/code.json").write_text(json.dumps({"own_loss": source_checksum(Path("own_loss.py"))}))
    submit(TRAINING, outdated=True)
    assert not Path("runs/sweep/outdated").exists()
    Path("own_loss.py").write_text(LOSS.replace("+ LEVEL", "+ 5"))
    with pytest.raises(ConfigError, match="own_loss"):
        submit(TRAINING | {"sweep": {"seeds": 2}})
    submit(TRAINING | {"sweep": {"seeds": 2}}, outdated=True)
    assert (losses(), losses("runs/sweep/outdated")) == ([5, 5], [1])


def test_a_dry_run_lists_the_copy_which_is_no_part_of_the_identity(capsys):
    Path("prompt.txt").touch()
    listed = []
    for rules in ({}, {"code": {"include": ["*.txt"], "exclude": ["own_level.py"]}}):
        submit(TRAINING | rules, dry_run=True)
        before, _, after = capsys.readouterr().out.partition("to be copied")
        listed.append((before, after.split("\n  ")[1:]))
    assert listed[0][0] == listed[1][0]
    assert [[name.strip() for name in names] for _, names in listed] == [
        ["own_level.py", "own_loss.py", "sweep.yaml"],
        ["own_loss.py", "prompt.txt", "sweep.yaml"],
    ]
    with pytest.raises(ConfigError, match=r"code\.includ: unknown key"):
        submit(TRAINING | {"code": {"includ": []}}, dry_run=True)


@pytest.mark.parametrize(("placeholder", "code"), [("{code}", "ldpc"), ("{--code.include}", {"include": "ldpc"})])
def test_a_script_keeps_its_own_key_code(placeholder, code, capsys):
    assert submit({"command": f"echo {placeholder}", "code": code}, dry_run=True) == 0
    assert " ldpc" in capsys.readouterr().out


def test_a_run_is_outdated_only_by_what_it_has_loaded(capsys):
    Path("own_other.py").write_text("LEVEL = 7\n")
    Path("own_loss.py").write_text(
        "def loss(outputs, targets, other):\n    if other:\n        from own_other import LEVEL\n"
        "    else:\n        from own_level import LEVEL\n    return outputs.mean() * 0 + LEVEL\n"
    )
    variants = {str(other): {"loss": {"name": "own_loss:loss", "other": other}} for other in (False, True)}
    values = TRAINING | {"sweep": {"variants": variants, "seeds": 1}}
    submit(values)
    assert "copied 4 files" in capsys.readouterr().err
    files = [sorted(json.loads(text)) for text in analysis.load("runs").runs["code_files"]]
    assert sorted(files) == [["own_level.py", "own_loss.py"], ["own_loss.py", "own_other.py"]]
    set_level(2)
    submit(values, outdated=True, dry_run=True)
    assert "to be submitted: 1 run" in capsys.readouterr().out


def test_a_project_that_is_copied_with_its_sweep_trains_its_own_files(tmp_path, tmp_path_factory, monkeypatch, capsys):
    submit(TRAINING | {"sweep": {"seeds": 1}})
    other = shutil.copytree(tmp_path, tmp_path_factory.mktemp("other") / "project", copy_function=shutil.copy)
    set_level(2)
    monkeypatch.chdir(other)
    sys.modules.pop("own_loss", None)
    monkeypatch.setattr(sys, "path", [folder for folder in sys.path if folder != str(tmp_path)])
    submit(TRAINING | {"sweep": {"seeds": 2}}, outdated=True)
    assert (losses(), mixed(capsys), Path("runs/sweep/outdated").exists()) == ([1, 1], (0, 0), False)
    assert RunCode.read(Path("runs", states()[1].id)).root == str(other)


def test_too_much_code_is_refused_before_anything_is_written(monkeypatch):
    monkeypatch.setattr(project_files, "MAX_FILES", 1)
    with pytest.raises(ConfigError, match="--no-code-copy"):
        submit(TRAINING)
    assert not Path("runs").exists()


def test_a_shell_script_runs_as_submitted_and_warns_of_what_it_reads_itself(while_queued):
    Path("train.py").write_text("import own_level, sys\nprint(own_level.LEVEL, open(sys.argv[1]).read())\n")
    Path("run.sh").write_text(
        'cd "$(dirname "${BASH_SOURCE[0]}")"\nMADE=made.yaml\necho fresh > "$MADE"\n'
        "python train.py made.yaml > seen\ncat base.yaml >> seen\n"
    )
    for name in ("base.yaml", "made.yaml"):
        Path(name).write_text("old")
    while_queued(lambda: [Path(name).write_text("new") for name in ("run.sh", "train.py", "own_level.py", "base.yaml")])
    assert submit({"command": "bash run.sh"}) == 0
    assert Path("seen").read_text().split() == ["1", "fresh", "new"]
    (state,) = states()
    assert [("made.yaml" in text, "base.yaml" in text) for text in state.warnings] == [(True, False), (False, True)]
    files = RunCode.read(Path("runs", state.id)).files
    assert {file for file in files if files[file] == [file_checksum(Path(file))]} == {"made.yaml", "base.yaml"}


def test_a_run_fails_if_its_wrapper_would_make_it_train_an_edit(while_queued):
    Path("train.py").write_text("import own_level\nopen('seen', 'w').write(str(own_level.LEVEL))\n")
    Path("run.sh").write_text("PYTHONPATH=. python train.py\n")
    while_queued(lambda: Path("own_level.py").write_text("LEVEL = 9\n"))
    assert submit({"command": "bash run.sh"}) == 1
    (state,) = states()
    assert (state.kind, Path("seen").exists()) == ("failed", False)
    assert "own_level.py" in state.error


def test_a_module_is_found_in_folders_that_are_no_packages(tmp_path):
    (tmp_path / "outer" / "inner").mkdir(parents=True)
    (tmp_path / "outer" / "inner" / "net.py").write_text("width = 1\n")
    assert list(custom_source_checksums([validate_config({"model": {"name": "outer.inner.net:build"}})])) == [
        "outer.inner.net"
    ]

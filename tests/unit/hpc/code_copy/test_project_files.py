"""What a submission copies."""

import os
import shutil
from pathlib import Path

import pytest

from structlearn.hpc.code_copy import project_files
from structlearn.hpc.code_copy.current_code import CurrentCode
from structlearn.hpc.runtime.errors import ConfigError

CODE = {"train.py", "conf/keys.yaml", "src/data/set.py", "kernel.cu", "Makefile", "run.sh", "config.json"}
NEVER = {
    "secrets.yaml", "aws_credentials.json", ".env", "hf_token.txt", "server.pem", "table.csv", "data/train.json",
    "secrets/db.yaml", "wandb_key.txt",
    "weights.pt", "slurm-1.out", "env/pyvenv.cfg", "env/a.py", "old/sweep/runs.json", "old/a/config.yaml",
}  # fmt: skip


@pytest.fixture(autouse=True)
def files(project):
    project.write(dict.fromkeys([*CODE, *NEVER, "prompt.txt", "wandb/a.yaml"], ""))
    project.write({"large.json": "1" * 1_000_001, "binary.json": "\0", ".gitignore": "wandb\nlocal*"})


def copied(names=(".",), root=".", **rules):
    return set(CurrentCode(names, Path(root).resolve(), copy=True, **rules).contents)


def test_without_git_suffixes_decide():
    assert copied() == CODE | {"wandb/a.yaml"}


@pytest.mark.needs("git")
def test_with_git_all_that_it_does_not_ignore_is_copied_except_data_and_secrets(project):
    project.write({"local_tracked.txt": ""})
    project.git("init", "-q")
    project.git("add", "-f", "local_tracked.txt")
    project.commit()
    project.write({"new/a.j2": "", "new/local.py": "", "clone/b.txt": "", "clone/c.py": "", "clone/.gitignore": "c.py"})
    project.git("init", "-q", "clone")
    expected = CODE | {"prompt.txt", "local_tracked.txt", "new/a.j2", "clone/b.txt"}
    assert copied() == expected
    assert "../train.py" in copied(root="conf")
    assert copied(root="wandb") == {"a.yaml"}


@pytest.mark.needs("git")
def test_ignored_files_that_a_run_names_or_imports_are_copied_but_no_secret(project):
    project.write({"train.py": "import local\nopen('local_config.yaml')"})
    project.write(dict.fromkeys(["local.py", "local.json", "local_config.yaml", "local_other.yaml"], ""))
    project.commit()
    further = copied(["train.py", "local.json", "secrets.yaml"]) - copied()
    assert further == {"local.py", "local.json"}


def test_include_adds_and_exclude_overrules(project):
    project.write(dict.fromkeys(["../lib/a.py", "../lib/b.txt", "../lib/secret.txt", "../lib/tests/c.py"], ""))
    project.write({"deep/er/d.j2": ""})
    include = ["../lib", "*.txt", "*.j2", "large.json", "secrets.yaml"]
    added = {"../lib/a.py", "../lib/b.txt", "prompt.txt", "deep/er/d.j2", "large.json", "secrets.yaml"}
    exclude = ["wandb/", "tests", "*.cu", "src/**"]
    assert copied(include=include, exclude=exclude) == (CODE | added) - {"kernel.cu", "src/data/set.py"}
    with pytest.raises(ConfigError, match=r"code\.include: \.\./lob matches nothing"):
        copied(include=["../lob"])


def test_a_folder_of_data_is_left_out_and_a_huge_included_folder_is_refused(project, monkeypatch):
    before = copied()
    project.write({f"labels/{index}.json": "" for index in range(201)} | {"labels/make.py": ""})
    assert copied() - before == {"labels/make.py"}
    shutil.rmtree("labels")
    project.write({f"vendor/{index}.py": "" for index in range(31)})
    monkeypatch.setattr(project_files, "MAX_FILES", 30)
    with pytest.raises(ConfigError, match=r"code: \{exclude: \[vendor\]\}"):
        copied(include=["vendor"])
    assert copied(exclude=["vendor"]) == before
    assert copied(["train.py"], include=["vendor"], may_refuse=False) == {"train.py"}


@pytest.mark.parametrize(("limit", "value"), [("MAX_FILES", 30), ("MAX_BYTES", 300)])
@pytest.mark.parametrize("output", ["out/{}/scores.json", "conf/logs/{}/hparams.yaml", "src/saved/{}/train.py"])
def test_outputs_without_room_stay_out_and_the_code_is_copied(project, monkeypatch, capsys, output, limit, value):
    before = copied()
    assert not capsys.readouterr().err
    project.write({output.format(index): "1" * 10 for index in range(40)})
    monkeypatch.setattr(project_files, limit, value)
    assert copied() == before
    assert f"{Path(output).parts[0]}/*/" in capsys.readouterr().err
    assert copied([output.format(1)], include=[output.format(2)]) == before | {output.format(1), output.format(2)}


def test_a_run_names_an_edited_file_that_had_no_room(project, monkeypatch):
    project.write({f"tasks/{index}.json": "1" for index in range(28)} | {"train.py": "open('tasks/7.json')"})
    project.write({f"more/{index}.py": "" for index in range(20)})
    monkeypatch.setattr(project_files, "MAX_FILES", 50)
    assert "tasks/7.json" not in project.submit("python train.py").copies
    assert project.run().warnings == ""
    project.write({"tasks/7.json": "9"})
    assert "7.json" in project.run().warnings


def test_the_data_of_a_configured_run_is_not_copied():
    assert "config.json" not in copied(["train:", "<config.json"])


def test_runs_with_only_installed_code_copy_nothing():
    assert copied(["yaml:", "structlearn.models:"]) == set()
    assert copied(["found_only_by_a_job:"]) >= CODE


@pytest.mark.needs("git")
def test_binary_data_does_not_count_towards_the_limit(project, monkeypatch):
    project.commit()
    before = copied()
    project.write({f"scans/{index}.dcm": "\0" for index in range(30)})
    monkeypatch.setattr(project_files, "MAX_FILES", 30)
    assert copied() == before
    assert copied(include=["7.dcm"]) == before | {"scans/7.dcm"}


@pytest.mark.needs("git")
def test_a_repository_of_the_home_folder_is_not_the_project(project, monkeypatch):
    project.git("init", "-q")
    monkeypatch.setenv("HOME", str(Path.cwd()))
    assert copied(root="conf") == {"keys.yaml"}


@pytest.mark.needs("git")
def test_a_repository_that_merely_lies_above_gives_no_commit_and_no_files(project):
    project.commit()
    project.write({"new/run.py": ""})
    for root, names, is_held in (("new", ["."], False), ("new", ["../train.py"], True), ("conf", ["."], True)):
        code = CurrentCode(names, Path(root).resolve(), copy=True)
        assert (bool(code.snapshot.commit), "../run.sh" in code.contents) == (is_held, is_held)


@pytest.mark.needs("git")
def test_a_refusal_of_git_is_passed_on_and_nothing_ignored_is_copied(project, monkeypatch, capsys):
    project.commit()
    project.write({"local.yaml": "", "conf/mine.yaml": "", ".git/info/exclude": "mine.yaml"})
    expected = copied()
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")  # git's own switch for a colleague's clone
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    code = CurrentCode(["."], Path.cwd(), copy=True)
    assert (set(code.contents), code.snapshot.commit) == (expected, "")
    assert "prompt.txt" in expected
    assert capsys.readouterr().err.count("safe.directory") == 1

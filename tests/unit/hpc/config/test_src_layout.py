"""A package in `src/` that is not installed gets a remedy that works, wherever it is named."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from structlearn.hpc.config.sections.custom_code import missing_module_problem
from structlearn.hpc.config.user_code import load_user_object
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.scripts.program_check import check_program


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    folder = tmp_path / "my project"
    (folder / "src" / "my_lab").mkdir(parents=True)
    for name in ("my_lab/__init__.py", "my_lab/nets.py", "my_single.py"):
        (folder / "src" / name).touch()
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)


@pytest.mark.parametrize("module", ["my_lab.nets", "my_single"])
def test_the_advised_command_lets_python_find_the_module(module):
    (command,) = re.findall(r"`(.+?)`", missing_module_problem("model.name", f"{module}:build"))
    subprocess.run(["sh", "-c", f'{command}; cd /; "$0" -S -c "import {module}"', sys.executable], check=True)


def test_pip_is_advised_only_for_a_project_that_it_can_install():
    assert "pip install -e ." not in missing_module_problem("model.name", "my_lab:build")
    Path("pyproject.toml").touch()
    assert "pip install -e ." in missing_module_problem("model.name", "my_lab:build")
    assert "src" not in missing_module_problem("model.name", "my_other:build")


def test_a_module_that_imports_the_package_gets_the_remedy():
    Path("my_entry.py").write_text("import my_lab.nets")
    with pytest.raises(ConfigError, match="PYTHONPATH"):
        load_user_object("model.name", "my_entry:build")


def test_a_swept_module_gets_the_remedy():
    with pytest.raises(ConfigError, match="PYTHONPATH"):
        check_program([sys.executable, "-m", "my_lab.nets"], {}, installed_here=True)

"""Every documented command of a benchmark or an experiment starts, and so do a benchmark's ranks."""

import json
import subprocess
import sys

import pytest
from doc_pages import ROOT
from documented_commands import documented_commands

COMMANDS = documented_commands()
SCRIPTS = [command for command in COMMANDS if "python" in command.words]
LAUNCHES_ITS_FILE = """
import subprocess, sys
import package.helper
if __name__ == "__main__":
    subprocess.run(["mpiexec", "-n", "2", sys.executable, *sys.argv])
"""


def start_all(starts, cold):
    """Return the error of each start. As in a user's shell, the repository is not on PYTHONPATH."""
    env = {key: value for key, value in cold.items() if key != "PYTHONPATH"}
    line = [sys.executable, ROOT / "tests" / "support" / "start_scripts.py"]
    return json.loads(subprocess.check_output(line, input=json.dumps(starts), env=env, text=True))


@pytest.fixture(scope="module")
def errors(cold, tmp_path_factory):
    """By command, and that of a script whose ranks cannot import its package."""
    folder = tmp_path_factory.mktemp("faulty")
    (folder / "package").mkdir()
    (folder / "package" / "helper.py").touch()
    (folder / "package" / "script.py").write_text(LAUNCHES_ITS_FILE)
    starts = {"faulty": (str(folder), ["-m", "package.script"], False)}
    for command in SCRIPTS:
        arguments = command.words[command.words.index("python") + 1 :]
        starts[command] = (str(ROOT / command.folder), arguments, command.words[0] == "mpiexec")
    return dict(zip(starts, start_all(list(starts.values()), cold), strict=True))


def test_commands_are_found_in_code_blocks_tables_and_docstrings():
    assert {
        "python -m benchmarks.distributed.sync",
        "mpiexec -n 2 python -m benchmarks.distributed.sync",
        "python -m benchmarks.sweeps.tpe quality",
        "cd experiments/reproductions/hayou/sparse_start && python figure.py",
    } <= set(map(str, COMMANDS))


def test_the_files_that_commands_name_exist():
    for command in COMMANDS:
        files = [ROOT / command.folder / word for word in command.words if word.endswith((".py", ".yaml"))]
        assert all(file.is_file() for file in files), command


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_every_script_starts_as_documented(errors):
    failures = [f"{command}\n{errors[command]}" for command in SCRIPTS if errors[command]]
    assert not failures, "\n".join(failures)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_ranks_that_cannot_import_their_package_are_noticed(errors):
    assert "No module named 'package'" in errors["faulty"]

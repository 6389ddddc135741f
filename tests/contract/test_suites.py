"""The options that select tests: no test is lost between the suites, and a device that is missing is noticed."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import suite_plugin

from structlearn.hpc.machine.gpus import count_cuda_devices

ROOT = Path(__file__).parents[2]
WITHOUT_COMPILER = """
import functools, pathlib, sys, pytest
sys.path.append("tests/support/cuda")
from simulated_cuda import build
build.build_library = functools.partial(build.build_library, pathlib.Path(sys.argv[1]))  # an empty cache
sys.exit(pytest.main(["--device", "cuda", "tests/unit/structlearn/torch_utils/test_seeding.py", *sys.argv[2:]]))
"""
MARKED = """
import pytest

def test_new(): ...

@pytest.mark.extended(except_for=["a-1"])
@pytest.mark.scheduled(only=["b-*"])
@pytest.mark.device_ci(only=["*-2"])
@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize("letter", "ab")
def test_cases(letter, number): ...
"""
MAKEFILE = """
lint:
\t@echo "FAILED tests/test_a.py::test_b - wrong"; seq 50; false
types imports:
\ttouch $@
"""


def run_marked(source, options, folder, cold):
    (folder / "test_marked.py").write_text(source)
    env = cold | {"PYTHONPATH": str(Path(suite_plugin.__file__).parent), "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "suite_plugin", "-rA", *options]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--suite=main", ["test_new", "test_cases[a-1]"]),
        ("-m=not extended", ["test_new", "test_cases[a-1]"]),
        ("--suite=extended", ["test_cases[a-2]"]),
        ("--suite=scheduled", ["test_cases[b-1]", "test_cases[b-2]"]),
        ("--suite=device-ci", ["test_cases[a-2]"]),
        ("--suite=device-scheduled", ["test_cases[b-2]"]),
    ],
)
def test_markers_choose_the_suite_and_main_has_the_rest(option, expected, tmp_path, cold):
    done = run_marked(MARKED, [option], tmp_path, cold)
    assert re.findall(r"PASSED test_marked.py::(.*)", done.stdout) == expected, done.stdout + done.stderr


def test_the_gate_continues_after_a_failure_and_names_the_test_at_its_end(tmp_path, cold):
    (tmp_path / "Makefile").write_text(MAKEFILE)
    command = [sys.executable, ROOT / "tests" / "gate.py", "lint types", "imports"]
    done = subprocess.run(command, cwd=tmp_path, env=cold, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert {path.name for path in tmp_path.iterdir()} == {"Makefile", "types", "imports"}
    assert "--- lint failed\nFAILED tests/test_a.py::test_b - wrong\n" in done.stdout


def test_a_marker_that_names_no_case_fails_only_its_function(tmp_path, cold):
    done = run_marked(MARKED.replace("a-1", "renamed"), [], tmp_path, cold)
    assert "a marker of test_cases names ['renamed'], but no case has such an id" in done.stdout
    assert re.findall(r"PASSED test_marked.py::(.*)", done.stdout) == ["test_new"]


@pytest.mark.scheduled
@pytest.mark.skipif(count_cuda_devices() > 0, reason="a GPU needs no simulation")
@pytest.mark.parametrize(("options", "code", "word"), [([], 0, "SKIPPED"), (["--require-device"], 4, "ERROR")])
def test_without_a_compiler_device_tests_skip_with_the_reason_except_in_ci(options, code, word, cold, tmp_path):
    command = [sys.executable, "-c", WITHOUT_COMPILER, tmp_path, *options]
    env = cold | {"CXX": "no-such-compiler", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    assert done.returncode == code, output
    assert any(line.startswith(word) and "none can be simulated: it needs" in line for line in output.splitlines())

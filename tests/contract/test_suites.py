"""The options that select tests: no test is lost between the suites, and a device that is missing is noticed."""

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


def test_the_longest_line_decides_and_main_has_the_rest(tmp_path, monkeypatch):
    (tmp_path / "suites").mkdir()
    (tmp_path / "suites" / "extended.txt").write_text("# why\n!a/test_x.py::test_one[1\n\na/\n")
    monkeypatch.setattr(suite_plugin, "TESTS", tmp_path)
    monkeypatch.setattr(suite_plugin, "read_list", suite_plugin.read_list.__wrapped__)
    tests = ["a/test_x.py::test_one[1]", "a/test_x.py::test_one[2]", "b/test_new.py::test_new"]
    assert [suite_plugin.is_in_suite("extended", test) for test in tests] == [False, True, False]
    assert [suite_plugin.is_in_suite("main", test) for test in tests] == [True, False, True]

    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "test_x.py").touch()
    suite_plugin._refuse_stale_lines("main", tests)
    with pytest.raises(pytest.UsageError, match=r"no test starts with a/test_x.py::test_one\[1"):
        suite_plugin._refuse_stale_lines("main", tests[1:])


@pytest.mark.skipif(count_cuda_devices() > 0, reason="a GPU needs no simulation")
@pytest.mark.parametrize(("options", "code", "word"), [([], 0, "SKIPPED"), (["--require-device"], 4, "ERROR")])
def test_without_a_compiler_device_tests_skip_with_the_reason_except_in_ci(options, code, word, cold, tmp_path):
    command = [sys.executable, "-c", WITHOUT_COMPILER, tmp_path, *options]
    env = cold | {"CXX": "no-such-compiler", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    assert done.returncode == code, output
    assert any(line.startswith(word) and "none can be simulated: it needs" in line for line in output.splitlines())

"""The options that select tests: no test is lost between the suites, and a device that is missing is noticed."""

import os
import re
import subprocess
import sys
from collections import Counter, defaultdict
from fnmatch import fnmatchcase
from pathlib import Path

import numpy as np
import pytest
import suite_plugin
import yaml

from structlearn.hpc.machine.gpus import count_cuda_devices
from tests.choose import REQUIRED, WHOLE_FILES, choose, costly_text, number_lines, read_costs, repeat_near_lines
from tests.support.warm.cost_log import read_cases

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

@pytest.mark.parametrize("number", [1, 2])
def test_listed(number): ...

@pytest.mark.device_ci(only=["*-2"], except_for=["b-2"])
@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize("letter", "ab")
def test_cases(letter, number): ...

@pytest.mark.needs("sh")
def test_with_a_program(): ...

@pytest.mark.needs("no-such-program")
def test_without_its_program(): ...
"""
COSTLY = """# a comment

tests/test_marked.py
  test_listed
  test_cases[a-2]
  test_cases[b-1]

tests/test_other.py
  test_new
"""
MAKEFILE = """
lint:
\t@echo "FAILED tests/test_a.py::test_b - wrong"; seq 50; false
types imports:
\ttouch $@
"""
LOGGING_MAKEFILE = f"""
main:
\t{sys.executable} -m pytest --disable-plugin-autoload -p cost_plugin test_costs.py
"""
COSTS = """
import os, types
import pytest
from tests.support.warm.cost_log import log_forked_process

def fork(seconds):
    log_forked_process(os.environ, types.SimpleNamespace(ru_utime=seconds, ru_stime=0))

@pytest.fixture(scope="module")
def shared():
    fork(2000)

def test_forks(shared):
    fork(1000)

def test_fails(shared):
    assert False

def test_skips():
    pytest.skip()
"""


@pytest.fixture
def plugins(cold):
    """The environment of a pytest that has our plugins, but nothing of this session."""
    env = {key: value for key, value in cold.items() if not key.startswith(("PYTEST", "MAKE"))}
    return env | {"PYTHONPATH": f"{Path(suite_plugin.__file__).parent}{os.pathsep}{ROOT}"}


@pytest.fixture
def run_marked(tmp_path, plugins):
    """Run pytest in a small project. Return the tests that passed, and the output."""
    (tmp_path / "tests" / "slurm").mkdir(parents=True)
    (tmp_path / "tests" / "slurm" / "test_root.py").write_text("def test_on_slurm(): ...")
    (tmp_path / suite_plugin.COSTLY_FILE).write_text(COSTLY)

    def run(source, *options):
        (tmp_path / "tests" / "test_marked.py").write_text(source)
        command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "suite_plugin", "-rA", *options]
        done = subprocess.run(command, cwd=tmp_path, env=plugins, capture_output=True, text=True, check=False)
        return re.findall(r"PASSED \S+::test_(.*)", done.stdout), done.stdout + done.stderr

    return run


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--suite=main", ["new", "cases[a-1]", "cases[b-2]", "with_a_program"]),
        ("--suite=extended", ["on_slurm", "listed[1]", "listed[2]", "cases[a-2]", "cases[b-1]", "with_a_program"]),
        ("--suite=device-ci", ["cases[a-2]"]),
        ("-m=device_ci", ["cases[a-2]"]),
    ],
)
def test_main_has_all_that_is_not_listed_and_extended_has_the_rest(option, expected, run_marked):
    passed, output = run_marked(MARKED, option)
    assert passed == expected, output


def test_a_share_keeps_its_functions_after_an_edit_and_takes_those_that_are_added(run_marked, tmp_path):
    source = "".join(f"def test_{number}(): ...\n" for number in range(200))
    first, _ = run_marked(source, "--share=1", "tests/test_marked.py")
    assert first == [str(number) for number in range(200) if suite_plugin.share_of(f"x.py::test_{number}") == 1]
    other = next(str(number) for number in range(200) if str(number) not in first)
    (tmp_path / "tests/test_added.py").write_text("".join(f"def test_{letter}(): ...\n" for letter in "abcdef"))
    (tmp_path / "also.txt").write_text(f"tests/test_added.py\ntests/test_marked.py::test_{other}\n")
    edited, _ = run_marked(source.replace("...", "pass"), "--share=1", "--also=also.txt", "--ignore=tests/slurm")
    assert sorted(edited) == sorted([*first, other, *"abcdef"])


@pytest.mark.needs("cc")
def test_the_gate_runs_the_tests_that_need_a_compiler_in_any_share(run_marked, tmp_path):
    tests = [f'@pytest.mark.needs("cc")\ndef test_{number}(): ...\n' for number in range(10)]
    source, options = "import pytest\n" + "".join(tests), ["--suite=extended", "--share=1", "tests/test_marked.py"]
    (tmp_path / "also.txt").write_text("")
    assert len(run_marked(source, *options)[0]) < 10
    assert len(run_marked(source, *options, "--also=also.txt")[0]) == 10


def test_the_shares_are_about_equal_and_split_pages_but_not_functions():
    sizes = Counter(suite_plugin.share_of(f"x.py::test_{number}") for number in range(1000))
    assert sorted(sizes) == list(suite_plugin.SHARES)
    assert min(sizes.values()) > 150
    assert len({suite_plugin.share_of(f"x.py::test_a[{number}::b]") for number in range(50)}) == 1
    pages = {suite_plugin.share_of(f"{suite_plugin.PAGE_TEST}[{number}]") for number in range(50)}
    assert pages == set(suite_plugin.SHARES)


def test_the_workflow_runs_the_main_suite_and_every_share():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8"))
    targets = workflow["jobs"]["tests"]["strategy"]["matrix"]["target"]
    assert targets == ["test", *(f"test-share SHARE={share}" for share in suite_plugin.SHARES)]


def test_the_check_for_a_merge_needs_every_job_of_a_pull_request():
    jobs = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8"))["jobs"]
    assert jobs["passed"]["needs"] == [name for name, job in jobs.items() if "if" not in job]


def test_a_marker_that_names_no_case_fails_only_its_function(run_marked):
    passed, output = run_marked(MARKED.replace("b-2", "renamed"), "--suite=main")
    assert "a marker of test_cases names ['renamed'], but no case has such an id" in output
    assert passed == ["new", "with_a_program"]


def test_the_costly_list_names_only_functions_that_exist():
    """A renamed test would return to `make test` unnoticed."""
    listed = defaultdict(set)
    for entry in suite_plugin.read_costly(ROOT):
        file, *_, function = suite_plugin.function_of(entry).split("::")
        listed[file].add(function)
    for file, functions in listed.items():
        missing = functions - set(re.findall(r"def (test\w*)", (ROOT / file).read_text(encoding="utf-8")))
        assert not missing, f"rename or remove {missing} of {file} in {suite_plugin.COSTLY_FILE}"


@pytest.mark.parametrize("file", WHOLE_FILES)
def test_the_gate_always_runs_the_checks_that_any_edit_can_fail(file):
    assert (ROOT / file).exists()
    listed = [entry for entry in suite_plugin.read_costly(ROOT) if suite_plugin.file_of(entry) == file]
    assert not listed, f"remove them from {suite_plugin.COSTLY_FILE}"
    assert any(fnmatchcase(f"{file}::test_new[case]", pattern) for pattern in REQUIRED)


def run_gate(makefile, sequences, folder, env):
    (folder / "Makefile").write_text(makefile)
    command = [sys.executable, ROOT / "tests" / "gate.py", *sequences]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)


def test_the_gate_continues_after_a_failure_and_names_the_test_at_its_end(tmp_path, plugins):
    done = run_gate(MAKEFILE, ["lint types", "imports"], tmp_path, plugins)
    assert done.returncode == 1
    assert {path.name for path in tmp_path.iterdir()} == {"Makefile", "types", "imports"}
    assert "--- lint failed\nFAILED tests/test_a.py::test_b - wrong\n" in done.stdout


def test_the_gate_ends_with_totals_that_include_forked_processes(tmp_path, plugins):
    (tmp_path / "test_costs.py").write_text(COSTS)
    (tmp_path / "structlearn.py").touch()  # so the gate's first import, which would load torch, ends at once
    done = run_gate(LOGGING_MAKEFILE, ["main"], tmp_path, plugins)
    totals = done.stdout.splitlines()[-1]
    assert re.fullmatch(r"FAILED \(main\): 1 passed, 1 failed, 1 skipped, .* 3,\d\d\d CPU-seconds", totals), done.stdout
    forks, fails, _ = read_cases(tmp_path / "build/costs/main")
    assert (forks["seconds"] // 1000, fails["seconds"] // 1000) == (1, 0)
    assert forks["fixture_seconds"]["shared"] // 1000 == 2
    with_fixture = read_costs([tmp_path / "build/costs/main"])
    assert [seconds // 1000 for seconds in with_fixture.values()] == [2, 1, 0]


def test_the_budget_goes_to_the_cases_that_add_most_lines_for_a_second(tmp_path, monkeypatch):
    for name, seconds in {"CHEAP_S": 0.025, "CHEAP_WITHOUT_LINES_S": 0.9, "FIRST_OF_FILE_S": 2.5}.items():
        monkeypatch.setattr(f"tests.choose.{name}", seconds)
    cases = {
        "a.py::test_cheap": (0.01, [0, 1]),
        "a.py::test_cheapest_repetition": (0.5, [0, 1]),
        "a.py::test_grid[1]": (1.0, [2, 3, 4]),
        "a.py::test_grid[2]": (1.0, [2, 3, 4]),
        "a.py::test_new_lines": (2.0, [5, 6, 7, 8]),
        "a.py::test_required": (5.0, []),
        "a.py::test_of_the_repository": (0.5, []),
        "a.py::test_slow_without_lines": (1.0, []),
        "b.py::test_dearer_of_its_file": (1.5, [0]),
        "b.py::test_cheaper_of_its_file": (1.0, [0]),
        "c.py::test_too_costly_for_its_file": (9.0, [0]),
    }
    costs = {case: seconds for case, (seconds, _) in cases.items()}
    lines = {case: np.array(numbers) for case, (_, numbers) in cases.items() if numbers}
    chosen = choose(costs, lines, budget_s=9.7, required=["*required"])
    assert sum(costs[case] for case in chosen) == pytest.approx(9.51)
    (tmp_path / "tests").mkdir()
    (tmp_path / suite_plugin.COSTLY_FILE).write_text(costly_text(costs, chosen))
    left_out = {entry.partition("::test_")[2] for entry in suite_plugin.read_costly(tmp_path)}
    assert left_out == {
        "cheapest_repetition",
        "grid[2]",
        "slow_without_lines",
        "dearer_of_its_file",
        "too_costly_for_its_file",
    }


def test_a_cheap_function_keeps_its_cheapest_case_although_it_adds_no_line(monkeypatch):
    monkeypatch.setattr("tests.choose.FIRST_OF_FUNCTION_S", 0.3)
    costs = {"a.py::test_first": 0.1, "a.py::test_grid[1]": 0.25, "a.py::test_grid[2]": 0.2, "a.py::test_dear": 0.4}
    lines = {case: np.array([0]) for case in costs}
    assert choose(costs, lines, budget_s=0, required=[]) == {"a.py::test_first", "a.py::test_grid[2]"}


def test_a_line_is_left_to_a_test_that_imports_its_module_although_others_run_it(monkeypatch):
    near, far = "tests/unit/analysis/test_pruned_study.py", "tests/unit/analysis/test_digits.py"
    monkeypatch.setattr("tests.choose.find_tests", lambda _: [Path(near), Path(far)])
    costs = {
        f"{far}::test_cheap": 0.01,
        f"{far}::test_other": 0.4,
        f"{near}::test_cheap": 0.01,
        f"{near}::test_it": 0.5,
    }
    ran = {str(ROOT / "analysis/compare/counted_evaluations.py"): 0b110}
    found = dict.fromkeys(costs.keys() - {f"{near}::test_cheap"}, ran)
    chosen = choose(costs, number_lines(repeat_near_lines(found)), budget_s=0.6, required=[])
    assert costs.keys() - chosen == {f"{far}::test_other"}


def test_the_workflow_needs_nothing_that_a_pull_request_from_a_fork_lacks():
    workflow = (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8")
    assert "secrets." not in workflow
    assert not re.findall(r"vars\.\w+\b(?! \|\| '[^']+')", workflow), "give each variable a literal fallback"


@pytest.mark.skipif(count_cuda_devices() > 0, reason="a GPU needs no simulation")
@pytest.mark.parametrize(("options", "code", "word"), [([], 0, "SKIPPED"), (["--require-device"], 4, "ERROR")])
def test_without_a_compiler_device_tests_skip_with_the_reason_except_in_ci(options, code, word, cold, tmp_path):
    command = [sys.executable, "-c", WITHOUT_COMPILER, tmp_path, *options]
    env = cold | {"CXX": "no-such-compiler", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    assert done.returncode == code, output
    assert any(line.startswith(word) and "none can be simulated: it needs" in line for line in output.splitlines())

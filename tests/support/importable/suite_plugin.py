"""``pytest --suite NAME``, ``--share N`` and ``--also FILE``: which tests run.

- ``main``: those of ``make test``.
- ``extended``: all others, and those with the marker ``needs``.
- ``device-ci``: those with the marker ``device_ci`` or ``gpu``. ``make device`` runs them.
- ``device``: these, and those with the marker ``device``, which ``tests/support/cuda/device_plugin.py`` gives to whole
  folders. ``make test-gpu`` runs them.

``--share`` reduces a suite to one share, and ``--also`` adds to that the test files and pages that a file lists, and
the tests that need ``cc``. ``@pytest.mark.needs("cc")`` skips a test where that program is missing. Further markers are
``slow`` (over five seconds), ``parallel``, ``slurm``, and ``gpu`` and ``cpu`` for tests of one device only.

On a function, ``device`` and ``device_ci`` may name cases by their ids, with ``only`` or ``except_for``. A name that
matches no case fails the test, and ``*`` stands for any text::

    @pytest.mark.device_ci(only=["bert-*"])

``pytest.param(marks=...)`` cannot do that for a case of several ``parametrize`` marks.
"""

import hashlib
import shutil
from collections import defaultdict
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import pytest

COSTLY_FILE = "tests/costly.txt"
ROOT_ONLY_FOLDERS = ("tests/slurm/", "tests/hosts/")
PAGE_TEST = "tests/docs/test_pages.py::test_the_page_runs"
SHARES = range(1, 6)
"""The values of ``--share``. Each test is in exactly one."""
MARKERS = ("device", "device_ci")
NAMED_CASES = pytest.StashKey[list[str]]()
UNKNOWN_CASES = pytest.StashKey[list[str]]()


def file_of(case):
    return case.partition("::")[0]


def function_of(case):
    """Return a case's id without its parameters."""
    return case.partition("[")[0]


@cache
def read_costly(root):
    """Return the ids of the listed functions and cases. In the list, they are indented under their file."""
    listed, file = set(), ""
    for line in (root / COSTLY_FILE).read_text(encoding="utf-8").splitlines():
        if line.startswith(" "):
            listed.add(f"{file}::{line.strip()}")
        elif line and not line.startswith("#"):
            file = line.strip()
    return listed


def is_in_main(case, root):
    listed = read_costly(root)
    return case not in listed and function_of(case) not in listed and not case.startswith(ROOT_ONLY_FOLDERS)


def _is_in_main(item):
    return is_in_main(item.nodeid, item.config.rootpath)


def _has_marker(item, *names):
    return any(marker.name in names for marker in item.iter_markers())


def _needs_compiler(item):
    """The gate's `make test` has no compiler, so these run after it, whatever their share and the change."""
    return any("cc" in marker.args for marker in item.iter_markers("needs"))


def group_of(case):
    """Return the id of the cases that run together: a function's, which share fixtures and cached runs, or a page."""
    return case if function_of(case) == PAGE_TEST else function_of(case)


def share_of(case):
    """Return a case's share. It follows from the name of its function or page, so no edit or move changes it."""
    name = group_of(case).rpartition("::")[2]
    return SHARES[int(hashlib.sha256(name.encode()).hexdigest(), 16) % len(SHARES)]


SUITES = {
    "all": lambda _: True,
    "main": _is_in_main,
    "extended": lambda item: not _is_in_main(item) or _has_marker(item, "needs"),  # CI's `make test` skips those
    "device": lambda item: _has_marker(item, "device", "device_ci", "gpu"),
    "device-ci": lambda item: _has_marker(item, "device_ci", "gpu"),
}


def pytest_addoption(parser):
    parser.addoption("--suite", choices=tuple(SUITES), help="default: all, or device with --device cuda")
    parser.addoption("--share", type=int, choices=SHARES, help="keep only the functions and pages of this share")
    parser.addoption(
        "--also", type=Path, metavar="FILE", help="with --share, also keep what FILE lists, and the tests that need cc"
    )


def pytest_itemcollected(item):
    """Take a marker off the cases that it leaves out, so that ``-m`` agrees with ``--suite``. Apply ``needs``."""
    for marker in [marker for marker in item.own_markers if marker.name in MARKERS and marker.kwargs]:
        named = item.stash.setdefault(NAMED_CASES, [])
        named += [pattern for patterns in marker.kwargs.values() for pattern in patterns]
        if not _is_among(item, **marker.kwargs):
            item.own_markers.remove(marker)
    for marker in list(item.iter_markers("needs")):
        for program in marker.args:
            item.add_marker(pytest.mark.skipif(not _is_on_path(program), reason=f"{program} is not on the path"))


@cache
def _is_on_path(program):
    return shutil.which(program) is not None


def _is_among(item, only=("*",), except_for=()):
    return any(_matches(item, case) for case in only) and not any(_matches(item, case) for case in except_for)


def _matches(item, pattern):
    return fnmatchcase(item.name.partition("[")[2].removesuffix("]"), pattern)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if not any("::" in argument for argument in config.args) and not config.getoption("lf", False):
        _find_unknown_cases(items)
    suite = config.getoption("--suite") or ("device" if config.getoption("--device", "cpu") == "cuda" else "all")
    share, also_file = config.getoption("--share"), config.getoption("--also")
    if also_file and share is None:
        raise pytest.UsageError("--also adds to a share; give --share, too")
    also = set(also_file.read_text(encoding="utf-8").splitlines()) if also_file else set()
    selected, others = [], []
    for item in items:
        is_added = item.nodeid in also or file_of(item.nodeid) in also or (also_file and _needs_compiler(item))
        is_in_share = share is None or share_of(item.nodeid) == share or is_added
        is_selected = SUITES[suite](item) and is_in_share
        (selected if is_selected else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected


def _find_unknown_cases(items):
    functions = defaultdict(list)
    for item in items:
        if NAMED_CASES in item.stash:
            functions[item.parent, item.originalname].append(item)
    for cases in functions.values():
        unknown = [name for name in cases[0].stash[NAMED_CASES] if not any(_matches(case, name) for case in cases)]
        for case in cases:
            case.stash[UNKNOWN_CASES] = unknown


def pytest_runtest_setup(item):
    """A renamed case would otherwise leave its suite unnoticed."""
    if unknown := item.stash.get(UNKNOWN_CASES, []):
        pytest.fail(f"a marker of {item.originalname} names {unknown}, but no case has such an id", pytrace=False)

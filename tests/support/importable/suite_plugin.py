"""``pytest --suite NAME``: select tests by the lists in tests/suites.

Each line of a list is the start of a node id, without ``tests/``: a folder, a file, a function or some of its cases.
A line that starts with ``!`` is an exception, and the longest line that fits a test decides. ``main`` is whatever is
not ``extended``, so a new test is in ``make test``, and no test is in neither.
"""

from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
LISTS = ("extended", "device", "device-ci")


@cache
def read_list(name):
    """Return for each prefix whether it includes its tests, the longest first."""
    lines = (TESTS / "suites" / f"{name}.txt").read_text(encoding="utf-8").splitlines()
    rules = {line.removeprefix("!"): not line.startswith("!") for line in lines if line and not line.startswith("#")}
    return {prefix: rules[prefix] for prefix in sorted(rules, key=len, reverse=True)}


def is_in_suite(suite, test, *, default=False):
    if suite == "main":
        return not is_in_suite("extended", test)
    return next((included for prefix, included in read_list(suite).items() if test.startswith(prefix)), default)


def pytest_addoption(parser):
    parser.addoption("--suite", choices=("all", "main", *LISTS), help="default: all, or device with --device cuda")


def _suite(config):
    return config.getoption("--suite") or ("device" if config.getoption("--device") == "cuda" else "all")


def _prefixes(suite):
    return read_list("extended" if suite == "main" else suite)


def pytest_ignore_collect(collection_path, config):
    """Do not even import a file that has no test of the suite."""
    suite = _suite(config)
    if suite == "all" or not collection_path.match("test_*.py") or not collection_path.is_relative_to(TESTS):
        return None
    file = collection_path.relative_to(TESTS).as_posix()
    if is_in_suite(suite, file) or any(prefix.startswith(f"{file}::") for prefix in _prefixes(suite)):
        return None
    if suite.startswith("device") and "mark.gpu" in collection_path.read_text(encoding="utf-8"):
        return None
    return True


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    suite = _suite(config)
    if suite == "all":
        return
    names = [item.nodeid.removeprefix("tests/") for item in items]
    if not any("::" in argument for argument in config.args) and not config.getoption("lf", False):
        _refuse_stale_lines(suite, names)
    selected, others = [], []
    for item, name in zip(items, names, strict=True):
        needs_device = suite.startswith("device") and item.get_closest_marker("gpu") is not None
        (selected if is_in_suite(suite, name, default=needs_device) else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected


def _refuse_stale_lines(suite, names):
    """A renamed test would otherwise leave its suite unnoticed."""
    collected = {name.partition("::")[0] for name in names}
    for prefix in _prefixes(suite):
        path = prefix.partition("::")[0]
        if not (TESTS / path).exists() or (path in collected and not any(name.startswith(prefix) for name in names)):
            raise pytest.UsageError(f"tests/suites: no test starts with {prefix}; correct or delete that line")

"""``pytest --suite NAME``: select tests by their markers, which pyproject.toml lists.

Each test is in exactly one of the suites ``main``, ``extended`` and ``scheduled``. Without a marker it is in ``main``.

On a function, a suite's marker may name cases by their ids, in which ``*`` stands for any text::

    @pytest.mark.extended(except_for=["mlp-sgd"])
    @pytest.mark.device_ci(only=["bert-*"])

``pytest.param(marks=...)`` cannot do that for a case of several ``parametrize`` marks.
"""

from collections import defaultdict
from fnmatch import fnmatchcase

import pytest

SUITES = {
    "all": lambda _: True,
    "main": lambda markers: not markers & {"extended", "scheduled"},
    "extended": lambda markers: "extended" in markers and "scheduled" not in markers,
    "scheduled": lambda markers: "scheduled" in markers,
    "device": lambda markers: bool(markers & {"device", "device_ci", "gpu"}),
    "device-ci": lambda markers: bool(markers & {"device_ci", "gpu"}) and "scheduled" not in markers,
    "device-scheduled": lambda markers: bool(markers & {"device_ci", "gpu"}) and "scheduled" in markers,
}
MARKERS = ("extended", "scheduled", "device", "device_ci")
NAMED_CASES = pytest.StashKey[list[str]]()
UNKNOWN_CASES = pytest.StashKey[list[str]]()


def pytest_addoption(parser):
    parser.addoption("--suite", choices=tuple(SUITES), help="default: all, or device with --device cuda")


def pytest_itemcollected(item):
    """Take a marker off the cases that it leaves out, so that ``-m`` agrees with ``--suite``."""
    for marker in [marker for marker in item.own_markers if marker.name in MARKERS and marker.kwargs]:
        named = item.stash.setdefault(NAMED_CASES, [])
        named += [pattern for patterns in marker.kwargs.values() for pattern in patterns]
        if not _is_among(item, **marker.kwargs):
            item.own_markers.remove(marker)


def _is_among(item, only=("*",), except_for=()):
    return any(_matches(item, case) for case in only) and not any(_matches(item, case) for case in except_for)


def _matches(item, pattern):
    return fnmatchcase(item.name.partition("[")[2].removesuffix("]"), pattern)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if not any("::" in argument for argument in config.args) and not config.getoption("lf", False):
        _find_unknown_cases(items)
    suite = config.getoption("--suite") or ("device" if config.getoption("--device", "cpu") == "cuda" else "all")
    selected, others = [], []
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        (selected if SUITES[suite](markers) else others).append(item)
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

"""Every `>>>` example in a docstring runs by itself, in an empty folder, and prints what it shows."""

import ast
import doctest
import re
from pathlib import Path

import pytest
import torch

import structlearn

ROOT = Path(__file__).parents[2]
NUMBER = re.compile(r"(-?\d+(?:\.\d+)?(?:e[+-]?\d+)?)")


def examples():
    for package in ("structlearn", "hpc", "jobs", "analysis"):
        for path in sorted((ROOT / package).rglob("*.py")):
            if path.resolve() != path or ">>> " not in (source := path.read_text(encoding="utf-8")):
                continue
            for node in ast.walk(ast.parse(source)):
                is_documented = isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef)
                if is_documented and ">>> " in (text := ast.get_docstring(node) or ""):
                    yield f"{path.relative_to(ROOT)}:{getattr(node, 'name', 'module')}", text


EXAMPLES = dict(examples())


class CloseNumbers(doctest.OutputChecker):
    """Words must match exactly, and numbers to five digits. Rounding errors and line breaks may differ."""

    def check_output(self, want, got, optionflags):
        wanted, found = (NUMBER.split(" ".join(each.split())) for each in (want, got))
        numbers = [[float(each) for each in parts[1::2]] for parts in (wanted, found)]
        return wanted[::2] == found[::2] and numbers[1] == pytest.approx(numbers[0], rel=1e-5, abs=1e-11)


def test_the_checker_accepts_only_rounding():
    check = CloseNumbers().check_output
    assert check("mass 8.9e-16\n  from 1.46601", "mass 0.0e+00 from 1.466012\n", 0)
    assert not check("mass 1.46601", "mass 1.467", 0)
    assert not check("(True, 3)", "(False, 3)", 0)
    assert not check("", "3", 0)


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_prints_what_it_shows(name, tmp_path, monkeypatch, request):
    if "structlearn.train(" in EXAMPLES[name]:
        for key, value in request.getfixturevalue("environment").items():
            monkeypatch.setenv(key, value)
    monkeypatch.chdir(tmp_path)
    request.addfinalizer(structlearn.job.cache_clear)
    torch.manual_seed(0)
    test, report = doctest.DocTestParser().get_doctest(EXAMPLES[name], {}, name, name, 0), []
    result = doctest.DocTestRunner(CloseNumbers(), verbose=False).run(test, out=report.append)
    assert result.attempted
    assert not result.failed, "".join(report)


def test_each_package_of_the_reference_has_an_example(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "docs" / "_tools")
    from make_python import PACKAGES

    packages = [*PACKAGES, "methods"]
    assert {"analysis/__init__.py:module", *(f"structlearn/{name}/__init__.py:module" for name in packages)} <= {
        *EXAMPLES
    }

"""The comparison of architectures still runs, on the models that need only torch, and its table is up to date."""

import runpy
import sys
from importlib import import_module
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[3] / "experiments" / "methods" / "architectures"


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    monkeypatch.delitem(sys.modules, "zoo", raising=False)
    yield import_module("experiments.methods.architectures.run")
    del sys.modules["zoo"], sys.modules["experiments.methods.architectures.run"]


def test_a_halved_nanogpt_loses_what_its_shapes_say_and_trains(script):
    model, inputs = script.build("nanogpt")
    vocabulary = model.head.out_features

    def parameters(width):
        return 3 * (12 * width**2 + 13 * width) + (vocabulary + 32 + 2) * width

    assert vocabulary * 128 / parameters(128) == pytest.approx(0.31, abs=0.005)
    row = {key: value for part in script.with_structlearn(model, inputs) for key, value in part.items()}
    assert row["removed"] == round(100 * (1 - parameters(64) / parameters(128)), 1)
    assert (row["wrong_sets"], row["trains"], row["trains_without_blocks"]) == (0, True, True)


def test_the_table_is_that_of_the_stored_results(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["figure.py", "--out", str(tmp_path)])
    runpy.run_path(str(FOLDER / "figure.py"), run_name="__main__")  # noqa: TID251
    assert (tmp_path / "table.md").read_bytes() == (FOLDER / "results" / "table.md").read_bytes()

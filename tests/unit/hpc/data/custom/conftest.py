"""Set-up that the tests of custom data share."""

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import DataSet, load_dataset


@pytest.fixture
def user_module(monkeypatch: pytest.MonkeyPatch) -> Any:
    """An empty module that can be imported as `mine`."""
    module = ModuleType("mine")
    monkeypatch.setitem(sys.modules, "mine", module)
    return module


@pytest.fixture
def load_custom(user_module: Any) -> Callable[..., DataSet]:
    """Load the dataset of a user's function, given as that function or as its result."""

    def load(result: Any, **keys: Any) -> DataSet:
        user_module.load = result if callable(result) else lambda: result
        return load_dataset(CustomData(name="mine:load", **keys), 0)

    return load

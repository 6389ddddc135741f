"""A custom pruner may have its own option `stopping_rule`, although that is a key of its section."""

import sys
from pathlib import Path

import pytest

from structlearn.hpc.config.loading import config_from_stored, config_to_dict, resolve_config, resolve_for_resume
from structlearn.hpc.methods.custom_pruning import load_pruning_method
from structlearn.jobs.sweep.file.expansion import load_sweep

PRUNERS = """
import dataclasses
import structlearn

class Plain(structlearn.CustomPruner):
    def plan(self, epoch):
        return None

class Named(Plain):
    def __init__(self, stopping_rule="default"):
        self.stopping_rule = stopping_rule

class Inherited(Named):
    pass

class Keywords(Plain):
    def __init__(self, **options):
        self.stopping_rule = options.get("stopping_rule", "default")

@dataclasses.dataclass
class Fields(Plain):
    stopping_rule: object = "default"
"""


@pytest.fixture(autouse=True)
def _module(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("ruled.py").write_text(PRUNERS)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("ruled", None)


@pytest.mark.parametrize("name", ["Named", "Inherited", "Fields"])
@pytest.mark.parametrize("value", ["default", "plateau", None, {"patience": 3}, {"below": 0.1}])
def test_a_pruner_keeps_its_own_option_also_in_a_stored_run(name, value):
    options = {} if value == "default" else {"stopping_rule": value}
    given = {"pruning": {"name": f"ruled:{name}", **options}}
    config = resolve_config(given)
    method = load_pruning_method(config)
    assert (method.custom.stopping_rule, method.stopping_rule) == (value, None)
    frozen = config_to_dict(config)
    released = frozen | {"pruning": {"name": f"ruled:{name}", "options": options, "units": ["channels"]}}
    for stored in (frozen, released):
        assert config_from_stored(stored) == resolve_config(stored) == config
        assert resolve_for_resume(given, config_from_stored(stored)) == config


@pytest.mark.parametrize(
    "pruner",
    [{"name": "ruled:Plain"}, {"name": "ruled:Keywords"}, {"name": "ruled:Named", "options": {"stopping_rule": 1}}],
)
def test_the_run_gets_a_rule_that_the_pruner_does_not_take(pruner):
    config = resolve_config({"pruning": pruner | {"stopping_rule": {"patience": 3}}})
    assert load_pruning_method(config).stopping_rule.patience == 3


@pytest.mark.parametrize(
    ("section", "grid", "expected"),
    [
        ("", "pruning.stopping_rule: [early, late]", ["early", "late"]),
        ("stopping_rule: early", "pruning.stopping_rule: [early, late]", ["early", "late"]),
        ("", "pruning.stopping_rule.below: [1, 2]", [{"below": 1}, {"below": 2}]),
        ("stopping_rule: {patience: 9}", "pruning.stopping_rule.patience: [1, 2]", [{"patience": 1}, {"patience": 2}]),
    ],
)
def test_a_sweep_varies_a_pruners_own_option(section, grid, expected):
    Path("sweep.yaml").write_text(f"pruning: {{name: 'ruled:Named', {section}}}\nsweep: {{grid: {{{grid}}}}}\n")
    sections = [run.config.pruning for run in load_sweep(Path("sweep.yaml"), ["--run_dir", "runs"]).runs]
    assert [pruning.options["stopping_rule"] for pruning in sections] == expected
    assert not any(pruning.stopping_rule for pruning in sections)

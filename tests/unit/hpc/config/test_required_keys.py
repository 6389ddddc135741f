"""A new run or sweep must give the keys that have no default. One that has begun keeps the defaults that it had."""

import pytest

import structlearn
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.required_keys import missing_key_problems
from structlearn.hpc.config.yaml_io import dump_yaml
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.defaults import save_defaults_version
from structlearn.jobs.sweep.file.expansion import expand_sweep, load_sweep_source

SKEWED = {"partition": {"name": "dirichlet", "alpha": 0.1}}


def missing(values, version=None):
    return [problem.partition(":")[0] for problem in missing_key_problems(resolve_config(values, version), values)]


@pytest.mark.parametrize(
    ("values", "keys"),
    [
        ({"optimizer": {"lr": 0.001}}, ["optimizer.name"]),
        ({"optimizer": {"Weight-Decay": 0.1}}, ["optimizer.name"]),
        ({"optimizer": {"name": "sgd", "lr": 0.001}}, []),
        ({"optimizer": {"clip-norm": 1.0}, "pruning": {"name": "norm", "strength": None}}, []),
        ({"pruning": {"name": "norm"}}, ["pruning.target"]),
        ({"pruning": {"name": "bn_lasso"}}, ["pruning.target"]),
        ({"pruning": {"name": "bn_lasso", "target": {"flops": 0.5}}}, []),
        ({"pruning": {"name": "scalp"}}, []),
        ({"data": SKEWED, "exchange": {"name": "gosgd"}}, ["optimizer.name"]),
        ({"data": SKEWED, "exchange": {"name": "downpour", "tau": 2}}, ["optimizer.name"]),
        ({"data": SKEWED, "exchange": {"name": "mine:Exchange"}}, ["optimizer.name"]),
        ({"data": SKEWED, "exchange": {"name": "gosgd"}, "optimizer": {"name": "auto"}}, []),
        ({"data": {"partition": {"name": "random"}}, "exchange": {"name": "gosgd"}}, []),
        ({"data": SKEWED, "exchange": {"name": "gossip"}}, []),
        ({"data": SKEWED, "exchange": {"name": "gossip", "correction": False}}, []),
        ({"data": SKEWED, "exchange": {"name": "auto"}}, []),
        ({"data": SKEWED}, []),
    ],
)
def test_only_a_new_run_needs_the_keys(values, keys):
    assert missing(values) == keys
    assert missing(values, 15) == []


def test_a_rate_without_a_name_starts_nothing(tmp_path):
    with pytest.raises(ConfigError, match=r"optimizer\.name"):
        structlearn.train(run_dir=str(tmp_path / "run"), lr=0.001)
    assert not (tmp_path / "run").exists()


def expand(tmp_path, **values):
    path = tmp_path / "sweep.yaml"
    path.write_text(dump_yaml({"run_dir": str(tmp_path / "runs"), **values}))
    return expand_sweep(load_sweep_source(path, ()))


def test_a_sweep_over_rates_needs_a_name_unless_it_has_begun(tmp_path):
    sweep = {"grid": {"optimizer.lr": [0.1, 0.2]}}
    with pytest.raises(ConfigError, match=r"optimizer\.name"):
        expand(tmp_path, sweep=sweep)
    expanded = expand(tmp_path, sweep=sweep, optimizer={"name": "sgd"})
    (tmp_path / "runs" / "sweep").mkdir(parents=True)
    save_defaults_version(tmp_path / "runs", 15)
    assert expand(tmp_path, sweep=sweep).run_ids == expanded.run_ids


def test_a_tuned_strength_counts_as_given(tmp_path):
    variants = {"Lasso": {"pruning": {"name": "norm"}, "tune": ["pruning.strength"]}}
    assert expand(tmp_path, sweep={"variants": variants}).runs

"""Gossip and local SGD have the same defaults in Python and in a file, and these leave released settings alone."""

import pytest

from structlearn import methods as m
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.config.loading import config_to_dict, resolve_config, validate_config


@pytest.mark.parametrize(
    ("name", "given", "completed"),
    [
        ("gossip", {}, {"rho": 1, "compress": "sign"}),
        ("gossip", {"peers": "ring"}, {"rho": 1, "compress": "sign"}),
        ("gossip", {"compress": "none"}, {"rho": 1}),
        ("gossip", {"slices": 2}, {"rho": 1, "compress": "none"}),
        ("gossip", {"rho": 1}, {"compress": "none"}),
        ("local_sgd", {}, {"tau": 1, "compress": "sign"}),
        ("local_sgd", {"compress": "int8"}, {"tau": 1}),
        ("local_sgd", {"momentum": "mix"}, {"tau": 1, "compress": "none"}),
        ("local_sgd", {"tau": 1}, {"compress": "none"}),
        ("local_sgd", {"rate": 0.4}, {"tau": None, "compress": "none"}),
    ],
)
def test_without_a_frequency_signs_are_sent_after_every_step(name, given, completed):
    config = resolve_config({"exchange": {"name": name, **given}})
    assert config.exchange == getattr(m, name)(**given) == getattr(m, name)(**given, **completed)
    assert validate_config(config_to_dict(config)) == config


@pytest.mark.parametrize(
    ("name", "given", "key"), [("gossip", "rho", "rho"), ("persyn", "tau", "tau"), ("local_sgd", "sync_every", "tau")]
)
def test_a_released_run_at_the_default_frequency_keeps_its_identity(name, given, key):
    identity = run_identity(resolve_config({"exchange": {"name": name, given: 1}}, 6))
    assert identity[f"exchange.{key}"] == 1
    assert "exchange.compress" not in identity

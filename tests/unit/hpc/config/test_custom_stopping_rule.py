"""A custom pruner may have its own option `stopping_rule`."""

import pytest

from structlearn.hpc.config.loading import config_to_dict, validate_config


@pytest.mark.parametrize("value", ["plateau", 3, [1, 2]])
def test_a_value_that_is_no_section_reaches_the_pruner(value):
    config = validate_config({"pruning": {"name": "mine:Pruner", "stopping_rule": value, "share": 0.5}})
    assert (config.pruning.stopping_rule, config.pruning.options) == (None, {"stopping_rule": value, "share": 0.5})
    assert validate_config(config_to_dict(config)) == config

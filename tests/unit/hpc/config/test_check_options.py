"""Options that another one overrides are refused in a new run; a stored run resumes with a warning."""

import pytest

from structlearn.hpc.config.cautions import cautions
from structlearn.hpc.config.check import check
from structlearn.hpc.config.folder import freeze, frozen
from structlearn.hpc.config.read import from_folder, understood
from structlearn.hpc.errors import ConfigError

PAIRS = {
    "penalties": [{"name": "l2", "strength": 1e-4, "share": 1.0}],
    "regularizers": [{"name": "dropconnect", "layers": ["head"], "first_layer": True}],
}
KEYS = ["regularizers.0.first_layer", "penalties.0.share"]


def keys(messages):
    return [each.partition(":")[0] for each in messages]


def test_a_new_run_is_refused_and_a_stored_one_is_warned(tmp_path):
    config = understood({**PAIRS, "run_dir": str(tmp_path)})
    with pytest.raises(ConfigError) as caught:
        check(config, 1, 1)
    assert keys(caught.value.problems) == KEYS
    freeze(config)
    check(config, 1, 1)
    assert keys(cautions(frozen(tmp_path), 1, 10_000)) == KEYS


def test_the_defaults_of_an_earlier_version_make_no_such_pair(tmp_path):
    lists = {
        "penalties": [{"name": "l2", "strength": 1e-4}],
        "regularizers": [{"name": "dropconnect", "layers": ["head"]}],
    }
    config = from_folder({**lists, "run_dir": str(tmp_path)})
    check(config, 1, 1)
    assert not list(cautions(config, 1, 10_000))


def test_an_option_without_effect_is_a_warning():
    config = understood({"optimizer": {"name": "alrao", "heads": 1, "per": "example"}})
    assert keys(cautions(config, 1, 10_000)) == ["optimizer.per"]

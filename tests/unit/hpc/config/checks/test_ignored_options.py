"""Options without effect cause a warning, and leave the identity of a run as it is."""

from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.checks.weak_choices import weak_choice_warnings
from structlearn.hpc.config.frozen_config import freeze_config, load_frozen_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import config_from_stored, resolve_config

PAIRS = {
    "penalties": [{"name": "l2", "strength": 1e-4, "share": 1.0}],
    "regularizers": [{"name": "dropconnect", "layers": ["head"], "first_layer": True}],
}
KEYS = ["regularizers.0.first_layer", "penalties.0.share"]


def keys(messages):
    return [each.partition(":")[0] for each in messages]


def test_a_new_run_and_a_stored_one_are_warned(tmp_path):
    config = resolve_config({**PAIRS, "run_dir": str(tmp_path)})
    check_config(config, 1, 1)
    assert keys(weak_choice_warnings(config, 1, 10_000)) == KEYS
    freeze_config(config)
    check_config(config, 1, 1)
    assert keys(weak_choice_warnings(load_frozen_config(tmp_path), 1, 10_000)) == KEYS


def test_such_a_run_has_the_identity_that_release_02c42bf_gave_it():
    assert compute_run_id(resolve_config(PAIRS, 3)) == "46d43b4c186e"


def test_the_defaults_of_an_earlier_version_make_no_such_pair(tmp_path):
    lists = {
        "penalties": [{"name": "l2", "strength": 1e-4}],
        "regularizers": [{"name": "dropconnect", "layers": ["head"]}],
    }
    config = config_from_stored({**lists, "run_dir": str(tmp_path)})
    check_config(config, 1, 1)
    assert not list(weak_choice_warnings(config, 1, 10_000))


def test_an_option_without_effect_is_a_warning():
    config = resolve_config({"optimizer": {"name": "alrao", "heads": 1, "per": "example"}})
    assert keys(weak_choice_warnings(config, 1, 10_000)) == ["optimizer.per"]

"""A run's config.yaml of an earlier release opens, and starts the same run."""

import pytest

from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import config_from_stored, config_to_dict, resolve_config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.migrations.run_config import keys_with_old_defaults, upgrade_config

TABLE = {"data": {"name": "tabular", "root": "a.csv"}, "defaults_version": 6}


def test_a_file_without_a_set_has_the_last_one_that_had_no_number():
    assert upgrade_config({}) == {"defaults_version": 4}


@pytest.mark.parametrize("load", [config_from_stored, resolve_config])
@pytest.mark.parametrize("data", [TABLE["data"], {"name": "mine:load"}], ids=["table", "custom"])
def test_a_stored_file_with_the_key_of_the_old_readers_is_the_same_run(load, data):
    config = resolve_config(TABLE | {"data": data})
    stored = config_to_dict(config)
    stored["data"]["legacy_reader"] = True
    assert load(stored) == config
    assert compute_run_id(load(stored)) == compute_run_id(config)


def test_a_users_file_cannot_ask_for_an_old_reader():
    with pytest.raises(ConfigError, match="legacy_reader"):
        resolve_config(TABLE | {"data": TABLE["data"] | {"legacy_reader": True}})


@pytest.mark.parametrize(("version", "kept"), [(4, {"a"}), (5, set())])
def test_only_a_run_without_a_number_keeps_the_omitted_values_of_earlier_sets(version, kept):
    stored = {"a": 1, "b": 1, "c": 9, "defaults_version": version}
    assert keys_with_old_defaults(stored, ["b"], lambda number: dict.fromkeys("abc", number)) == kept

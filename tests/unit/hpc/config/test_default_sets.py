"""Adding a key needs no table entry, changing a default needs one, and runs and sweeps keep the set they began with."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from pydantic import TypeAdapter

from structlearn.analysis.records.config_columns import config_columns
from structlearn.hpc.config import default_sets, loading
from structlearn.hpc.config.default_sets import DEFAULT_SETS, Changed, active_rules, latest_defaults_version
from structlearn.hpc.config.derived_defaults import RULES
from structlearn.hpc.config.dotted_keys import flatten_keys, iter_sections
from structlearn.hpc.config.frozen_config import check_run_folder, freeze_config, load_frozen_config, resolve_run_config
from structlearn.hpc.config.identity import added_key_defaults, compute_run_id, identity_differences
from structlearn.hpc.config.loading import config_to_dict, resolve_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.optimizer import Sgd
from structlearn.hpc.run_folder import CONFIG_FILE, DEFAULTS_FILE, RECORD_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.defaults import keep_begun_defaults, save_defaults_version
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.methods import options
from tests.support.with_sgd import resolve_with_sgd

KNOWN = [json.loads(line) for line in Path(__file__).with_name("known_defaults.jsonl").read_text().splitlines()]
"""For every section and choice, what an earlier version made of the shortest file. Lines are added, never changed."""
LATEST = latest_defaults_version()


def begin_run(values: dict) -> Config:
    config = resolve_run_config(values)
    (freeze_config(config) / RECORD_FILE).touch()
    return config


def test_no_default_has_changed_without_an_entry():
    for case in KNOWN:
        expected = flatten_keys(case["resolved"], into_lists=True)
        found = flatten_keys(config_to_dict(resolve_config(case["given"], case["set"])), into_lists=True)
        assert {key: found[key] for key in expected} == expected, "add a Changed to the latest set in default_sets.py"


def test_every_entry_names_a_key_or_a_rule():
    assert list(DEFAULT_SETS) == list(range(1, LATEST + 1))
    assert sorted(active_rules(LATEST)) == sorted(RULES)
    sections = [found for case in KNOWN for found in iter_sections(resolve_config(case["given"]))]
    for change in (entry for entries in DEFAULT_SETS.values() for entry in entries if isinstance(entry, Changed)):
        keys = {each.path_of(key) for each in sections if change.applies_to(each.choice) for key in vars(each.section)}
        assert change.key in keys


@pytest.fixture(scope="module")
def upgraded_adapter():
    """The configuration of a later version, which has three more keys."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(options, "SECTIONS", {})

        @options.section
        class LaterSgd(Sgd):
            dampening: float = 0.0

        @options.section
        class Tracing:
            every: int = 5

        @options.section
        class LaterConfig(Config):
            optimizer: LaterSgd = LaterSgd()
            trackers: tuple[str, ...] = ("loss",)
            tracing: Tracing | None = None

    return TypeAdapter(LaterConfig)


def test_an_added_key_needs_no_entry(tmp_path, monkeypatch, upgraded_adapter):
    values = {"run_dir": str(tmp_path), "optimizer": {"lr": 0.1}}
    begun = begin_run(values)
    monkeypatch.setattr(loading, "_type_adapter", lambda _: upgraded_adapter)
    resumed = resolve_run_config(values)
    assert (resumed.optimizer.dampening, resumed.trackers, resumed.tracing) == (0.0, ("loss",), None)
    assert resumed == load_frozen_config(tmp_path)
    assert compute_run_id(resumed) == compute_run_id(resolve_config(values)) == compute_run_id(begun)
    check_run_folder(resumed)
    for more, key in (
        ({"optimizer": {"lr": 0.1, "dampening": 0.5}}, "optimizer.dampening"),
        ({"trackers": []}, "trackers"),
        ({"tracing": {}}, "tracing"),
        ({"tracing": {"every": 1}}, "tracing.every"),
    ):
        (line,) = identity_differences(resumed, resolve_config(values | more))
        assert line.startswith(f"{key}: '(not set)' in the folder")
    added = added_key_defaults(resolve_config({"optimizer": {"dampening": 0.5}}))
    assert added["optimizer.name=sgd"]["optimizer.dampening"] == 0.0
    assert (added[""]["trackers"], added[""]["tracing"]) == (["loss"], None)


@pytest.fixture
def upgrade(monkeypatch):
    """Add a set in which Adam's `lr` was 0.5, and an added key, `accumulate`, was 3. Return the set before it."""
    changes = (Changed("optimizer.lr", before=0.5, names=("adam",)), Changed("accumulate", before=3))
    monkeypatch.setattr(default_sets, "DEFAULT_SETS", {**DEFAULT_SETS, LATEST + 1: changes})
    default_sets.first_change.cache_clear()
    yield LATEST
    default_sets.first_change.cache_clear()


def test_a_changed_default_is_for_new_runs_only(tmp_path, upgrade):
    values = {"run_dir": str(tmp_path), "optimizer": {"name": "adam"}}
    begun = begin_run(values | {"defaults_version": upgrade})
    assert f"defaults_version: {upgrade}\n" in (tmp_path / CONFIG_FILE).read_text()
    assert (begun.optimizer.lr, begun.accumulate) == (0.5, 3)
    assert resolve_run_config(values) == begun
    new = resolve_config(values)
    assert (new.optimizer.lr, new.accumulate, new.defaults_version) == (1e-3, 1, upgrade + 1)
    assert [line.partition(":")[0] for line in identity_differences(begun, new)] == ["accumulate", "optimizer.lr"]
    spelled_out = resolve_config({"optimizer": {"name": "adam", "lr": 0.5}, "accumulate": 3})
    assert compute_run_id(spelled_out) == compute_run_id(begun)
    assert resolve_config({}, upgrade).optimizer == resolve_config({}).optimizer  # other choices are not affected


def test_a_numbered_run_does_not_mistake_a_given_value_for_an_earlier_default(tmp_path, upgrade):
    values = {"run_dir": str(tmp_path), "optimizer": {"name": "adam"}}
    begin_run(values | {"optimizer": {"name": "adam", "lr": 0.5}})
    with pytest.raises(ConfigError, match=r"optimizer\.lr: 0\.5 in the folder, 0\.001 given"):
        check_run_folder(resolve_run_config(values))


def test_a_set_from_a_later_version_is_refused():
    with pytest.raises(ConfigError, match=f"defaults_version: got 99; .*here is {LATEST}; upgrade structlearn"):
        resolve_config({"defaults_version": 99})


def submit(folder: Path, text: str):
    """Leave the folders and the number that a submission leaves."""
    (folder / "sweep.yaml").write_text(text)
    expanded = load_sweep(folder / "sweep.yaml", ["--run_dir", str(folder)])
    for name in ("sweep", *(run.id for run in expanded.runs)):
        (folder / name).mkdir(exist_ok=True)
    save_defaults_version(folder, expanded.defaults_version)
    return expanded


def test_runs_that_are_added_to_a_sweep_get_its_set(tmp_path, upgrade):
    submit(tmp_path, f"defaults_version: {upgrade}\nsweep: {{grid: {{optimizer.name: [sgd]}}}}")
    assert json.loads((tmp_path / DEFAULTS_FILE).read_text()) == {"defaults_version": upgrade}
    more = submit(tmp_path, "sweep: {grid: {optimizer.name: [adam]}}")
    assert (more.runs[0].config.optimizer.lr, more.earlier) == (0.5, True)
    (tmp_path / DEFAULTS_FILE).write_text("{")
    again = submit(tmp_path, "sweep: {grid: {optimizer.name: [sgd, adam]}}")
    assert again.runs[1] == more.runs[0]
    assert json.loads((tmp_path / DEFAULTS_FILE).read_text()) == {"defaults_version": upgrade}


def test_a_sweep_stores_no_number_while_some_of_its_folders_are_unexplained(tmp_path):
    (tmp_path / ("0" * 12)).mkdir()
    submit(tmp_path, "epochs: 1")
    assert not (tmp_path / DEFAULTS_FILE).exists()


def test_a_begun_run_of_a_sweep_keeps_defaults_that_its_id_does_not_show(tmp_path):
    values = {"run_dir": str(tmp_path), "data": {"name": "images", "root": "birds"}, "optimizer": {"name": "sgd"}}
    begun, today = begin_run(values | {"defaults_version": 1}), resolve_config(values)
    assert (begun.answer, today.answer) == ("last", "best")
    assert keep_begun_defaults(today, values, tmp_path) == begun
    assert keep_begun_defaults(today, values | {"answer": "best"}, tmp_path) == replace(begun, answer="best")


def test_the_default_bucket_follows_the_backend_and_changes_no_identity():
    released, new = resolve_with_sgd({}, 6), resolve_with_sgd({})
    assert (released.exchange.bucket_bytes, released.exchange.nccl_bucket_bytes) == (2**21, 2**21)
    assert (new.exchange.bucket_bytes, new.exchange.nccl_bucket_bytes) == (2**21, 25 * 2**20)
    assert compute_run_id(new) == compute_run_id(released)
    columns = config_columns([config_to_dict(released), config_to_dict(new)])
    assert columns["config.exchange.bucket_mb"].tolist() == [2.0, 2.0]

"""Expanding a sweep file: the runs, their order and ids, and the messages for invalid files."""

import itertools
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import config_to_dict, resolve_config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.combinations import iter_combinations
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.sweep_section import Sweep

BASE: dict[str, Any] = {
    "run_dir": "runs/s",
    "epochs": 2,
    "data": {"name": "digits"},
    "optimizer": {"name": "sgd"},
    "exchange": {"name": "sync"},
}


def sweep(folder: Path, *overrides: str, **sections: Any):
    """Read a sweep file made of these sections."""
    path = folder / "sweep.yaml"
    path.write_text(yaml_io.dump_yaml({**BASE, **sections}))
    return load_sweep(path, overrides)


def told(folder: Path, *overrides: str, **sections: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        sweep(folder, *overrides, **sections)
    return str(caught.value)


def test_a_grid_is_every_combination_seed_by_seed(tmp_path) -> None:
    found = sweep(tmp_path, sweep={"grid": {"optimizer.lr": [0.1, 0.2], "epochs": [1, 2]}, "seeds": 2})
    assert [(run.config.seed, run.config.optimizer.lr, run.config.epochs) for run in found.runs] == [
        (seed, lr, epochs) for seed in (0, 1) for lr in (0.1, 0.2) for epochs in (1, 2)
    ]
    assert found.runs[1].label == "lr=0.1 epochs=2 seed=0"
    assert found.folder == Path("runs/s")
    assert found.repeated == 0


def test_zip_goes_together_and_null_leaves_what_the_file_has(tmp_path) -> None:
    columns = {"exchange.name": [None, "persyn"], "exchange.tau": [None, 4], "resources.ranks": [1, 2]}
    found = sweep(tmp_path, sweep={"zip": columns}, resources={"timeout_min": 7})
    assert [run.config.exchange.name for run in found.runs] == ["sync", "persyn"]
    assert found.runs[1].config.exchange.tau == 4
    assert [run.resources for run in found.runs] == [Resources(timeout_min=7), Resources(timeout_min=7, ranks=2)]
    assert [run.label for run in found.runs] == ["ranks=1", "exchange=persyn tau=4 ranks=2"]


@pytest.mark.parametrize("name", ["local_sgd", "persyn"])
def test_a_label_spells_a_value_as_the_file_does(tmp_path, name) -> None:
    found = sweep(tmp_path, sweep={"grid": {"exchange": [{"name": "sync"}, {"name": name, "tau": 8}]}})
    assert [run.label for run in found.runs] == ["exchange=sync", f"exchange={name}(tau=8)"]


def test_what_is_excluded_is_left_out(tmp_path) -> None:
    grid = {"optimizer.lr": [0.1, 0.2, 0.3], "epochs": [1, 2]}
    rules = [{"optimizer.lr": 0.1, "epochs": 1}, {"optimizer.lr": 0.3}]
    found = sweep(tmp_path, sweep={"grid": grid, "exclude": rules})
    assert [(run.config.optimizer.lr, run.config.epochs) for run in found.runs] == [(0.1, 2), (0.2, 1), (0.2, 2)]


def test_overrides_reach_all_three_parts_of_the_file(tmp_path) -> None:
    found = sweep(tmp_path, "--epochs", "9", "--sweep.seeds", "[4, 5]", "--resources.partition", "low")
    assert [(run.config.seed, run.config.epochs, run.resources.partition) for run in found.runs] == [
        (4, 9, "low"), (5, 9, "low"),
    ]  # fmt: skip


def test_each_run_has_a_folder_of_its_own_named_by_all_that_decides_its_result(tmp_path) -> None:
    def ids(*overrides: str, **more: Any) -> list[str]:
        return [run.id for run in sweep(tmp_path, *overrides, sweep={"grid": {"epochs": [1, 2]}}, **more).runs]

    first = ids()
    found = sweep(tmp_path, sweep={"grid": {"epochs": [1, 2]}})
    assert [run.config.run_dir for run in found.runs] == [f"runs/s/{each}" for each in first]
    assert ids("--run_dir", "elsewhere") == first
    assert ids("--checkpoint.keep", "5") == first
    assert ids("--resources.timeout_min", "5") == first
    for change in ("--resources.ranks", "2"), ("--seed", "1"), ("--optimizer.lr", "0.3"):
        assert not set(ids(*change)) & set(first)


def test_sections_of_one_name_are_told_apart(tmp_path) -> None:
    grid = {
        "exchange": [{"name": "gossip", "rho": 0.1}, {"name": "gossip", "rho": 0.2}, {"name": "sync"}],
        "model.widths": [[8, 10]],
    }
    found = sweep(tmp_path, sweep={"grid": grid})
    assert [run.label for run in found.runs] == [
        "exchange=gossip(rho=0.1) widths=8,10", "exchange=gossip(rho=0.2) widths=8,10", "exchange=sync widths=8,10",
    ]  # fmt: skip


def test_combinations_that_are_one_run_are_one_run(tmp_path) -> None:
    found = sweep(tmp_path, sweep={"grid": {"optimizer.lr": [0.1, 0.10, 1e-1], "checkpoint.keep": [2, 3]}})
    assert len(found.runs) == 1
    assert found.repeated == 5


@pytest.mark.parametrize(
    ("data", "model", "root", "file"),
    [
        ("images", "resnet18", "photos", "photos/cats/1.png"),
        ("tabular", "mlp", "rows.csv", "rows.csv"),
        ("text", "lstm", "book.txt", "book.txt"),
    ],
)
def test_copies_of_a_dataset_run_once_and_other_data_of_that_name_run_too(tmp_path, data, model, root, file):
    roots = [str(tmp_path / name / root) for name in ("one", "other")]
    content = "1,a\n2,b\n" * 5000
    for name in ("one", "other"):
        (tmp_path / name / file).parent.mkdir(parents=True)
        (tmp_path / name / file).write_text(content)
    sections = {"data": {"name": data, "root": roots[0]}, "model": {"name": model}}
    sections["sweep"] = {"grid": {"data.root": roots}, "seeds": 2}
    found = sweep(tmp_path, **sections)
    assert (len(found.runs), found.repeated) == (2, 2)
    (warning,) = found.kind.warnings(found.runs)
    assert f"{roots[1]} is taken for a copy of {roots[0]}" in warning
    for changed in (content[:-2] + "a\n", content + "3,b\n"):
        (tmp_path / "other" / file).write_text(changed)
        assert len(sweep(tmp_path, **sections).run_ids) == 4
    sections["data"]["root_folders"] = 0
    assert "raise data.root_folders" in told(tmp_path, **sections)


def test_a_file_without_a_sweep_is_one_run(tmp_path) -> None:
    (run,) = sweep(tmp_path).runs
    assert run.label == "the only run"
    assert config_to_dict(run.config) == config_to_dict(resolve_config({**BASE, "run_dir": f"runs/s/{run.id}"}))


@settings(max_examples=50, deadline=None)
@given(
    grid=st.dictionaries(st.sampled_from("abc"), st.lists(st.integers(0, 2), min_size=1, max_size=3), max_size=3),
    rows=st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2)), max_size=3),
    seeds=st.one_of(st.none(), st.integers(1, 3), st.lists(st.integers(0, 5), min_size=1, max_size=3)),
    rule=st.dictionaries(st.sampled_from("abc"), st.integers(0, 2), min_size=1, max_size=2),
)
def test_combinations_are_those_of_the_product(grid, rows, seeds, rule) -> None:
    rule = {key: value for key, value in rule.items() if key in grid}
    columns = {"d": [one for one, _ in rows], "e": [other for _, other in rows]} if rows else {}
    made = Sweep(grid=grid, zip=columns, seeds=seeds, exclude=[rule] if rule else [])
    values = [None] if seeds is None else range(seeds) if isinstance(seeds, int) else seeds
    wanted = []
    for seed, point, row in itertools.product(values, itertools.product(*grid.values()), rows or [None]):
        chosen = dict(zip(grid, point, strict=True))
        chosen |= {} if row is None else {"d": row[0], "e": row[1]}
        chosen |= {} if seed is None else {"seed": seed}
        if not rule or any(chosen[key] != value for key, value in rule.items()):
            wanted.append(chosen)
    assert list(iter_combinations(made)) == wanted


@pytest.mark.parametrize(
    ("sections", "words"),
    [
        ({"sweep": {"grid": {"optimizer.lrr": [1]}}}, "optimizer.lrr: unknown key; did you mean lr?"),
        ({"sweep": {"grid": {"optimizer.lr": []}}}, "sweep.grid.optimizer.lr: got []"),
        ({"sweep": {"grid": {"optimizer.lr": 0.1}}}, "sweep.grid.optimizer.lr: got 0.1"),
        ({"sweep": {"grid": {"epochs": [1, 0]}}}, "input should be greater than or equal to 1 (in epochs=0)"),
        ({"sweep": {"zip": {"epochs": [1, 2], "seed": [1]}}}, "sweep.zip: its lists must have equal lengths"),
        ({"sweep": {"grid": {"epochs": [1]}, "zip": {"epochs": [1]}}}, "sweep: epochs is both in grid and in zip"),
        ({"sweep": {"grid": {"seed": [1]}, "seeds": 2}}, "sweep: seed is in grid or zip, and sweep.seeds is set"),
        ({"sweep": {"grid": {"run_dir": ["a", "b"]}}}, "sweep: run_dir cannot vary"),
        ({"sweep": {"grid": {"epochs": [1]}, "exclude": [{"seed": 1}]}}, "sweep.exclude: seed does not vary"),
        ({"sweep": {"grid": {"epochs": [1]}, "exclude": [{}]}}, "sweep.exclude: an empty rule"),
        ({"sweep": {"grid": {"epochs": [1]}, "exclude": [{"epochs": 1}]}}, "sweep.exclude: it excludes every run"),
        ({"sweep": {"seeds": 0}}, "sweep.seeds: got 0"),
        ({"sweep": {"seeds": 10**9}}, "sweep: it has 1,000,000,000 combinations, and 100,000 are allowed"),
        ({"sweep": {"grid": {"epochs": [1] * 3000, "seed": [1] * 3000}}}, "sweep: it has 9,000,000 combinations"),
        ({"sweep": {"gird": {"epochs": [1]}}}, "sweep.gird: unknown key; did you mean grid?"),
        ({"resources": {"rank": 2}}, "resources.rank: unknown key; did you mean ranks?"),
        ({"resources": {"ranks": 0}}, "resources.ranks: got 0"),
        ({"resources": {"ranks": 3, "nodes": 2}}, "resources.nodes: got 2, but 3 ranks cannot be spread evenly"),
        ({"resources": {"mem_gb": "8G"}}, "resources.mem_gb: got '8G'"),
        ({"sweep": [1]}, "sweep: got [1], but it is a section"),
        ({"run_dir": None}, "run_dir"),
        ({"data": {"name": "fashion-mnist", "root": "/nowhere"}}, "/nowhere"),
    ],
)  # fmt: skip
def test_a_mistake_is_told_with_its_key(sections, words, tmp_path) -> None:
    assert words in told(tmp_path, **sections)


def test_a_problem_of_many_runs_is_told_once(tmp_path) -> None:
    text = told(tmp_path, sweep={"grid": {"optimizer.lr": [-1.0], "epochs": [1, 2, 3, 4, 5]}})
    assert text.count("optimizer.lr") == 1
    assert "(in lr=-1 epochs=1; lr=-1 epochs=2; lr=-1 epochs=3, and 2 more)" in text


def test_a_file_that_is_none(tmp_path) -> None:
    with pytest.raises(ConfigError, match=r"no\.yaml: cannot be read"):
        load_sweep(tmp_path / "no.yaml")
    (tmp_path / "list.yaml").write_text("[1]")
    with pytest.raises(ConfigError, match="is a mapping of keys to values"):
        load_sweep(tmp_path / "list.yaml")
    (tmp_path / "none.yaml").write_text("epochs: 1")
    with pytest.raises(ConfigError, match="run_dir: missing; give the folder"):
        load_sweep(tmp_path / "none.yaml")


@pytest.mark.parametrize(
    ("time", "minutes"),
    [
        ("90", 90), ("1:00:00", 60), ("90:00", 90), ("90:01", 91), ("2-0", 2880), ("1-2:30", 1590), ("0-00:30:00", 30),
    ],
)  # fmt: skip
def test_a_time_limit_may_be_written_as_slurm_takes_it(time: str, minutes: int, tmp_path) -> None:
    path = tmp_path / "sweep.yaml"
    path.write_text(f"run_dir: s\nresources: {{timeout_min: {time}}}\nsweep: {{grid: {{resources.signal-s: [0:30]}}}}")
    (run,) = load_sweep(path).runs
    assert (run.resources.timeout_min, run.resources.signal_s) == (minutes, 30)


def test_an_empty_list_has_a_label(tmp_path) -> None:
    found = sweep(tmp_path, sweep={"grid": {"regularizers": [[], [{"name": "shade"}]]}})
    assert [run.label for run in found.runs] == ["regularizers=none", "regularizers=shade"]


def typed(folder: Path, text: str):
    (folder / "sweep.yaml").write_text(f"run_dir: runs/s\n{text}")
    return load_sweep(folder / "sweep.yaml").runs


@pytest.mark.parametrize(
    ("varied", "rule", "left"),
    [
        ("grid: {optimizer.name: [SGD, Adam]}", "optimizer.name: sgd", "optimizer=Adam"),
        ("grid: {optimizer: [{name: sgd}, {name: adam}]}", "Optimizer: {name: SGD}", "optimizer=adam"),
        ("seeds: [01, 02]", "Seed: 01", "seed=2"),
        ("grid: {model.batch_norm: [true, false]}", "model.batch_norm: yes", "batch_norm=False"),
        ("zip: {data.batch_size: [08, 16]}", "data.batch-size: 8", "batch_size=16"),
    ],
)
def test_a_rule_excludes_however_it_is_spelled(tmp_path, varied, rule, left) -> None:
    assert [run.label for run in typed(tmp_path, f"sweep: {{{varied}, exclude: [{{{rule}}}]}}")] == [left]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("sweep: {grid: {data.batch-size: [8], data.Batch_size: [4]}}", "are the same key"),
        ("sweep: {grid: {epochs: [8], Epochs: [4]}}", "for the second time"),
        ("sweep: {grid: {run-dir: [a, b]}}", "run_dir cannot vary"),
        ("sweep: {seeds: 2, grid: {Seed: [5, 6]}}", "sweep.seeds is set"),
        ("1: 2", "1: unknown key"),
    ],
)
def test_a_wrong_key_is_told_however_it_is_spelled(tmp_path, text, message) -> None:
    with pytest.raises(ConfigError, match=message):
        typed(tmp_path, text)


def test_letter_case_of_the_sections_of_a_sweep_does_not_matter(tmp_path) -> None:
    text = "Sweep: {Grid: {Resources.ranks: [1, 2]}}\nResources: {Timeout-Min: 2:00:00}"
    assert typed(tmp_path, text) == typed(tmp_path, text.lower())


def test_a_value_of_one_run_does_not_reach_the_next(tmp_path) -> None:
    runs = typed(tmp_path, "sweep: {grid: {optimizer: [{name: sgd, lr: 0.1}], optimizer.lr: [0.5, null]}}")
    assert [run.config.optimizer.lr for run in runs] == [0.5, 0.1]


METHODS = """
data: {name: digits}
sweep:
  zip:
    optimizer.name: [sgd, alrao, sgd, alrao-adam]
    pruning.name: [none, none, scalp, none]
    regularizers: [[], [], [], [{name: variational}]]
"""
IDS = {
    "9edf4fe": ["07c7f2dbc8b4", "5919fb6bd85c", "a3768dcf1bf9", "43c0f5845976"],
    "25554df": ["07c7f2dbc8b4", "5bf1e147a1ff", "10acf6c4ca95", "bc6ebeeb6303"],
    "02c42bf": ["07c7f2dbc8b4", "5bf1e147a1ff", "eae453b3922c", "3a23e8d68c07"],
    "758fd6d2": ["07c7f2dbc8b4", "5bf1e147a1ff", "966491eee3b3", "28c04ed05b87"],
    "now": ["07c7f2dbc8b4", "5bf1e147a1ff", "758352b5391d", "28c04ed05b87"],
}
"""The runs that these commits make of that file. If today's change, `default_sets.py` needs an entry."""


@pytest.mark.parametrize("version", IDS)
def test_a_sweep_keeps_the_defaults_that_it_began_with(version, tmp_path) -> None:
    path, place = tmp_path / "sweep.yaml", ("--run_dir", str(tmp_path))
    path.write_text(METHODS)
    assert [run.id for run in load_sweep(path, place).runs] == IDS["now"]
    for identifier in IDS[version]:
        (tmp_path / identifier).mkdir()
    more = load_sweep(path, (*place, "--sweep.seeds", "2"))
    assert [run.id for run in more.runs[:4]] == IDS[version]
    assert more.earlier == (version != "now")
    settings = [(run.config.optimizer, run.config.pruning, run.config.regularizers) for run in more.runs]
    assert settings[4:] == settings[:4]


def test_no_run_is_made_again_in_a_folder_that_has_runs_of_several_versions(tmp_path) -> None:
    (tmp_path / "sweep.yaml").write_text(METHODS)
    mixed = [*IDS["9edf4fe"][:2], IDS["25554df"][2], IDS["now"][3]]
    for identifier in mixed:
        (tmp_path / identifier).mkdir()
    assert [run.id for run in load_sweep(tmp_path / "sweep.yaml", ("--run_dir", str(tmp_path))).runs] == mixed


@pytest.mark.parametrize("resources", [{"partition": "a\nb"}, {"sbatch": {"comment": "a\nb"}}])
def test_an_option_of_sbatch_is_one_line(resources, tmp_path) -> None:
    assert "remove the line break" in told(tmp_path, resources=resources)

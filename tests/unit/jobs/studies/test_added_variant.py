"""In each study, an added variant trains as the other rows do, and all of them can be rehearsed. Nothing trains."""

from dataclasses import asdict
from pathlib import Path

import pytest

from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.jobs.rehearsal.short_runs import group_into_kinds
from structlearn.jobs.studies.catalog import study_files
from structlearn.jobs.sweep.file.expansion import build_run, load_sweep_source

OF_THE_METHOD = ("optimizer.", "pruning.", "regularizers.", "seed")


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(text):
    """Return a file's source, and a final run for each variant on each of its networks and data."""
    Path("study.yaml").write_text(text)
    overrides = ["--sweep.seeds", "1", *(["--sweep.runs", "3"] if "random:" in text else [])]
    source = load_sweep_source(Path("study.yaml"), overrides, defer_inputs=True)
    firsts = {}
    for combination in source.combinations():
        others = (*OF_THE_METHOD, *combination.tuned)
        place = {key: value for key, value in combination.chosen.items() if not key.startswith(others)}
        firsts.setdefault(repr(place), combination._replace(proxy={}))
    return source, [build_run(source, combination, latest_defaults_version()) for combination in firsts.values()]


def workload(run, source):
    config = run.config
    model, data = asdict(config.model), asdict(config.data)
    if model.get("activation") == "maxmin":  # that is the method
        model["activation"] = "relu"
    if any("data.batch_size" in search.random for search in source.searches.values()):
        del data["batch_size"]
    return repr((model, data, config.epochs, config.steps, run.resources))


def protocol(run, _source):
    return repr((run.config.schedule, run.config.early_stopping, run.config.monitor, run.config.answer))


@pytest.mark.parametrize("name", study_files())
def test_an_added_variant_is_a_fair_row_and_every_row_can_be_rehearsed(name):
    head, mark, rest = study_files()[name].read_text().partition("    # Mine:")
    assert mark or head.startswith("# Source: structlearn")
    example = (mark + rest).replace("    # ", "    ")
    source, runs = load(f"{head}{example}    Bare: {{evaluation.batch_size: 7}}\n")
    for describe in (workload, protocol):
        rows = {}
        for run in runs:
            rows.setdefault(run.variant.name, set()).add(describe(run, source))
        for added in [rows.pop(variant) for variant in (["Bare", "Mine"] if mark else ["Bare"])]:
            assert added <= set().union(*rows.values())
            assert any(added >= row for row in rows.values())
    assert not [warning for warning in source.kind.warnings(runs) if "stopping rule" in warning]
    for kind in group_into_kinds(runs, Path("rehearsal")):
        check_config(kind.short_run.config, None, kind.short_run.resources.ranks, inputs=False)


@pytest.mark.parametrize(
    ("variant", "advice"),
    [
        ("pruning: {name: 'mine:Pruner', patience: 3}", "stopping_rule: {patience: 50}"),
        ("pruning: {name: budget, parameters: 0.1}", "epochs"),
        ("pruning: {name: budget, parameters: 0.1}, epochs: 30", None),
        ("pruning: {name: none}, early_stopping: {patience: 50}", None),
    ],
)
def test_a_variant_that_would_train_to_the_limit_is_named_once(variant, advice):
    source, runs = load(study_files()["wolinski-widths-mnist"].read_text() + f"    Other: {{{variant}}}\n")
    warnings = [warning for warning in source.kind.warnings(runs) if "Other" in warning]
    assert [advice in warning for warning in warnings] == ([True] if advice else [])

"""The published form on a method's page trains as the method's shipped study does."""

import re
from typing import Any

import pytest
from doc_pages import DOCS, blocks, code_spans

from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.loading import config_to_dict, resolve_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.yaml_io import parse_yaml
from structlearn.jobs.studies.catalog import study_files
from structlearn.jobs.sweep.file.expansion import load_sweep

# For each YAML block of a page: the study, its variant, and the keys whose values it searches for its own data.
FORMS = {
    "alrao": [("wolinski-alrao-cifar10", "Alrao", ()), ("wolinski-alrao-adam", "Alrao-Adam", ())],
    "scalp": [
        ("wolinski-pruning-mnist", "ScaLP group Lasso sqrt_log", ("pruning.strength",)),
        ("wolinski-scala-cifar10", "ScaLa sqrt_log", ()),
    ],
    "priors": [("wolinski-penalties-cifar10", "L2 theoretical", ())],
    "exchange": [("blot-gossip-cifar10", "PerSyn 0.1", ()), ("blot-gossip-cifar10", "GoSGD 0.1", ())],
    "maxmin": [("blot-maxmin-cifar10", "MaxMin", ())],
    "shade": [("blot-samples-mnist-m", "SHADE", ())],
    "reve": [("blot-reve-cifar10", "REVE", ())],
    "shrinknets": [
        ("shrinknets-search-cifar10", "ShrinkNets", ("optimizer.lr", "pruning.strength", "pruning.weight_strength"))
    ],
}
OF_THE_TASK = {"run_dir", "seed", "epochs", "steps", "evaluation", "data", "model"}
"""The sections that a page replaces, to train in seconds. All others are compared."""
OF_THE_METHOD = {"model.initialisation", "model.init_std", "model.activation", "model.dropout"}
OVERVIEW = DOCS / "published-methods.md"


def method_settings(config: Config) -> dict[str, Any]:
    values = flatten_keys(config_to_dict(config), into_lists=True)
    return {key: value for key, value in values.items() if key in OF_THE_METHOD or key.split(".")[0] not in OF_THE_TASK}


def differences(shown: Config, shipped: Config, searched: tuple[str, ...]) -> dict[str, tuple[Any, Any]]:
    page, study = method_settings(shown), method_settings(shipped)
    pairs = {key: (page.get(key), study.get(key)) for key in page | study if key not in searched}
    return {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}


@pytest.mark.parametrize("name", FORMS)
def test_a_published_form_resolves_to_a_run_of_its_study(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("structlearn.jobs.sweep.file.training_runs.check_config", lambda *_: None)  # it needs the data
    page = DOCS / "concepts" / f"{name}.md"
    snippets = [block for block in blocks(page) if block.language == "yaml"]
    for snippet, (study, variant, searched) in zip(snippets, FORMS[name], strict=True):
        assert study in code_spans(page)
        shown = resolve_config(parse_yaml(snippet.code, str(snippet)))
        runs = load_sweep(study_files()[study], ["--sweep.seeds", "1"]).runs
        configs = [run.config for run in runs if run.variant.name == variant]
        assert min((differences(shown, config, searched) for config in configs), key=len) == {}, snippet
        for key in searched:
            assert len({method_settings(config)[key] for config in configs}) > 1, f"{study} does not vary {key}"


def test_each_published_form_is_compared_and_is_in_the_overview():
    pages = (DOCS / "concepts").glob("*.md")
    stating = {page.stem for page in pages if re.search(r"(## |\*\*)The published form", page.read_text("utf-8"))}
    assert stating == FORMS.keys() == set(re.findall(r"concepts/(\w+)\.md", OVERVIEW.read_text("utf-8")))


def test_the_keys_and_studies_of_the_overview_exist():
    for span in code_spans(OVERVIEW):
        if ": " in span:
            resolve_config(parse_yaml(span, span))
        elif span.startswith(("wolinski-", "blot-", "shrinknets-")):
            assert span in study_files()

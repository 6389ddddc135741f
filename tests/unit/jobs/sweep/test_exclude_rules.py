"""Rules of `exclude` name keys as the file spells them."""

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import load_sweep_source

ZIPPED = "zip: {optimizer: [{name: sgd, lr: 0.1}, {name: SGD, lr: 0.2}, {name: adam, lr: 0.1}], epochs: [1, 2, 3]}"
VARIANTS = "variants: {A: {epochs: 1, optimizer: {name: sgd}}, B: {epochs: 2, optimizer.name: adam}}"
DOTTED = "zip: {optimizer.name: [sgd, adam], epochs: [1, 2]}"


def kept_epochs(tmp_path, sweep, rule):
    (file := tmp_path / "sweep.yaml").write_text(f"run_dir: runs\nsweep: {{{sweep}, exclude: [{rule}]}}\n")
    return [combination.values["epochs"] for combination in load_sweep_source(file).combinations()]


@pytest.mark.parametrize(
    ("sweep", "rule", "kept"),
    [
        (ZIPPED, "{optimizer.name: sgd}", [3]),
        (ZIPPED, "{optimizer.name: sgd, optimizer.lr: 0.1}", [2, 3]),
        (ZIPPED, "{optimizer.LR: 0.1, epochs: 3}", [1, 2]),
        (ZIPPED, "{optimizer.lr: 7}", [1, 2, 3]),
        (ZIPPED, "{optimizer: {name: adam, lr: 0.1}}", [1, 2]),
        (DOTTED, "{optimizer: {name: adam}}", [1]),
        (VARIANTS, "{optimizer.name: sgd}", [2]),
        (VARIANTS, "{optimizer.name: sgd, variant: B}", [1, 2]),
    ],
)
def test_a_rule_finds_a_key_inside_sections_and_variants(tmp_path, sweep, rule, kept):
    assert kept_epochs(tmp_path, sweep, rule) == kept


def test_a_key_that_no_section_has_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"optimizer\.nmae does not vary"):
        kept_epochs(tmp_path, ZIPPED, "{optimizer.nmae: sgd}")


def test_a_rule_may_name_a_section_that_has_not_been_drawn(tmp_path):
    choice = "{choice: [{name: sgd, momentum: 0.5}, {name: adam}]}"
    sweep = f"grid: {{epochs: [1]}}, runs: 1, random: {{optimizer: {choice}}}"
    kept = [kept_epochs(tmp_path, f"{sweep}, seed: {seed}", "{optimizer.momentum: 0.5}") for seed in range(6)]
    assert [] in kept
    assert [1] in kept

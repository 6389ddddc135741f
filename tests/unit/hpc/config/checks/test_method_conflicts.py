"""A conflict that a file's keys decide is refused when the sweep is loaded, and the nearest valid file is not."""

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import load_sweep

ALRAO = "optimizer: {name: alrao}"
PRODIGY = "optimizer: {name: prodigy}"
REGRESSION = "data: {name: 'json:loads', task: regression}"
CUSTOM_TASK = "task: {name: 'json:loads'}"
LINEAR = "model: {name: mlp, widths: []}"
LSTM = "model: {name: lstm}, data: {name: text, root: text.txt, batch_size: 2}"
TIED_GPT = "model: {name: gpt, tied: true}, data: {name: text, root: text.txt, batch_size: 2}"
SINGLE_SAMPLES = "data: {name: digits, batch_size: 1}"
DISTILL = "distill, teacher: 'json:loads'"
BUDGET = "pruning: {name: budget, flops: 0.5, %s}"
REGULARIZER = "regularizers: [{name: %s}]"
PRUNING = "pruning: {name: %s}"
GROUP = "optimizer: {name: sgd, groups: [{ndim: 2, %s}]}"
SCALA_WITH_NOISE = "pruning: {name: scala}, regularizers: [{name: norm_noise}]"
SPARSITY = "sparsity: {name: %s}"

# Other keys, a section with a gap, what is refused there, what is accepted, and the key that the error names.
CONFLICTS = [
    (ALRAO, REGULARIZER, "shade, logits: true", "shade", "regularizers.0.logits"),
    (ALRAO, REGULARIZER, DISTILL, "reve", "regularizers.0.name"),
    (ALRAO, BUDGET, "distill: true", "distill: null", "pruning.distill"),
    (ALRAO, "data: {name: 'json:loads', task: %s}", "multilabel", "regression", "optimizer.name"),
    (REGRESSION, REGULARIZER, "shade, logits: true", "shade", "regularizers.0.name"),
    (REGRESSION, REGULARIZER, f"{DISTILL}, temperature: 7", DISTILL, "regularizers.0.name"),
    (CUSTOM_TASK, REGULARIZER, "variational", "weight_noise", "regularizers.0.name"),
    (CUSTOM_TASK, REGULARIZER, DISTILL, "shade", "regularizers.0.name"),
    (CUSTOM_TASK, BUDGET, "distill: true", "distill: null", "pruning.distill"),
    (CUSTOM_TASK, SPARSITY, "snip", "magnitude", "sparsity.name"),
    (LINEAR, REGULARIZER, "shade", "reve", "regularizers.0.name"),
    (LINEAR, REGULARIZER, "dropout", "dropout, layers: [head]", "regularizers.0.name"),
    (LINEAR, PRUNING, "scalp", "scala", "pruning.name"),
    (LSTM, PRUNING, "shrinknets", "norm, strength: 0.001", "pruning.name"),
    (LSTM, REGULARIZER, DISTILL, "dropout", "data.carry"),
    (LSTM, BUDGET, "distill: true", "distill: null", "data.carry"),
    (PRODIGY, PRUNING, "scalp", "scala", "optimizer.name"),
    (f"{PRODIGY}, {PRUNING % 'scala'}", SPARSITY, "random", "random, remove_units: false", "optimizer.name"),
    ("model: {name: mlp}", PRUNING, "bn_lasso", "bn_lasso, strength: 0.001, scaling: uniform", "pruning.name"),
    (LSTM, PRUNING, "bn_lasso, scaling: uniform", "scalp", "pruning.name"),
    (PRUNING % "bn_lasso, strength: 0.001, scaling: uniform", "model: {name: %s}", "vit", "cnn", "pruning.name"),
    (SINGLE_SAMPLES, "model: {name: mlp, norm: %s}", "batch", "layer", "data.batch_size"),
    (SINGLE_SAMPLES, PRUNING, "scalp", "scalp, batch_norm: false", "data.batch_size"),
    (f"{SINGLE_SAMPLES}, model: {{name: cnn}}", PRUNING, "scala", "scala, batch_norm: false", "data.batch_size"),
    (SINGLE_SAMPLES, "model: {name: %s}", "resnet18", "wideresnet28_10", "data.batch_size"),
    (f"{LSTM}, {ALRAO}", PRUNING, "scalp", "scala", "pruning.name"),
    ("optimizer: {name: 'torch.optim:Adafactor'}", PRUNING, "scalp", "norm, strength: 0.001", "optimizer.name"),
    (PRUNING % "shrinknets", "optimizer: {name: 'torch.optim:%s'}", "AdamW", "Adam", "optimizer.weight_decay"),
    (REGULARIZER % "variational", GROUP, "name: 'torch.optim:Muon'", "name: sgd", "optimizer.groups.0.weight_decay"),
    (REGULARIZER % "variational", GROUP, "weight_decay: 0.1", "weight_decay: 0", "optimizer.groups.0.weight_decay"),
    (SCALA_WITH_NOISE, "model: {name: %s}", "vit", "cnn", "regularizers.0.name"),
    (SCALA_WITH_NOISE, "model: {name: mlp, norm: %s}", "layer", "none", "regularizers.0.name"),
    ("model: {name: vit}", PRUNING % "scala, attention: false, batch_norm: %s", "true", "false", "pruning.attention"),
    (TIED_GPT, PRUNING % "scala, batch_norm: false, attention: %s", "false", "true", "pruning.attention"),
    ("model: {name: cnn}", BUDGET, "units: [heads]", "units: [heads, channels]", "pruning.units"),
    (BUDGET % "units: [width]", "model: {name: mlp, norm: %s}", "batch", "layer", "pruning.units"),
    ("epochs: 2", BUDGET, "sizes: [0.3]", "sizes: [100K, 0.7]", "pruning"),
    ("steps: 10", SPARSITY, "ticket, rewind: 10", "ticket, rewind: 9", "sparsity.rewind"),
]


@pytest.mark.parametrize(("others", "section", "refused", "accepted", "key"), CONFLICTS, ids=range(len(CONFLICTS)))
def test_a_conflict_is_refused_before_any_job(others, section, refused, accepted, key, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text.txt").write_text("one two three " * 2000)
    file = tmp_path / "sweep.yaml"
    file.write_text(f"{{run_dir: runs, {others}, {section % accepted}}}")
    assert len(load_sweep(file).runs) == 1
    file.write_text(f"{{run_dir: runs, {others}, {section % refused}}}")
    with pytest.raises(ConfigError) as caught:
        load_sweep(file)
    (problem,) = caught.value.problems
    assert f"{key}:" in problem

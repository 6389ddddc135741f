"""``structlearn.load``: the final model of a finished run, for use in Python."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import nn

from structlearn.arguments.user_paths import expand_user_path
from structlearn.folding.output_rescaling import rescale_by_hook, rescale_outputs
from structlearn.hpc.config.sections.data import Tabular
from structlearn.hpc.data.channels_first import MOVED_KEY
from structlearn.hpc.data.prior_training import PretrainedData
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.methods.final_model import FinishedRun, load_finished_run
from structlearn.hpc.methods.pretrained.data_inheritance import load_history
from structlearn.hpc.methods.pretrained.model_origin import mark_origin
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import RunError
from structlearn.torch_utils.model_traits import model_traits
from structlearn.training.model_export import finish_export
from structlearn.training.plain import export_or_warn


def load(run_dir: str | Path, model: nn.Module | None = None, *, size: float | str | None = None) -> nn.Module:
    """Return the final model of a finished run, whose scores the run reports: on the CPU, in evaluation mode.

    It has ordinary layers, at their pruned sizes, and the averaged weights if the run has an average. Only Alrao keeps
    its wrapper, which mixes the heads and returns log-probabilities; its `best()` is the ordinary model. With
    `variational` it has the mean weights, whereas the run's scores and :func:`predict` average over draws. A custom
    regularizer is removed, too. A message says so if that changes the outputs.

    A regression's outputs are in the targets' units. As in an export, **preprocessing is not in the model**, and a
    message says so where it matters. If the run has scaled its inputs, give the model
    `(x - model.input_mean) / model.input_std`. If it has numbered the classes, output `i` is `model.class_labels[i]`.
    With `data.contrast_norm`, `zca` or `augment.crop`, give it `model.prepare_images(x)`, which also
    scales. :func:`predict` does all that itself.

    The model remembers which samples it was trained on. A run that gets it or some of its layers, as the model or as a
    teacher, follows that split, as under `model.weights`. Copies remember them too, but state dicts and files do not.

    Nothing is unpickled. But any `module:function` that the run's `config.yaml` names may be imported and called with
    its options, so **read that file before you load a stranger's run**.

    A model that was given as an object has its own class in the process that trained it. Other processes rebuild it
    from the folder if it consists of layers of torch.nn, and of modules whose `forward(x)` applies common tensor
    operations without branching on the data. These modules lose their class and their other methods.

    Args:
        run_dir: the run's folder; it is not modified.
        model: for a run from an object: a model like that one, unpruned and with any weights. The result is a copy of
            it. :func:`evaluate` and :func:`predict` then use it, too.
        size: one of the run's `pruning.sizes`; None: the last.

    Raises:
        RunError: the run has not ended, or its checkpoints are damaged.
        ConfigError: there is no run, or `model` is needed or does not fit.

    Example:
        >>> import structlearn, torch
        >>> x = torch.randn(500, 4)
        >>> net, data = torch.nn.Linear(4, 1), {"name": (x, 100 + x.sum(1)), "standardize_targets": True}
        >>> summary = structlearn.train(model=net, data=data, run_dir="runs/sum", progress="none")
        >>> round(structlearn.load("runs/sum")(torch.ones(1, 4)).item())
        104
    """
    with seeded_global_rngs(0), torch.inference_mode(mode=False):
        finished = load_finished_run(expand_user_path(run_dir), plain=False, size=size, like=model)
        finished = finished.without_regularizers()
        final, has_heads = finished.model, model_traits(finished.model).has_heads
        if not has_heads:
            final = export_or_warn(final, finished.inputs)
            if finished.is_pruned:
                final = finish_export(final, finished.inputs, [finished.config.pruning])
        if finished.scaler is not None and finished.config.task is None:
            rescale = rescale_by_hook if has_heads else rescale_outputs
            rescale(final, finished.scaler.std, finished.scaler.mean)
    for note in finished.skipped_checkpoints:
        print_notice(note)
    for change in finished.changes:
        print_notice(f"{run_dir}: the model {change}; structlearn.predict uses the model that was scored")
    if finished.is_above_budget:
        print_notice(f"{run_dir}: the model is above its budget, because the run has ended before its last cut")
    if steps := _attach_preprocessing(final, finished):
        print_notice(f"{run_dir}: {'; '.join(steps)}. structlearn.predict takes and returns values as in the data")
    history = None
    with suppress(RunError):  # the model works without the list of its samples
        history = load_history(expand_user_path(run_dir))
    mark_origin(final, PretrainedData(str(run_dir), finished.data, history))
    final.eval()
    return final


def _attach_preprocessing(model: Any, finished: FinishedRun) -> list[str]:
    """Give a model the attributes that describe its inputs and outputs, and return what its user must know."""
    about, notes = finished.data, []
    if isinstance(finished.config.data, Tabular):
        notes.append("the model takes the table's columns as the run has encoded them")
    if MOVED_KEY in about:
        notes.append(f"the model takes images with the channels first, as {tuple(about['input_shape'])}")
    mean, std = torch.tensor(about["mean"]), torch.tensor(about["std"])
    if finished.preprocessing is not None:
        model.prepare_images = finished.preprocessing
        notes.append(f"give the model model.prepare_images(x), which applies {finished.preprocessing.steps.describe()}")
    elif mean.any() or (std != 1).any():
        model.register_buffer("input_mean", mean, persistent=False)
        model.register_buffer("input_std", std, persistent=False)
        notes.append("the inputs were scaled in training, so give the model (x - model.input_mean) / model.input_std")
    labels = list(about["labels"])
    if about["task"] in {"classification", "sequence"} and labels != list(map(str, range(len(labels)))):
        model.class_labels = labels
        notes.append("output i stands for model.class_labels[i]")
    if finished.scaler is not None and finished.config.task is not None:
        notes.append("its task got standardized targets, and the outputs are not converted back")
    return notes

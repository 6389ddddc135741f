"""Refuse a language model whose targets are its inputs, and not the next tokens. It would learn to copy them.

An autoencoder has such targets too. It differs in that an output depends on later tokens, which a trial shows.
"""

from pathlib import Path

import torch
from torch import Tensor, nn

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.data import BatchLoader, DataSet
from structlearn.hpc.run_folder import has_results
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, iter_tensors, map_tensors, split_batch
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating


def check_next_tokens(
    task: SupervisedTask, model: nn.Module, config: Config, dataset: DataSet, loader: BatchLoader
) -> list[str]:
    """Return a note if the targets of a sequence equal its inputs, and that may be meant.

    Raises:
        ConfigError: a new run scores a causal model on the token that it has just been given.
    """
    if task.kind != "sequence" or task.call.shifts_labels or config.data.facts.inputs == "tokens":
        return []
    batch = loader.first_batch()
    inputs, targets = split_batch(batch)
    tokens = next((each for each in iter_tensors(inputs) if _is_copy(targets, each)), None)
    if tokens is None:
        return []
    may_refuse = config.loss is None and not has_results(Path(config.run_dir))  # a custom loss may shift them
    if may_refuse and (not isinstance(config.model, CustomModel) or _is_causal(task, model, batch, tokens)):
        raise ConfigError(
            f"data.name: the targets of {dataset.name} equal its inputs, and the model does not shift them, so it "
            f"would learn to copy; give the next token at each position, as in (ids[:, :-1], ids[:, 1:]). To train on "
            f"these targets anyway, name the loss: torch.nn:CrossEntropyLoss"
        )
    return ["data: the targets equal the inputs; unless model or loss shift or hide them, the model learns to copy"]


def _is_copy(targets: Tensor, inputs: Tensor) -> bool:
    """Return whether the labelled targets, of more than two classes, are the inputs at the same positions."""
    if inputs.shape != targets.shape:
        return False
    labelled = targets != IGNORE_INDEX
    return bool((inputs == targets)[labelled].all()) and len(targets[labelled].unique()) > 2


def _is_causal(task: SupervisedTask, model: nn.Module, batch: Batch, tokens: Tensor) -> bool:
    """Return whether another token in the middle changes the outputs at its position, but none before it."""
    if tokens.dim() != 2 or tokens.shape[1] < 2:
        return False
    middle = tokens.shape[1] // 2
    changed = tokens.clone()
    changed[:, middle] = torch.where(tokens[:, middle] == tokens.max(), tokens.min(), tokens.max())
    other = map_tensors(lambda each: changed if each is tokens else each.clone(), batch)
    with trial_pass(model), evaluating(model), torch.no_grad():
        before, after = (task.predict(model, each)[0] for each in (map_tensors(torch.clone, batch), other))
    is_same_before = torch.equal(before[:, :middle], after[:, :middle])
    return is_same_before and not torch.equal(before[:, middle], after[:, middle])

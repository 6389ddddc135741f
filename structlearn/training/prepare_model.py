"""`prepare`: the entry point that applies methods to a model, for any training loop.

The conventions of transformers' models and batches are recognized without importing transformers.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from torch import Tensor, nn

import structlearn
from structlearn.arguments.checks import check_choice, check_count
from structlearn.methods.exchange import ExchangeMethod, UserExchange, as_method
from structlearn.methods.method import Method, Setting, Task
from structlearn.pruning.custom_pruner import CustomPruner
from structlearn.sparse.weight_scores import checked_samples
from structlearn.structure.surgery import deep_copy
from structlearn.tasks.batch_tree import split_batch
from structlearn.tasks.model_call import ModelCall, forward_parameters
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.fsdp_modules import is_under_fsdp
from structlearn.training.compatibility import check_methods, check_options, check_sharding
from structlearn.training.custom_hooks import pruner_as_method
from structlearn.training.task_losses import TASK_LOSSES, Criterion, InferredTaskLoss
from structlearn.training.training import Training


def prepare(
    model: nn.Module,
    *methods: Method | UserExchange | CustomPruner,
    example: Example | None = None,
    batches: Iterable[Any] = (),
    task: Task | None = None,
    criterion: Criterion | None = None,
    samples: int | None = None,
    steps: int | None = None,
    trained: bool | None = None,
    seed: int | None = None,
    inplace: bool = False,
    resuming: bool = False,
    deadline_s: float | None = None,
) -> Training:
    """Prepare a model for training with any methods of :mod:`structlearn.methods`.

    The order of the methods does not matter. With an exchange like `gossip`, start the script with mpiexec or srun, and
    call ``run.finish()`` after the loop (:class:`~structlearn.DistributedTraining`).

    - Methods that conflict with each other, with the model or with the optimizer are refused. So is an option that
      a `target` overrides; any other option without effect causes a warning.
    - Create the optimizer with ``run.optimizer(...)``, or pass your own to ``run.begin(optimizer)``. If a method acts
      on steps or on the loss, another optimizer gets a warning before that, and an error after it. It is an error to
      export a model whose training has bypassed such methods, and so is a step whose gradients bypass ``run.loss``, if
      a method changes the loss. Copies of ``run.model`` are not guarded.
    - Targets are classes or class probabilities. Targets of -100 are ignored, except in a regression.
    - For a model of transformers, ``run.loss(outputs)`` uses the model's own loss. `label_smoothing`, `label_noise`,
      `reve` and `alrao` need the labels as the second argument, unshifted. Where they compute the loss from the logits,
      and that differs from the model's own on the first batch, it is an error; with a `task`, a warning.
    - Methods that change layers are tested on BERT, GPT-2, Llama, ViT and ``nn.TransformerEncoder``.
    - Each module keeps its training or evaluation mode.
    - FSDP2's `fully_shard` may split the model, or ``run.model``, before the optimizer is created.

    Args:
        model: The model, on any device. It is not modified, except with `inplace` or if it is sharded.
        *methods: The methods, each with its options.
        example: An input batch, or a tuple or dict of the model's arguments. Methods that change or trace the layers
            need one. A dict may have `labels`; a model that takes one dict gets it whole.
        batches: Pairs of inputs and targets, or dicts with `labels`, on which `snip` and `obd` score weights and `swa`
            recomputes BatchNorm statistics. The first inputs are the default for `example`.
        task: The task, which determines the loss: cross-entropy, or the mean squared error. In a "sequence", each
            position has a class, on the last axis; in a "segmentation" each pixel, on axis 1; "multilabel" has a yes or
            no for each output. By default it is the task of a model of transformers, or the shapes decide between
            classification and sequence; if they are ambiguous, or the targets cannot be classes, the loss raises an
            error.
        criterion: A custom loss, called with the model's outputs and the targets.
        samples: Number of training samples, for strengths that are defined relative to a prior.
        steps: Number of optimizer steps that the training will take, for methods that prune to a size.
        trained: Whether the model is pretrained, so that methods preserve its function; by default this is detected
            from its weights.
        seed: Seed for the methods' random numbers; by default they come from torch's global generator.
        inplace: Modify the given model instead of a copy.
        resuming: Do not prune weights now, because :meth:`Training.load_state_dict` will load the masks.
        deadline_s: With an exchange, like `gossip`, the longest wait for another rank in seconds; by default 600.

    Raises:
        ValueError: a method is incompatible with the model, or with another method.

    Example:
        >>> import structlearn, torch
        >>> from structlearn import methods
        >>> from torch import nn
        >>> model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 2))
        >>> x = torch.randn(256, 8)
        >>> y = (x[:, 0] > 0).long()
        >>> run = structlearn.prepare(model, methods.auto(), methods.dropout(rate=0.1), example=x[:2])
        >>> optimizer = run.optimizer()
        >>> for step in range(100):
        ...     run.loss(run.model(x), y).backward()
        ...     _ = optimizer.step()
        ...     optimizer.zero_grad()
        >>> trained = run.export_model()
        >>> bool((trained(x).argmax(1) == y).float().mean() > 0.9)
        True
    """
    if task is not None:
        check_choice("task", task, TASK_LOSSES)
    batches, example = checked_samples(batches, example, partial(inputs_and_targets, model))
    task = task or declared_task(model, example)
    inputs = model_inputs(model, example)
    given = None if batches in ((), []) else batches
    steps = None if steps is None else check_count("steps", steps)
    takes_logits = criterion in (None, nn.functional.cross_entropy) or isinstance(criterion, nn.CrossEntropyLoss)
    assumed = task is None and not takes_logits
    setting = Setting(
        task or "classification", samples, inputs, trained, batches=given, steps=steps, is_task_assumed=assumed
    )
    chosen: tuple[Method, ...] = tuple(
        pruner_as_method(method) if isinstance(method, CustomPruner) else as_method(method) for method in methods
    )
    check_methods(chosen, criterion=criterion is not None)
    check_sharding(model, chosen)
    check_options(chosen, model, setting)
    loss = InferredTaskLoss() if task is None and criterion is None else criterion
    create: Callable[..., Training] = Training
    if any(isinstance(each, ExchangeMethod) for each in chosen):
        create = partial(structlearn.DistributedTraining, deadline_s=deadline_s)  # imported on first use
    elif deadline_s is not None:
        raise ValueError("deadline_s is for the ranks of an exchange such as methods.gossip(); leave it out")
    inplace = inplace or is_under_fsdp(model)
    run = create(model if inplace else deep_copy(model, model), chosen, setting, criterion=loss, seed=seed)
    if run.sparsifier is not None and not resuming:
        run.next_level(batches)
    run.refuse_bypass()
    return run


def declared_task(model: nn.Module, example: Any) -> Task | None:
    """Return the task of a model of transformers, by the rule of its own loss; None for classes, and other models."""
    config, name = getattr(model, "config", None), type(model).__name__
    if "ForSemanticSegmentation" in name:
        return "segmentation"
    problem = getattr(config, "problem_type", "")
    if problem is None and name.endswith("Classification"):
        labels = find_labels(example)
        if getattr(config, "num_labels", 0) == 1:
            return "regression"
        return "multilabel" if isinstance(labels, Tensor) and labels.is_floating_point() else None
    if problem == "multi_label_classification":
        return "multilabel"
    return "regression" if problem == "regression" else None


def find_labels(batch: Any) -> Any:
    """Return the targets of a batch that is a dict, or None if it has none."""
    return split_batch(batch)[1] if isinstance(batch, Mapping) else None


def model_inputs(model: nn.Module, batch: Any) -> Any:
    """Return a list of inputs or a dict as the model takes it. A dict keeps its labels only if the model gets them."""
    if isinstance(batch, list):
        return ModelCall.from_signature(model, (batch, None)).packed_arguments((batch, None))
    if not isinstance(batch, Mapping) or not forward_parameters(model):
        return batch
    entries = dict(batch)
    if "labels" in entries and "label" not in forward_parameters(model):
        entries.pop("label", None)  # a dataset may have both
    call = ModelCall.from_signature(model, entries, prefers_whole=True)
    if call.passing == "whole":
        return batch
    positional, keywords = call.arguments(entries)
    if not positional:
        return keywords
    return call.packed_arguments(entries) if keywords else positional[0]


def inputs_and_targets(model: nn.Module, batch: Any) -> tuple[Any, Any]:
    """Return the model's inputs in a batch, and the targets, which are None if it has none."""
    inputs, targets = split_batch(batch)
    return model_inputs(model, batch if isinstance(batch, Mapping) else inputs), targets

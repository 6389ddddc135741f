"""Sections that name a custom function or class, as ``package.module:function``."""

import importlib.util
import sys
from dataclasses import fields
from pathlib import Path
from typing import Annotated, Any, Final, Self

from pydantic import BeforeValidator, Field, JsonValue, model_validator

from structlearn.hpc.config.sections.named_unions import name_to_section
from structlearn.hpc.config.sections.src_layout import src_layout_advice
from structlearn.hpc.runtime.object_names import OBJECT_PREFIX, find_object, missing_object_message
from structlearn.methods.options import IMPORT_PATH as IMPORT_PATH  # noqa: PLC0414
from structlearn.methods.options import Flag, Text, section

RELATIVE_L2: Final = "relative_l2"


@section
class CustomSection:
    """A function or class of your own; all keys but ``name`` are passed to it."""

    name: Annotated[Text, Field(pattern=IMPORT_PATH)]
    """`package.module:function`."""
    options: dict[str, JsonValue] = Field(default_factory=dict)
    """Keyword arguments of the function or class. Unknown keys of the section are added to them."""

    @model_validator(mode="before")
    @classmethod
    def _collect_options(cls, given: Any) -> Any:
        return collect_options(cls, given)


def collect_options(cls: Any, given: Any) -> Any:
    """Collect all keys that a section does not define in its field ``options``."""
    values = given.kwargs if hasattr(given, "kwargs") else given
    if not isinstance(values, dict):
        return given
    known = {field.name for field in fields(cls)}
    options = values.get("options")
    if options is not None and not isinstance(options, dict):
        return values
    others = {key: value for key, value in values.items() if key not in known}
    ours = {key: value for key, value in values.items() if key in known}
    return {"name": None, **ours, "options": {**(options or {}), **others}}


def missing_module_problem(key: str, import_path: str) -> str | None:
    """Return a message if the function's module is neither installed nor in the current folder; otherwise None."""
    if import_path.startswith(OBJECT_PREFIX):
        return missing_object_message(key, import_path) if find_object(import_path) is None else None
    top = import_path.partition(":")[0].partition(".")[0]
    if Path(f"{top}.py").exists() or Path(top).is_dir() or top in sys.modules or importlib.util.find_spec(top):
        return None
    advice = src_layout_advice(top) or f"install it, or start from the folder that holds {top}.py"
    return f"{key}: no module {top!r} is installed or lies in this folder; {advice}"


@section
class Loss(CustomSection):
    """A loss that is minimized and recorded in place of the task's: `relative_l2`, or a custom one.

    `loss: relative_l2` is the mean of ||output - target|| / ||target|| over the samples of a regression, as the metric
    of that name defines it. It is in the targets' own units, also if the model learns standardized ones. It has no
    options, and gets outputs and targets as under `align`. Ranks and `accumulate` take the step of one large batch.

    A custom loss gets the keys that are not listed here.
    A function is called as `function(outputs, targets, **keys)`. A class is constructed with the keys and then called
    with outputs and targets: `loss: {name: "torch.nn:CrossEntropyLoss", weight: [1, 24]}`. Either returns a scalar
    tensor. Alrao keeps its own loss.

    As in a plain loop, it gets whatever the model returns, and the targets as they were collated: a tuple's last entry,
    or a dict's `labels`. Only regularizers and augmentations that change labels turn these into class probabilities.
    Tables, images and texts have class numbers as targets, and a table's numbers have the shape (samples, targets). A
    loss that is an `nn.Module` is in evaluation mode while it scores, and has its state in the checkpoint. Its
    parameters are trained with the model's, unless you freeze them with `requires_grad_(False)`. You must freeze them
    for pruning, sparsity, Alrao and `compute.shard`, which need each parameter to belong to a layer. Each rank trains
    with its own buffers of the loss, and scores with those of rank 0. Missing targets are NaN, or -100 among a table's
    labels, and a custom loss must mask them out itself.

    Its value on the validation samples selects the epoch, unless you give a `monitor`. The run scores the outputs too,
    by an accuracy or by RMSE and R², only where it is certain what they mean:

    - under torch's cross-entropy, NLL, binary cross-entropy, MSE, L1, smooth L1 and Huber losses;
    - for classes, if the loss's gradient on a trial batch raises each target's output more than any other;
    - for the task that `data.task` states for custom data, or for a table's regression, if the outputs have its shape;
    - if `metrics` or `monitor` asks for such a score.

    A class that the loss ignores (`ignore_index`) is left out of the accuracy, too. The outputs of a final sigmoid or
    softmax are scored as probabilities.

    At the start, the run calls the loss on trial batches to find its reduction:

    - **A mean, a sum or a weighted mean** (class weights, `ignore_index`, masks) is exact. `accumulate` and `sync` take
      the step of one large batch, and evaluation reduces over all samples. A weighted mean is called twice for each
      batch.
    - **Any other loss** (Dice, RMSE, contrastive) is averaged over the batches of a step, with a warning. Evaluation
      computes it on all samples at once, on every rank. Beyond 16,384 samples (4,096 for a loss of pairs) or 2^24
      values in a tensor, it takes the mean over groups of that size.
    - **A loss of several outputs or targets** counts as a sum if it doubles with the batch. Otherwise a step averages
      it over its batches. Evaluation computes it on up to 4,096 samples at once, if all its arguments have a
      row for each sample; else it takes the mean over the batches, by their samples.
    """

    name: Annotated[Text, Field(pattern=f"^{RELATIVE_L2}$|{IMPORT_PATH}")]
    """`relative_l2`, or `package.module:function`."""
    align: Flag = False
    """Give the loss outputs and targets as the built-in one gets them: only the `logits` or `out` of a dict or an
    object, shifted by one position for a causal language model, and enlarged to the masks' size; one axis for a single
    number; and for torch's cross-entropy, the positions of a sequence as samples. This also changes the default of
    `data.convert_targets` to true."""

    @model_validator(mode="after")
    def _check_options(self) -> Self:
        if self.is_built_in and self.options:
            raise ValueError(f"{self.name} has no option {next(iter(self.options))}; leave it out")
        return self

    @property
    def is_built_in(self) -> bool:
        """Whether the loss is none of the user's code."""
        return self.name == RELATIVE_L2

    @property
    def is_aligned(self) -> bool:
        """Whether it gets outputs and targets as the task's own loss does."""
        return self.align or self.is_built_in


@section
class TaskSection(CustomSection):
    """A task of your own, which computes the loss from a model and a batch. All keys but `name` go to its class.

    | method | returns |
    |---|---|
    | `loss(model, batch)` | the batch's mean, or `(sum, count)` if batches differ in their number of tokens |
    | `metrics(model, batch)` | optional: a dict of such values, recorded as `valid_NAME` and `test_NAME` |
    | `predict(model, batch)` | optional: outputs or `(outputs, targets)`, for metrics and `structlearn predict` |
    | `state_dict()`, `load_state_dict(state)` | optional: state beyond the numbers and tensors in its attributes |

    - The batch is on the model's device, and the methods run under the autocast of `compute.precision`.
      `model.training` tells training from evaluation. `swa` calls `loss` to recompute BatchNorm statistics. The task is
      tried on one batch before the first step. If it fails on a GPU, the modules and tensors among its attributes are
      moved there, and it is tried again.
    - Built-in data sets yield `(inputs, targets)`. Custom data arrive unchanged, unless you set `data.task`.
    - A metric named `accuracy` is the run's accuracy. `metrics` may also be an attribute: a dict, list or
      `MetricCollection` of custom metrics. Without `predict`, metrics get the model's logits.
    - With `(sum, count)`, ranks and gradient accumulation compute the gradient of one large batch. Under `sync` this
      costs one small all-reduce in each step, which goes through the host without NCCL.
    - A loss that compares samples, such as a contrastive one, sees one batch of one rank at a time. Set
      `evaluation.batch_size` to fix that size in evaluation.
    - After a change of the number of ranks, all get the state of rank 0.
    - The parameters of a task that is an `nn.Module` are trained with the model's, as those of a loss are.
    - Methods that trace the model, such as `budget`, ScaLP and SHADE, take their example from the first call of `model`
      within `loss`, and the FLOPs are those of that call. SHADE's term is that of the last call.
    - A task excludes the key `loss`, Alrao, regularizers that change the targets, and sparsity scores that need data.
    """


@section
class CallbackSection(CustomSection):
    """A callback of your own. All keys but `name` are passed to its class; `structlearn.Callback` lists the hooks.

    Callbacks are called in the order of the list. You may add or remove them when you resume a run.
    """


CallbackConfig = Annotated[CallbackSection, BeforeValidator(name_to_section)]

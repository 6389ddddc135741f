"""The section ``record``: optional measurements in a run's record."""

from typing import Annotated, Final, Literal

from structlearn.arguments.used_values import OFF
from structlearn.methods.options import Count, section

DEFAULT_CONSENSUS_EVERY: Final = 100


@section
class RecordConfig:
    """Contents of the record beyond its fixed columns.

    Your own series:

    - A custom optimizer, regularizer, step hook, pruner, exchange or callback may define `metrics(self)`, which returns
      numbers or scalar tensors by name. The run records their means over the training ranks after each epoch, and with
      `every_steps` also in /steps. Return tensors and avoid `.item()`, so that no step waits for the device.
    - `metrics` should change nothing, because it may be called twice after an epoch's last step. Reset running sums in
      another hook, and put them into your saved state.
    - A name has letters, digits, dots and underscores, and a slash becomes a dot. If it is taken, or begins with
      `valid_` or `test_`, it gets the method's kind in front, as in `optimizer_lr`. The names `gradient_norm`,
      `loss_max`, `regularizer_loss` and `penalty` replace the run's own columns.

    The consensus distance:

    - Each rank measures after its optimizer's step, and before that step's exchange of weights. So an interval that is
      a multiple of local SGD's `tau` always sees the largest distance, right before an average. To see it rise and
      fall, take an interval below `tau`.
    - Asynchronous ranks measure once they learn that their mean step is due, each in its own next step. So the distance
      includes a fast rank's lead, the steps vary, and a measurement may be skipped.
    - It covers the model's parameters as they are during training, and no buffers.
    - Under `sync`, and a custom exchange with `is_replicated`, it is zero, and nothing is measured.

    The gradient noise:

    - It is that of the plain gradient under any optimizer, without penalties and masked weights. Dropout and
      augmentation count as noise. Loss terms of regularizers count in the variance on several ranks, but not on one.
    - The report needs four measurements, and some dozens for a useful interval. It pools the seeds of a setting. Lower
      `noise_every` for a short run.
    - It is not measured with `exchange.compress: powersgd`, or if `data.partition` gives the ranks different samples.
      On one rank, it is not measured with batches of one sample or with reentrant activation checkpoints.
    - One rank compares the two halves of its batch in an extra pass. It then restores buffers, module attributes, and
      the random generators of torch, numpy and Python.

    The smoothness:

    - It follows the plain gradient under any optimizer. The loss includes regularizers, but not penalties. With
      `accumulate`, it uses the step's first batch.
    - It needs memory for four copies of the weights.
    - Under `sync` the ranks measure together. With other exchanges, the record has rank 0's model.
    - Alrao, which has no single learning rate, and a parameter server on a rank of its own are refused.
    """

    every_steps: Annotated[Count | None, OFF] = None
    """Number of steps that make one row of the record's /steps; null: no rows. A row has their mean and largest loss,
    their largest gradient norm before clipping, and the learning rate and each `metrics()` after the last of them.
    No step waits for the device for these, unless your `metrics()` does.
    """
    consensus_every: Count | Literal["auto"] | None = "auto"
    """Steps between two estimates of the distance between the ranks' models, under any exchange, for the record's
    /consensus and `paper --curve consensus`. auto: 100, or `exchange.consensus_every` if that is given; the two keys
    may not disagree. null: never. A measurement changes no weights, and its messages are not counted as traffic.
    """
    noise_every: Count | Literal["auto"] | None = "auto"
    """With `exchange.name: sync`, steps between two measurements of the gradient noise, from which the report estimates
    the critical batch size. auto: 100 with several ranks, whose gradients are compared; 500 with one rank. That needs
    an extra pass, so a custom model, loss or regularizer is only measured if a number is given. So is a language model
    with `compute.compile`, because that pass needs more memory than a step. null: never. Training stays bit-identical,
    unless a call of your code changes more than the model's buffers and attributes.
    """
    smoothness_every: Annotated[Count | None, OFF] = None
    """Steps between two measurements of how the loss and the gradient change along the gradient, for example 100; null:
    never. Each costs five extra forward and backward passes. Training stays the same, as with `noise_every`.
    """

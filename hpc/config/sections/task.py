"""The section ``task``: a custom loss of a model and a batch."""

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.methods.options import section


@section
class TaskSection(CustomSection):
    """A task of your own, which computes the loss from a model and a batch. All keys but `name` go to its class.

    | method | returns |
    |---|---|
    | `loss(model, batch)` | the batch's mean, or `(sum, count)` if batches differ in their number of tokens |
    | `metrics(model, batch)` | optional: a dict of such values, recorded as `valid_NAME` and `test_NAME` |
    | `predict(model, batch)` | optional: outputs or `(outputs, targets)`, for metrics and `structlearn predict` |
    | `state_dict()`, `load_state_dict(state)` | optional: state for checkpoints, such as a counter |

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
    - Trainable parameters belong in the model. A task excludes the key `loss`, Alrao, regularizers that change the
      targets, and sparsity scores that need data.
    """

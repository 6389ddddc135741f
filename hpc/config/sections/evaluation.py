"""The sections ``evaluation`` and ``early_stopping``: when the model is evaluated, and when that ends a run."""

from typing import Annotated, Final, Literal

from structlearn.arguments.used_values import IfNull
from structlearn.methods.options import Count, NonNegative, section

EVERY_STEPS_KEY: Final = "evaluation.every_steps"
SAMPLES_KEY: Final = "evaluation.samples"
SUBSET_KEY: Final = "evaluation.subset"
MIN_SCORED_TOKENS: Final = 2048
MAX_SCORED_TOKENS: Final = 10_485_760
"""The validation tokens of llm.c and modded-nanogpt."""


def default_text_samples(trained_samples: int, length: int) -> int:
    """Return the default of ``evaluation.samples`` for text, given the samples between two evaluations.

    Both splits together get half as many, so a short last interval cannot make a run score more than it trains on.
    """
    return max(-(-MIN_SCORED_TOKENS // length), min(trained_samples // 4, MAX_SCORED_TOKENS // length))


def default_every_steps(steps: int) -> int:
    """Return the default of ``evaluation.every_steps``. The cap keeps checkpoints of a long run frequent."""
    return min(-(-steps // 10), 1000)


@section
class Evaluation:
    """Evaluations on the validation and the test set."""

    every_epochs: Count = 1
    """Number of epochs between two evaluations. There is always one after the last epoch. `early_stopping`,
    `schedule.name: plateau` and `pruning` that removes units without a size to reach need one after each epoch;
    `samples` makes it cheaper.
    """
    every_steps: Annotated[Count | None, IfNull(reason="it is for a run with steps")] = None
    """With the key `steps`, the number of steps between two evaluations; null: a tenth of `steps`, at most 1000. These
    steps count as an epoch, in the record and for all keys."""
    samples: Annotated[Count | None, IfNull(reason="all samples are scored")] = None
    """Maximum number of validation samples, and of test samples, that the training scores; null: all. `subset` says
    which. They give the curves, and choose the epoch and the winning trial. If you give the number, they also give the
    run's result, until `structlearn evaluate` stores the scores of the whole splits. Captions name a subset's size.

    For `text` and `tokens` with `steps`, `tokens` or `data.train_size`, the default is a quarter of the samples that
    one rank trains on between two evaluations, but from 2,048 to 10,485,760 tokens. With `tokens.per_parameter` and no
    `every_steps`, it assumes 100 steps between them. A resumed run keeps its number. With this default, a run that is
    no trial ends by scoring its selected model on the whole splits, unless that would add over a twentieth to its work
    or the model is sharded. A given number that equals the default counts as the default, except for 10,485,760 tokens.

    All runs of a sweep on text take the smallest of their numbers, so that their scores can be compared, and keep it if
    you add runs to the file, or variants from another file. Trials on a shorter proxy take the smallest of theirs. Each
    run keeps its own number if the sweep varies `data.length`, or replaces this section as a whole.
    """
    subset: Literal["random", "first"] = "random"
    """Which samples `samples` keeps. `random`: they are drawn once from the seed, stratified by class. `first`: those
    at the beginning of each split, as published losses of language models take them; 10,240 samples of the length
    1,024 are the first 10,485,760 tokens. For `text` and `tokens` the default is `first`, which is then the same for
    all seeds. Of a stream, the first ones are always kept.
    """
    batch_size: Count | None = None
    """Samples in a batch of one rank; null: `data.batch_size`. Small samples in memory are then taken up to
    256 at a time, within about 260,000 inputs or logits. It affects scores only by rounding. With `data.carry` it is
    the maximum number of segments that a text is read in (null: 256, or down to `data.batch_size` if these would have
    over 4 million logits).
    """


@section
class EarlyStopping:
    """End the run when `monitor`, by default the validation loss, has stopped improving.

    Pruning disturbs that score, so in a run that prunes, early stopping begins with fine-tuning.
    """

    patience: Count = 10
    """Epochs without improvement after which the run ends."""
    min_delta: NonNegative = 0.0
    """The score must beat the best one by more than this, in its own units, to count as an improvement."""

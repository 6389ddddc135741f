"""The top-level configuration of one run. Its sections are defined in ``sections/``."""

from copy import copy
from dataclasses import replace
from typing import Annotated, Final, Literal

from pydantic import AfterValidator, BeforeValidator

from structlearn.arguments.used_values import OFF, IfNull
from structlearn.hpc.config.default_sets import (
    check_defaults_version,
    latest_defaults_version,
)
from structlearn.hpc.config.sections.checkpoint import Checkpoint
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.config.sections.custom_code import CallbackConfig, CustomSection, Loss, TaskSection
from structlearn.hpc.config.sections.data import DataConfig, Digits
from structlearn.hpc.config.sections.evaluation import EarlyStopping, Evaluation, default_every_steps
from structlearn.hpc.config.sections.exchange import ExchangeConfig, Sync
from structlearn.hpc.config.sections.loggers import LoggersConfig
from structlearn.hpc.config.sections.lr_schedule import ConstantSchedule, ScheduleConfig
from structlearn.hpc.config.sections.metrics import MetricConfig, MonitorConfig
from structlearn.hpc.config.sections.model import Mlp, ModelConfig
from structlearn.hpc.config.sections.named_unions import name_to_section
from structlearn.hpc.config.sections.optimizer import OptimizerConfig, Sgd, custom_optimizers
from structlearn.hpc.config.sections.pruning import (
    NoPruning,
    PruningConfig,
    SparsityConfig,
    budget_sizes,
    count_levels,
    custom_pruning_sections,
)
from structlearn.hpc.config.sections.record import DEFAULT_CONSENSUS_EVERY, RecordConfig
from structlearn.hpc.config.sections.regularization import PenaltyConfig, RegularizerConfig
from structlearn.hpc.config.sections.tokens import Tokens
from structlearn.hpc.config.sections.weight_averaging import Ema, Swa
from structlearn.methods.facts import MethodFacts
from structlearn.methods.options import Count, Natural, PathText, section

LENGTH_KEYS: Final = ("epochs", "steps", "tokens")
"""The keys that give a run's length. Each replaces the others."""
_DEFAULT_EPOCHS: Final = 10


@section
class Config:
    """One training run. Every key has a default; with only ``data`` and ``model`` chosen by name, it trains well."""

    seed: Natural = 0
    """The master seed: initial weights, splits, sample order and augmentation all follow from it."""
    run_dir: PathText = "runs/example"
    """Folder of the run. To resume a run, start it again with the same folder."""
    epochs: Count = _DEFAULT_EPOCHS
    """Passes over the training samples; with `sparsity.name: ticket` or `pruning.sizes`, in each level or size. It may
    change on resume, except for a ticket. Three epochs and two more equal five, bit for bit, unless the schedule
    depends on `epochs`, as `cosine` does. Set it to the epochs that are done to finish a stopped run. A run that early
    stopping has ended resumes with more epochs or another `early_stopping`, and its patience restarts.
    """
    steps: Annotated[Count | None, IfNull(reason="epochs gives the length")] = None
    """Number of optimizer steps, in place of ``epochs``: fewer or more than a pass over the data. An epoch is then a
    stretch of ``evaluation.every_steps`` steps, for all keys that count epochs but ``data.grow``; the last one may be
    shorter. Raise ``steps`` to extend a finished run, which keeps its ``evaluation.every_steps``. With other ranks or
    another batch size, a run resumes at the same step. It cannot change between ``steps`` and ``epochs``. Asynchronous
    ranks count their mean number of steps, and may overshoot by a few."""
    tokens: Annotated[Tokens | None, IfNull(reason="epochs or steps gives the length")] = None
    """Number of training tokens, in place of ``steps``: a number such as `2e9`, or `{per_parameter: 20}`. It is for
    the data `tokens` and `text`, whose tokens are characters. A step has `data.length` x `data.batch_size` x
    `accumulate` tokens on each training rank. The run takes as many steps as reach the number, and all keys act as with
    these `steps`. Raise `tokens` to extend a finished run; the default of `evaluation.every_steps` follows the new
    length. With other ranks or another batch size, a run resumes at the same token, rounded down to a whole step. It
    cannot change between `tokens` and another length. Not with a lottery ticket or `pruning.sizes`."""
    data: DataConfig = Digits()
    """The data set."""
    model: ModelConfig = Mlp()
    """The model. Built-in ones are plain PyTorch, and `structlearn models` lists the inputs that each takes."""
    task: Annotated[TaskSection | None, IfNull(reason="there is no custom task")] = None
    """A task of your own, which computes the loss from the model and a batch; null: the model's own loss if it returns
    one, else that of `data.task`.
    """
    loss: Annotated[
        Loss | None, BeforeValidator(name_to_section), IfNull(reason="the task or the model computes it")
    ] = None
    """The loss that is minimized and recorded in all evaluations; null: the task's own, which is cross-entropy or the
    mean squared error. A name alone stands for a section without other keys: `loss: relative_l2`.
    """
    optimizer: OptimizerConfig = Sgd()
    """The update rule. A new run that names none gets `auto`, with these exceptions, which it reports:

    - It gets `sgd` with proximal steps, which the pruning methods `norm` and `bn_lasso` take by default without a
      `target`, or with a `schedule.max_lr` of 0.02 or more.
    - Otherwise it gets `adamw` with `ema`, `swa`, `record.smoothness_every`, `exchange.momentum: reset`, a regularizer
      or pruner of your own, a lower `schedule.max_lr`, or a scheduler that is not from `torch.optim.lr_scheduler` or
      transformers, since that may set rates outright. The rate is 0.0001 for a model that comes from
      `from_pretrained`, has the option `pretrained`, or has torchvision's `weights`. Otherwise it is 0.01 for scaled
      layers, about 0.64 over the width for a built-in LSTM or transformer (0.01 at most), 0.003 for other
      built-in models, and 0.001 for your own.

    Any key of this section other than `clip_norm` and `clip_proximal` needs `name`, because its meaning depends on the
    optimizer. `submit` warns if the runs of a sweep get different defaults. A resumed run keeps its optimizer."""
    schedule: ScheduleConfig = ConstantSchedule()
    """Change of the learning rate over the run."""
    metrics: tuple[MetricConfig, ...] = ()
    """Metrics that every evaluation computes beside loss and accuracy, recorded as `valid_NAME` and `test_NAME`. A name
    alone stands for a section: `[f1, auroc, "module:Class"]`. Each is computed over all samples, on any number of
    ranks, without targets of -100. It is tried on a batch before the first step. Metrics may change on resume; one is
    nan in the epochs in which it was not computed. A regression with one row of targets for each sample also records
    `rmse` and `r2` without being asked, unless its loss comes from the model or a `task`, or is a `loss` that does not
    measure the distance to the targets."""
    monitor: Annotated[MonitorConfig, IfNull(reason="there is no validation score")] = None
    """The validation score that selects the best model, and that early stopping, plateaus, pruning and halving watch;
    null: the accuracy selects (in a regression, the loss), and early stopping and plateaus watch the loss. For a
    language model the default is `valid_loss`: with the data `tokens` or `text`, the model `gpt` or `llama`, or one of
    transformers with a language-modeling head.
    """
    early_stopping: Annotated[EarlyStopping | None, OFF] = None
    """Rule for ending the run before its last epoch; null: none. If ``pruning`` removes units, it applies only in
    fine-tuning; with ``pruning.sizes``, in that of the last size."""
    answer: Literal["best", "last"] = "best"
    """Which model the run keeps, reports and exports. `best`: the best evaluated epoch by `monitor`, or else by
    validation accuracy; ties and regressions go by the lowest validation loss. `last`: the last epoch. If `pruning` has
    a fine-tuning phase, only its epochs count. A run that ends before that phase, or has no validation samples, keeps
    its last model. If you change this key in a sweep, `submit` selects the scores of its runs again from their records.
    Outside a sweep, a finished run keeps its result, and a resumed one considers only later epochs.
    """
    penalties: tuple[PenaltyConfig, ...] = ()
    """Penalties that are all added to the loss. They apply to the weights of linear layers, convolutions, recurrent
    layers and embeddings, or to the scales of BatchNorms, and stay on during pruning and fine-tuning. The recorded
    losses do not include them.
    """
    regularizers: tuple[RegularizerConfig, ...] = ()
    """Regularizers that all act on the model, its inputs or its targets during training. Only ``variational`` also acts
    in evaluation. They work with every exchange, optimizer and pruning method. ``variational`` samples the weights
    before the others modify them, wherever it is in the list. The recorded losses are those of the task alone (with
    ``label_noise`` and ``label_smoothing``, ``train_loss`` uses the modified targets).
    """
    pruning: PruningConfig = NoPruning()
    """Structured pruning, identically on all ranks. ``budget``, and a method with a ``target``, remove units between
    steps until the model has a given size. Otherwise units are removed at the ends of epochs. Once neither their number
    nor the best validation accuracy (in a regression, the loss) has improved for ``patience`` epochs, fine-tuning
    begins, without the method's penalty. After ``patience`` epochs without a better accuracy the learning rate is
    divided by 10, twice; the third time the run ends as ``pruned``, unless ``epochs`` ends it first. The result is the
    fine-tuned model with the best validation accuracy. With ``fine_tuning: false``, pruning continues until training
    ends.
    """
    sparsity: Annotated[SparsityConfig | None, OFF] = None
    """Unstructured pruning of the weights of linear layers and convolutions, identically on all ranks; null: none.
    Pruned weights stay 0, and units that are left without connections are removed. Every layer keeps a path from inputs
    to outputs. Not with ``pruning`` that removes units. Masks are not part of an export or of ``model.weights``: a run
    that starts from a sparse one trains all weights of the remaining units."""
    accumulate: Count = 1
    """Gradient accumulation: the number of mini-batches per rank whose gradients are averaged for one step. This acts
    like a batch that many times as large, in the memory of one, and ranks exchange once per step. BatchNorm and
    [a few other things](../../concepts/run.md#keys-that-only-save-time-or-memory) see the individual batches. All steps
    that are counted or configured are optimizer steps.
    """
    ema: Annotated[Ema | None, OFF] = None
    """null: no average."""
    swa: Annotated[Swa | None, OFF] = None
    """null: no mean."""
    evaluation: Evaluation = Evaluation()
    """When the model is evaluated, and on what."""
    callbacks: tuple[CallbackConfig, ...] = ()
    """Classes of your own, as `module:Class` or `{name: module:Class, OPTION: VALUE}`. Their hooks are those of
    `structlearn.Callback`, and are called at the boundaries of the run, its epochs and its steps.
    """
    exchange: ExchangeConfig = Sync()
    """The distributed strategy: how ranks exchange gradients or weights. If it changes on resume, all ranks start from
    the consensus model.
    """
    checkpoint: Checkpoint = Checkpoint()
    """Checkpoints: when they are written, and how many are kept."""
    record: RecordConfig = RecordConfig()
    """Additional contents of the record."""
    loggers: LoggersConfig = ()
    """Experiment trackers that receive the run's configuration, curves and results. A name alone stands for a section:
    `[tensorboard, wandb]`. Each is a separate process that reads the record, so points appear a few seconds after their
    epoch ends. Loggers change neither a run's id nor its results; one that is added later also gets the earlier epochs.
    A logger that is missing or fails does not stop training: see `logs/NAME.log`. The next start, or
    `structlearn report --export`, writes what is missing. One that hangs is killed 60 s after the run's end or 10 s
    after a stop, at most half of `compute.deadline_s`.

    Curves are drawn against tokens, steps or epochs, as the run's length was given. With `record.every_steps`, loggers
    also get the curves by step, usually within a minute. For that, the ranks pause briefly every 30 s.
    """
    compute: Compute = Compute()
    """Devices, precision and communication of the ranks."""
    defaults_version: Annotated[Count, AfterValidator(check_defaults_version)] = latest_defaults_version()
    """The numbered set of defaults for all keys that are omitted. A new run takes the latest set. A resumed run and a
    sweep keep the one that they began with. An earlier number gives that set's values, with today's corrections."""
    original_paths: tuple[tuple[PathText, PathText], ...] = ()
    """Pairs `[present path, path when the run began]` for weights, teachers, masks or a gossip matrix that have moved.
    The run's identity and its record keep the second path. `train` and `submit` fill this in for an input with the same
    checksum or, where none is known, in the same place relative to `run_dir`. Give a pair if they do not."""

    def __post_init__(self) -> None:
        """Divide a budget in steps into epochs. One in tokens has none until its steps are known."""
        if self.steps is None and self.tokens is not None:
            object.__setattr__(self, "epochs", _DEFAULT_EPOCHS)
        if self.steps is not None:
            every = self.evaluation.every_steps or default_every_steps(self.steps)
            object.__setattr__(self, "evaluation", replace(self.evaluation, every_steps=every))
            object.__setattr__(self, "epochs", -(-self.steps // every))

    def with_exchange(self, exchange: ExchangeConfig) -> Config:
        """Return a copy with another exchange, without validating all sections again."""
        other = copy(self)
        object.__setattr__(other, "exchange", exchange)
        return other

    def with_steps(self, steps: int | None) -> Config:
        """Return a copy with the steps that its `tokens` take, and the epochs that follow from these."""
        other = copy(self)
        object.__setattr__(other, "steps", steps)
        other.__post_init__()
        return other

    @property
    def consensus_every(self) -> int | None:
        """Steps between two measurements of the consensus distance, from either of its keys; None: never."""
        if self.record.consensus_every != "auto":
            return self.record.consensus_every
        return getattr(self.exchange, "consensus_every", DEFAULT_CONSENSUS_EVERY)

    @property
    def length_key(self) -> str:
        """Which of `LENGTH_KEYS` gives the run's length. With any but `epochs`, an epoch is a number of steps."""
        if self.tokens is not None:
            return "tokens"
        return "epochs" if self.steps is None else "steps"

    @property
    def method_sections(self) -> dict[str, MethodFacts]:
        """The sections that declare facts, by their dotted keys."""
        sections: dict[str, MethodFacts] = {"optimizer": self.optimizer, "pruning": self.pruning}
        if self.sparsity is not None:
            sections["sparsity"] = self.sparsity
        for key in ("regularizers", "penalties"):
            sections |= {f"{key}.{number}": method for number, method in enumerate(getattr(self, key))}
        return sections | {"exchange": self.exchange}

    @property
    def removes_units(self) -> bool:
        """Whether the model may get narrower: by `pruning`, or because `sparsity` leaves units without connections."""
        return self.pruning.removes_units or (self.sparsity is not None and self.sparsity.remove_units)

    @property
    def proximal_keys(self) -> list[str]:
        """The dotted keys of the methods that take proximal steps."""
        return [key for key, method in self.method_sections.items() if method.shrinks(sgd=self.optimizer.is_sgd)]

    @property
    def custom_sections(self) -> dict[str, CustomSection]:
        """The sections that name a function or class by its import path, by their dotted keys."""
        sections: dict[str, object] = {key: getattr(self, key) for key in ("data", "model", "task", "loss", "schedule")}
        for key in ("regularizers", "callbacks", "metrics"):
            sections |= {f"{key}.{number}": each for number, each in enumerate(getattr(self, key))}
        sections |= {"exchange": self.exchange, "data.partition": self.data.partition}
        if self.loss is not None and self.loss.is_built_in:
            del sections["loss"]
        named = {key: each for key, each in sections.items() if isinstance(each, CustomSection)}
        return {**named, **custom_optimizers(self.optimizer), **custom_pruning_sections(self.pruning)}

    @property
    def uses_custom_code(self) -> bool:
        """Whether a training step calls custom code that sees its batch."""
        outside = {"schedule", "data", "optimizer", "metrics", "exchange"}
        return any(key.partition(".")[0] not in outside for key in self.custom_sections)

    @property
    def levels(self) -> int:
        """How many times the run trains for ``epochs`` or ``steps``: once for each level of a ticket, or each size."""
        return max(count_levels(self.sparsity), len(budget_sizes(self.pruning)))

    @property
    def total_epochs(self) -> int:
        """Epochs of the whole run."""
        return self.epochs * self.levels


ProgressMode = Literal["auto", "bar", "plain", "none"]
"""Display of a run's progress: a bar on a terminal and lines elsewhere (auto), or one of them, or nothing."""

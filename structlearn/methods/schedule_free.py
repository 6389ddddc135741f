"""The `auto` and `schedule_free` methods: Schedule-Free training, with a learning rate that it chooses or is given."""

from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

from pydantic import BeforeValidator
from pydantic_core import PydanticCustomError

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.auto_declarations import DECLARED_OPTIONS, Declarations
from structlearn.arguments.used_values import IfNull
from structlearn.methods.method import Setting
from structlearn.methods.optimizer_method import OptimizerMethod, mark_auto_decay
from structlearn.methods.options import (
    Count,
    Flag,
    Fraction,
    Natural,
    NonNegative,
    Positive,
    Text,
    initial_decay,
    section,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import nn

    from structlearn.schedule_free import AutoRate, ScheduleFreeAdamW, ScheduleFreeAverage

AUTO_SETTING: Final = defaults.AUTO_SETTING


def _check_pretrained(value: Any) -> Any:
    """Raise one error, where pydantic would raise one for each allowed type."""
    is_names = isinstance(value, list | tuple) and all(isinstance(name, str) for name in value)
    if value is None or isinstance(value, bool) or is_names:
        return value
    raise PydanticCustomError(
        "pretrained_type", "Input should be true, false or a list of module names, such as ['encoder', '0']"
    )


@section
class ScheduleFreeMethod(OptimizerMethod):
    """Options common to `auto` and `schedule_free`. Both evaluate and export an average of the weights."""

    weight_decay: NonNegative | Literal["auto"] = 0.0
    """Decoupled weight decay, as in AdamW. `auto` sets it from the validation loss."""
    decay: Literal["all", "weights"] = "all"
    """Parameters that weight decay acts on. all: every one; weights: neither biases nor the scales and shifts of
    normalizations."""

    averages_weights = True
    can_reset = False  # the average is in the optimizer's state
    can_shard = True
    depends_on_length = False

    @property
    def needs_validation(self) -> bool:
        """Whether `weight_decay` is `auto`."""
        return self.weight_decay == "auto"

    def optimizer_class(self) -> "type[ScheduleFreeAdamW]":
        """Return the class of the optimizer."""
        from structlearn.schedule_free import ScheduleFreeAdamW

        return ScheduleFreeAdamW

    def optimizer(self, parameters: "Iterable[Any]") -> "ScheduleFreeAdamW":
        """Return the optimizer for parameters or parameter groups."""
        optimizer = self._create_optimizer(parameters, initial_decay(self.weight_decay))
        mark_auto_decay(optimizer, self.weight_decay)
        return optimizer

    def _create_optimizer(self, parameters: "Iterable[Any]", weight_decay: Any) -> "ScheduleFreeAdamW":
        raise NotImplementedError


@section
class auto(ScheduleFreeMethod):
    """Schedule-Free training with matrix steps. It needs no learning rate, schedule, length or value of the loss.

    **Direction.** A weight matrix takes Adam's step, without momentum, in the eigenbasis of its gradients (SOAP, Vyas
    et al. 2024), in blocks of up to 160. Both axes are rotated if the first step multiplies the average weight by at
    least 16 rows (samples, tokens or pixels, of all accumulated batches and ranks). A model that you compile yourself,
    or parameters without their model, count as 1,024 rows a rank, and the first step says so. Under a run's
    `compute.compile` the rows are counted. Embeddings, vectors, adapters and trained layers keep Adam's direction. So
    does a matrix that is eight times longer than wide, in a layer that is not one of torch's, since it may be a table.
    The gradient is clipped at twice its highest recent norm.

    **Layers.** Each layer counts as trained or as new. It is trained if a weight matrix has a stronger direction than
    random draws have, and new if its values look like an initialization. Other layers follow a neighbor. The first step
    reports the result, `optimizer.explain()` returns it for each parameter, and the option `pretrained` replaces it.
    A layer that training has hardly changed counts as new, and so can a trained one without a bias. An initialization
    with structure, such as a bilinear upsampling kernel, counts as trained.

    **Rate.** For either kind of layer, let w be the median root mean square of its initial matrices, and d their
    typical shorter side. Frozen layers do not count.

    - New parameters get the lowest of w, 0.2 b / sqrt(d) and 0.015.
    - In a model without trained matrices or an opponent, a matrix with n inputs gets the lower of w and
      0.2 b / sqrt(n) instead. For a convolution, n is its input channels times its kernel's size, but at least the n of
      the model's typical matrix or convolution. For a matrix of a layer that is not one of torch's, n is its longer
      side. n is at least 32, and pruning does not change it.
    - The batch factor b is sqrt(rows / d), or with layer normalization sqrt(rows / (12 d)), but at most 1. It is 1
      beside trained matrices, and if the rows cannot be counted, as in a model that you compile yourself.
    - Beside trained matrices, new parameters get at most 3 / n, where n is their typical number of input features or
      channels, and beside frozen ones 6 / n. Adapters, such as LoRA's, get at most 0.5 / n.
    - Trained layers get 0.003 w (with BatchNorms: 0.012 w), but no more than the lower of 0.2 / sqrt(d) and 0.015.
    - If one new linear layer holds the only trainable matrix, as in a linear probe, it gets 0.2 / sqrt(1 + s). Here s
      is the mean squared norm of its inputs in the first step, but at most their number. A model that you compile
      yourself does not show these inputs, and gets the rate of other new layers.
    - The rates warm up over 10 steps. With a new layer normalization they take d / 3 if that is more, unless trained
      matrices take steps. The first step says so if the training is known to be shorter.
    - A new embedding table gets 0.001 sqrt(rows) times its own root mean square, if that is more than new biases get.
      The factor is at most 0.1, and at least 0.025 in a model without new matrices.
    - The rates are divided by sqrt(1 + step / 1000).
    - While successive gradients oppose each other, as with very large batches, Schedule-Free's beta rises from 0.8.
      The default weight decay falls with 1 - beta. Above a beta of 0.96, the rates fall with the root of 1 - beta.
      That decay also fades while successive gradients agree.

    **Ranks.** Under `local_sgd`, `gossip` and `async_mean`, each of N ranks divides its step by its own noisy
    gradients, so their mean step is shorter than that of all-reduce. The rates of all layers are therefore multiplied
    by sqrt(N / (1 + (N - 1) (T - 1) / 64)), and the weight decay is divided by that factor.

    - T is the number of steps in which the exchange mixes the ranks: 1 for `async_mean`, `tau` for local SGD, and about
      4 / `rho` for gossip, or more on a ring. It comes from the options, so a slow link does not lower the factor.
    - A sharded group counts as one rank. The factor follows when the ranks change, but the matrix steps stay those of
      the first step. The rows in the batch factor b are those of one rank.
    - With T of 65 or more, an outer step, a parameter server or the exchange `none`, there is no factor, and a rank
      counts only its own rows. Nor is there a factor against an opponent. `averaged_ranks` replaces these choices.
    - While gossip corrects the gradients for skewed data, there is a factor only if every rank is a neighbor of every
      other. By default, that holds for up to five ranks.

    **Recovery.** The gradient is checked every 16 steps (at first every 4), and the averaged weights are copied every
    64. If the gradient is not finite, or 1,000 times its usual size in two successive steps, training continues from
    that copy with a third of the rate, at most five times. No batch is repeated. Of that copy, large tensors are kept
    in the CPU's memory.

    The state takes 12 bytes a parameter, plus the matrices that rotate the gradients into their eigenbases. That makes
    13.2 bytes for GPT-2 124M, and more for narrow layers.

    **16-bit weights and sparse gradients.** Steps of bfloat16 and float16 weights are computed in float32, and their
    rounding errors are carried over to the next step. Changes from penalties or from other ranks are still rounded to
    16 bits. With sparse gradients, a step changes only the rows in use.

    In your own loop, the notes of `schedule_free` apply, and:

    - Call `run.optimizer()` without arguments. `run.learning_rate` is the rate of the trained layers, or without any
      that of new biases. Setting the logger `structlearn` to WARNING hides the first step's message.
    - A scheduler, or an `lr` that the script sets, is ignored with one warning, whereas the `schedule` of a run's
      configuration multiplies the rates. But an `lr` of 0 freezes a parameter group, and a group whose `lr` is more
      than a hundredth of the highest one gets that fraction of the rate.
    - Two optimizers train against each other if the backward pass of one goes through the other's model, which takes no
      step from it, and is called both on the first model's outputs and on data: a GAN, or an actor and its critic. Beta
      is then 0.1, all new parameters get a tenth of the first rate above, and a warning says so. `adversarial`
      replaces this guess. Cooperating models that step in turn can be mistaken for such a pair if one of them is
      compiled, is frozen during the other's step, or has a torch optimizer.
    - Any loss will do, and so will your own clipping.
    - Warm-up and average start again when unfrozen or added parameters more than double the trained weights.
    - The ranks of DistributedDataParallel must have the same kind of device, or rounding lets their weights drift.
    """

    name: Literal["auto"] = "auto"
    weight_decay: NonNegative | Literal["auto"] | None = None  # type: ignore[assignment]
    """Decoupled weight decay, for the parameters that `decay` names. null: 0.1 for the matrices of new layers,
    except a linear probe. If a new embedding table gets a higher rate than other layers, each of its vectors decays
    only in the steps that use it, with a weight decay of 0.2 for each step that it has missed, up to three. The value
    `auto` sets the decay from the validation loss."""
    pretrained: Annotated[Flag | tuple[Text, ...] | None, BeforeValidator(_check_pretrained)] = None
    """The layers that count as trained. true: all, even a new head; false: none; a list: those within these modules,
    named as in `model.named_modules()` or by patterns with `*`. null: each layer is judged by its weights."""
    adversarial: Annotated[Flag | None, IfNull(reason="the model has no opponent")] = None
    """Whether the model trains against another one, as in a GAN. null: in your own loop, this is detected."""
    lr_scale: Positive = 1.0
    """A factor on all the learning rates that `auto` chooses. To tune it, try both directions: 0.5 and 2 for a model
    that trains from scratch, and 0.3 and 3 for fine-tuning. Try 0.3 if `auto` reports a divergence. In a run
    that prunes a wide `mlp` by `scalp` without a `target`, the default is (width / 128)^0.75, up to 4."""
    averaged_ranks: Annotated[Count | None, IfNull(reason="the rates have no factor for other ranks")] = None
    """The number of ranks that take their own steps and average their weights, in place of what the exchange says. The
    factor for the ranks is then its root, however slowly they mix; 1 turns it off. null: it follows the exchange."""

    chooses_lr = True

    @property
    def declares_pretrained(self) -> bool | None:
        """Whether `pretrained` names any layer."""
        return None if self.pretrained is None else bool(self.pretrained)

    def options_for_barely_trained(self) -> dict[str, object]:
        """Treat such weights as new ones, unless `pretrained` is given."""
        return {"pretrained": False} if self.pretrained is None else {}

    def _create_optimizer(self, parameters: "Iterable[Any]", weight_decay: Any) -> "ScheduleFreeAdamW":
        from structlearn.schedule_free.auto_optimizer import AutoOptimizer

        has_default = self.weight_decay in {None, "auto"}
        return AutoOptimizer(parameters, weight_decay=weight_decay or 0.0, has_default_decay=has_default)

    def act(self, model: "nn.Module", setting: Setting) -> "AutoRate":
        """Return the hook that chooses the rate, recovers from divergence, and provides the average."""
        from structlearn.schedule_free import AutoRate

        declared = Declarations(**{name: getattr(self, name) for name in DECLARED_OPTIONS})
        hook = AutoRate(model, pretrained=setting.trained, ranks=setting.ranks, declared=declared)
        hook.planned_steps = setting.steps
        return hook


@section
class schedule_free(ScheduleFreeMethod):
    """Schedule-Free AdamW (Defazio et al. 2024), with the defaults of its authors: a learning rate, but no schedule.

    Gradients are computed at the training weights, and the result is their running average. There is no
    `optimizer.train()` or `optimizer.eval()` to call.

    - `run.export_model()` and `run.model.state_dict()` have the average. So has the model itself from `eval()` to
      `train()`, for `generate`, submodules and copies too; that takes one more copy of the weights. A loop that trains
      in evaluation mode gets the average only without gradients.
    - In training mode, the parameters and copies of the model have the training weights. `optimizer.state_dict()` holds
      these too, for an exact resume. Loading other weights into the model starts a new average.
    - BatchNorm statistics are recomputed for the average, on the process's latest 1,024 training samples (at most 128
      MiB). That takes forward passes, in the first `eval()` or `state_dict()` after a step. No state dict holds these
      samples, so the statistics differ slightly within 1,024 samples after a resume. Frozen BatchNorms keep theirs.
      A script that reads the `state_dict()` at least every fourth step, as for an EMA, gets the running statistics.
    - With `schedule_free`, keep the parameters in float32: 16 bits round the average away. Autocast is fine.
    """

    name: Literal["schedule_free"] = "schedule_free"
    lr: NonNegative = defaults.SCHEDULE_FREE_LR
    """Learning rate."""
    betas: tuple[Fraction, Fraction] = defaults.ADAM_BETAS
    """Weight of the average in the point at which gradients are computed, and decay rate of the squared gradients."""
    eps: Positive = defaults.ADAM_EPS
    """Small number added to the denominator of the step."""
    warmup_steps: Natural = 0
    """Steps over which the learning rate rises linearly."""
    r: NonNegative = 0.0
    """Step t has the weight t^r in the average."""

    def _create_optimizer(self, parameters: "Iterable[Any]", weight_decay: Any) -> "ScheduleFreeAdamW":
        options = {name: getattr(self, name) for name in ("lr", "betas", "eps", "warmup_steps", "r")}
        return self.optimizer_class()(parameters, weight_decay=weight_decay, **options)

    def act(self, model: "nn.Module", setting: Setting) -> "ScheduleFreeAverage":
        """Return the hook that provides the average."""
        from structlearn.schedule_free import ScheduleFreeAverage

        return ScheduleFreeAverage(model)

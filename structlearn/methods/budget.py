"""The `budget` method: structured pruning to a given size."""

import pkgutil
import re
from collections.abc import Callable
from dataclasses import InitVar
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeGuard

from pydantic import Field, JsonValue, PlainSerializer, PlainValidator, WithJsonSchema
from pydantic_core import PydanticCustomError

from structlearn.arguments.sizes import ALL_UNITS, UnitKind
from structlearn.arguments.used_values import IfNull
from structlearn.methods.declarations import Copies, Examples
from structlearn.methods.facts import Context, MethodFacts, OptionProblems
from structlearn.methods.method import Setting
from structlearn.methods.options import IMPORT_PATH, Flag, section
from structlearn.methods.size_target import AnySize, SizeTarget
from structlearn.methods.unit_pruning import UnitRemoval, units_field

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from structlearn.budget import BudgetPruner
    from structlearn.regularizers import Regularizer
    from structlearn.structure import Structure


def _check_criterion(given: Any) -> Any:
    if callable(given) or (isinstance(given, str) and (given in ("norm", "random") or is_import_path(given))):
        return given
    raise PydanticCustomError(
        "criterion", "give norm, random, module:function, or in Python the function; null is the Taylor importance"
    )


def is_import_path(criterion: object) -> TypeGuard[str]:
    """Return whether a criterion names the user's code, which has to be imported."""
    return isinstance(criterion, str) and re.fullmatch(IMPORT_PATH, criterion) is not None


def _criterion_name(given: Any) -> str:
    return given if isinstance(given, str) else getattr(given, "__name__", type(given).__name__)


CriterionOption = Annotated[
    str | Callable[..., Any],
    PlainValidator(_check_criterion),
    PlainSerializer(_criterion_name),
    WithJsonSchema({"type": "string"}),
]


@section
class budget(UnitRemoval, SizeTarget):
    """Prune the model to a given size early in training, then fine-tune it.

    Give one of `flops`, `parameters` and `latency`. Each cut removes the units with the least Taylor importance
    (Molchanov et al. 2019) for their cost. Counted sizes end at most 5 % below the budget, unless the widths are too
    coarse for that, and never above it. An impossible budget is refused before training.

    A complex parameter counts as two. FFTs count among the FLOPs, but units that pass through one are not pruned. FLOPs
    are those of a batch of one sample. If the inputs' first axis does not hold separate samples, as with a graph's
    nodes, the FLOPs of the whole batch are divided by its length.

    It says at the start how much it can remove, and why the largest other parts stay. After the last cut it lists the
    widths before and after, each under the first layer of its dependency group. So does any method with a `target`. In
    your own loop, these messages go to the logger `structlearn` if it shows INFO, and otherwise to stderr, unless you
    have raised that logger's level.

    If a model with BatchNorm is trained from scratch by `auto` or an optimizer like Adam, each unit also has a learned
    scale with an L1 penalty until the last cut, so that weak units fade. The scales are multiplied into the weights.

    In a pretrained model, the next layers replace removed units by their least-squares prediction from the remaining
    ones, fitted on 128 training samples. Frozen, shared and grouped weights are left as they are, and so are layers
    with over 8,192 inputs.

    In a run:

    - The selected model comes from the epochs after the last cut, and early stopping counts only these.
    - Keep your learning-rate schedule. On resume, more `epochs` add fine-tuning, and fewer bring the remaining cuts
      forward.
    - If a callback or halving ends the run before its last cut, the run and its export say that it is above its budget.

    With `prepare`:

    - It needs an `example`, and the number of `steps`.
    - Before the last cut, `export_model()` prunes its copy to the budget at once and warns.
    - `state_dict()` holds no training samples, so a cut within 128 samples after a resume can differ slightly from that
      of an uninterrupted training.
    - Give `multiple_of=8` if you are warned about narrow convolutions. On a CPU, torch 2.16 can crash in the backward
      pass of a strided 1x1 convolution with 2 to 7 input channels, if it is compiled or channels-last. A run avoids
      this by itself.
    """

    name: Literal["budget"] = "budget"
    sizes: Annotated[tuple[AnySize, ...], Field(max_length=16)] = ()
    """Several sizes from one run, the largest first. The model is pruned to each and fine-tuned in turn. They are
    FLOPs, unless `parameters` or `latency` is given, which is then the last size. A run trains each size for all its
    `epochs` or `steps`, restarts the schedule, and keeps each size's best epoch. Its length cannot change on resume,
    early stopping applies to the last size only, and halving is refused. `prepare` divides its `steps` evenly among the
    sizes, and `export_model(size)` returns a size's model after its last step."""
    distill: Flag | None = None
    """Learn from the unpruned model, as with the regularizer `distill` and its defaults. This costs a forward pass of
    that model in every step, and checkpoints hold it. If the output layer is new, the teacher is copied right before
    the first cut, and fades out over each size's steps. Otherwise it has the initial weights, and from the first cut on
    also teaches the inputs of all linear and convolutional layers: the mean of log(1 + relative squared error), with a
    factor that falls from 15 to 0 over each size's steps. These inputs stay in memory until the loss, also under
    activation checkpointing. The teacher counts less on each sample and batch whose targets the model predicts better,
    so the data may differ from those that it was trained on. null: true for a pretrained model, unless it has another
    teacher, distillation would be refused, it is sharded, its outputs cannot be compared with the targets, or `prepare`
    has a `criterion` other than the cross-entropy and no `task`."""
    units: Annotated[tuple[UnitKind, ...], *units_field(*ALL_UNITS)] = ALL_UNITS
    """What may be removed. channels: those of convolutions, linear and recurrent layers. heads: attention heads; with
    grouped queries, a key and value head with all its query heads. width: channels under LayerNorm, RMSNorm or
    GroupNorm, such as a transformer's embedding width. blocks: whole residual blocks, but not the first attention layer
    of a list, from which caches take their length. A resumed training keeps the kinds that it began with."""
    uniform: Flag = False
    """Keep all layers alike, and the heads in proportion to the width, so that `from_pretrained` of transformers can
    load the model. This can cost accuracy, and with few heads the possible widths are coarse: a model with two key
    heads keeps all or half of its width. false: each layer finds its own size, and `structlearn.load_pruned` loads the
    model."""
    criterion: Annotated[CriterionOption | None, IfNull(rule="Taylor importance")] = None
    """How units are scored. norm: by the L1 norm of their incoming weights; random: at random. Both give each layer
    the same sum of scores, so the layers' costs largely decide their widths.

    Or your own importance of units, as `module:function`, or in Python the function. It is called for each dependency
    group, and returns a tensor with a finite, non-negative score for each unit. The lowest scores go first. A group
    with a larger sum of scores for its cost keeps more units, and one with only zeros is ranked by its weights. The
    names of the function's parameters say what it gets. Each tensor is a copy, with the units on its first axis:

    - `weights`, [units, n]: the incoming weights, without biases. Layers whose outputs are added stand side by side.
    - `outgoing`, [units, n]: the weights of the layers that read the units.
    - `scales`, [units, n]: the weights of the units' normalizations, such as a column for each BatchNorm.
    - `gradients`, `outgoing_gradients`, `scale_gradients`: the gradients of these three.
    - `activations`, [units, samples, ...]: the inputs of the first linear or convolutional layer that reads the units,
      so after any activation function and pooling, for about 128 training samples.
    - `name`: the name of the group's first layer.

    A group that lacks a tensor is an error, unless the parameter has a default. The function is tried before training,
    and rank 0 calls it at each cut, on the consensus model. If it takes gradients, all ranks call it in every second or
    fourth step instead. These scores are summed over steps and ranks, and each cut halves the sums so far. A criterion
    turns off the learned scales, and leaves the schedule, merging and distillation as they are. It cannot be used with
    a sharded model. null: the Taylor importance."""
    criterion_options: Annotated[dict[str, JsonValue] | None, IfNull(reason="the criterion gets no options")] = None
    """Further keyword arguments of a custom `criterion`, which a sweep can vary."""
    copies: InitVar[Copies] = None
    """In your own loop: the copies of the model that are pruned with it, such as an average or a target network. Each
    is a module that is or holds a copy, or a list of tensors in the order of the parameters, the trainable ones or the
    `state_dict`. Such a list is pruned in place. If the script replaces the list, give a function that returns it:
    ``lambda: ema.shadow_params``. For an optimizer of several modules, a copy is a list with one module for each. None:
    `structlearn.optimizer` searches the process for modules with the model's class and weights. A list, even an empty
    one, turns that search off.

    To resume a list, write ``shadow[:] = saved``, so that it stays the same list. If a copy's weights come from a
    safetensors file, load them after the optimizer's state. A copy that the search must find has to be created before
    the model is loaded, and loaded after it."""
    examples: InitVar[Examples] = None
    """In your own loop: further calls that must keep working, with outputs of the same shapes. Each is a batch, a tuple
    or dict of arguments, or a function that takes a model and returns outputs: ``lambda model: model.decode(z)``. They
    run on copies in evaluation mode. The units that they need stay whole, and a budget that needs these is refused.
    None: copies are called with other values of the arguments, and through other methods. A list, even an empty one,
    turns that search off.

    If no call reaches a layer, the units whose number fits its sizes stay whole. So does an autoencoder's latent.
    A budget that needs them is refused too, unless no method of the model names that layer.
    A mixture of experts is traced with a larger batch, to reach its experts."""

    can_shard = True

    def __post_init__(self, copies: Copies, examples: Examples) -> None:
        # Under their own names, where `dataclasses.replace` looks for them.
        vars(self).update(copies=copies, examples=examples)

    @property
    def declared_copies(self) -> Copies:
        """The option `copies`."""
        return vars(self).get("copies")

    @property
    def declared_calls(self) -> Examples:
        """The option `examples`."""
        return vars(self).get("examples")

    @property
    def size_target(self) -> SizeTarget:
        """The size to prune to."""
        return self

    @property
    def why_prepare(self) -> str:
        """The option that `structlearn.optimizer` cannot follow, if any."""
        if self.distill:
            return "changes the loss with distill=True"
        return "keeps a model for each of its sizes" if len(self.target_sizes()) > 1 else ""

    def _earlier_sizes(self) -> tuple[float | str, ...]:
        return self.sizes

    def own_problems(self, context: Context) -> OptionProblems:
        """Refuse the options that need a whole model on one device, if it is sharded, and a script's in a run."""
        yield from super().own_problems(context)
        for option in ("copies", "examples"):
            if not context.is_own_loop and getattr(self, option) is not None:
                yield option, "only structlearn.optimizer and structlearn.prepare take it; leave it out of a run"
        if self.criterion_options and not (callable(self.criterion) or is_import_path(self.criterion)):
            yield "criterion_options", "there is no custom criterion to take them; give one, or leave them out"
        if self.distill and context.task == "custom":
            yield "distill", "true compares predictions, which the outputs of a custom task need not be; leave it out"
        for option in ("distill", "latency", "criterion"):
            if context.sharded_by and getattr(self, option):
                yield option, f"it needs a whole model on one device, but {context.sharded_by} splits it; leave one out"

    def problems_beside(self, other: MethodFacts, context: Context) -> OptionProblems:
        """Refuse `distill` beside a second teacher, or several output layers."""
        if self.distill and other.has_teacher:
            reason = f"it has a teacher already ({context.locate(other, 'teacher')})"
            yield "distill", f"true makes the uncut model teach the model, but {reason}; leave one out"
        if self.distill and other.has_heads:
            reason = f"{context.label(other)} trains several output layers"
            yield "distill", f"true needs one output, but {reason}; leave one out"

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer | None":
        """Attach the distillation from the uncut model."""
        from structlearn.regularizers import SelfDistillation, distillation_obstacle

        optional = self.distill is None
        if self.distill is False or (
            optional and (setting.is_task_assumed or setting.will_shard or distillation_obstacle(model, setting.task))
        ):
            return None
        distillation = SelfDistillation(model, task=setting.task, optional=optional)
        distillation.decide(pretrained=setting.is_pretrained(model), example=setting.inputs)
        return distillation

    def prune(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "BudgetPruner":
        """Return the pruner for the model."""
        from structlearn.budget import BudgetPruner
        from structlearn.budget.baseline_criteria import CRITERIA
        from structlearn.budget.criterion_pruner import CriterionPruner
        from structlearn.pruning.criterion import UnitCriterion

        limit, schedule = self.limit_and_schedule(structure, setting, uniform=self.uniform)
        if self.criterion is None:
            pruner = BudgetPruner(limit, schedule)
        else:
            function = pkgutil.resolve_name(self.criterion) if is_import_path(self.criterion) else self.criterion
            if isinstance(function, str):
                function = CRITERIA[function]
            pruner = CriterionPruner(limit, schedule, UnitCriterion(function, self.criterion_options), setting.example)
        pruner.adapt(pretrained=setting.is_pretrained(structure.model))
        return pruner

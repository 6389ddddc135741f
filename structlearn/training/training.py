"""One interface for all methods, around any training loop."""

from __future__ import annotations

import copy
import logging
import warnings
import weakref
from contextlib import contextmanager
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from structlearn.alrao import Alrao
from structlearn.checks import check_choice
from structlearn.methods.alrao import AllRates
from structlearn.methods.method import Method, Setting, Task
from structlearn.methods.sparsity import Sparsity
from structlearn.methods.unit_pruning import UnitPruning
from structlearn.process_group import Collectives
from structlearn.pruning.cut_decision import Decision, decide_cut
from structlearn.regularizers import Regularizer, Regularizers
from structlearn.seeding import seed_for
from structlearn.sparse.optimizer_state import reset_optimizer_state
from structlearn.sparse.weight_scores import checked_samples
from structlearn.structure import Plan, Structure, verify
from structlearn.structure.cut_copies import deep_copy
from structlearn.structure.plan import plan_between
from structlearn.torch_utils.example_inputs import Example, arguments_to_device, example_arguments
from structlearn.training.alrao_sync import EvidenceAllReduce, broadcast_value
from structlearn.training.bypass_guard import ManualUpdateDetector, reserve_for_optimizer, reserve_until_optimizer
from structlearn.training.compatibility import (
    attribute_errors_to,
    check_methods,
    check_optimizer,
    check_options,
    is_scaled,
    methods_needing_optimizer,
)
from structlearn.training.model_copies import ModelCopies
from structlearn.training.optimizer_hooks import OptimizerHooks
from structlearn.training.plain import export_verified
from structlearn.training.task_losses import TASK_LOSSES, Criterion, InferredTaskLoss
from structlearn.weight_decay import make_param_groups, no_decay_parameters

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from structlearn.pruning import Pruner
    from structlearn.sparse import Sparsifier
    from structlearn.sparse.weight_scores import Batches
    from structlearn.step_hook import Acting
    from structlearn.structure import Cut
    from structlearn.weight_decay import Decay


class Epoch(NamedTuple):
    """Result of :meth:`Training.end_epoch`."""

    changed: bool
    """Whether units were removed. Recreate any wrapper (DistributedDataParallel) then, or its next steps fail."""
    best: bool
    """Whether this was the best epoch so far: keep a copy of the model, by :meth:`Training.export_model`.

    With a pruning method, only fine-tuning epochs count.
    """
    phase: str
    """``pruning``, ``fine_tuning`` or ``done``; empty without a pruning method."""


def prepare(
    model: nn.Module,
    *methods: Method,
    example: Example | None = None,
    batches: Batches = (),
    task: Task | None = None,
    criterion: Criterion | None = None,
    samples: int | None = None,
    trained: bool | None = None,
    seed: int | None = None,
    inplace: bool = False,
    resuming: bool = False,
) -> Training:
    """Prepare a model for training with any methods of :mod:`structlearn.methods`.

    In any training loop::

        run = structlearn.prepare(net, m.alrao(), m.shade(strength=1e-4), example=images[:2])
        optimizer = run.optimizer()
        for x, y in batches:
            run.loss(run.model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        model = run.export_model()

    The order of the methods does not matter.

    Args:
        model: The model, on any device. It is not modified, except with `inplace`.
        *methods: The methods, each with its options.
        example: An input batch, or a tuple or dict of the model's arguments. Methods that change or trace the layers
            need one.
        batches: Pairs of inputs and targets, on which `snip` and `obd` score weights and `swa` recomputes BatchNorm
            statistics. The first inputs are the default for `example`.
        task: The task, which determines the loss: cross-entropy, or the mean squared error. In a "sequence", each
            position has a class, on the last axis. By default the shapes decide between classification and sequence;
            if they are ambiguous, or the targets are not classes, the loss raises an error.
        criterion: A custom loss, called with the model's outputs and the targets.
        samples: Number of training samples, for strengths that are defined relative to a prior.
        trained: Whether the model is pretrained, so that methods preserve its function; by default this is detected
            from its weights.
        seed: Seed for the methods' random numbers; by default they come from torch's global generator.
        inplace: Modify the given model instead of a copy.
        resuming: Do not prune weights now, because :meth:`Training.load_state_dict` will load the masks.

    Raises:
        ValueError: a method is incompatible with the model, or with another method.
    """
    if task is not None:
        check_choice("task", task, TASK_LOSSES)
    batches, example = checked_samples(batches, example)
    inputs = tuple(example) if isinstance(example, list) else example
    setting = Setting(
        task or "classification", samples, inputs, trained, batches=None if batches in ((), []) else batches
    )
    check_methods(methods, criterion=criterion is not None)
    check_options(methods, model, setting)
    loss = InferredTaskLoss() if task is None and criterion is None else criterion
    run = Training(model if inplace else deep_copy(model, model), methods, setting, criterion=loss, seed=seed)
    if run.sparsifier is not None and not resuming:
        run.next_level(batches)
    run.refuse_bypass()
    return run


class Training:
    """A model with its methods, and their hooks on its optimizer. :func:`prepare` creates one.

    Layers are converted and regularizers attached immediately. The structure, pruners and penalties are created with
    the optimizer, so move the model to its device before that.

    Everything else runs in the optimizer's own hooks, right before and right after each step. So gradient accumulation,
    clipping, a GradScaler, and wrappers such as Lightning's work unchanged.

    The ranks of a torch.distributed group are assumed to train one model synchronously (DistributedDataParallel).

    Args:
        model: The model; it is modified in place.
        methods: The methods, in any order.
        setting: Information about the task and the data.
        criterion: The loss function; None: that of the task.
        seed: Seed for the methods' random numbers; None: use torch's global generator.
    """

    model: nn.Module
    """The model to train; it takes the same arguments as the one that was given."""
    structure: Structure | None = None
    """The model's dependency groups, if a method prunes; for a pruner, available once there is an optimizer."""
    pruner: Pruner | None = None
    sparsifier: Sparsifier | None = None
    """The masks, and what each level has kept, if a method prunes single weights."""

    def __init__(
        self,
        model: nn.Module,
        methods: Sequence[Method],
        setting: Setting,
        *,
        criterion: Criterion | None = None,
        seed: int | None = None,
    ) -> None:
        self._custom_loss = criterion is not None and not isinstance(criterion, InferredTaskLoss)
        check_methods(methods, criterion=self._custom_loss)
        self.methods = sorted(methods, key=lambda each: each.last - each.first)
        self.setting, self._seed = setting, seed
        self._criterion = criterion or TASK_LOSSES[setting.task]
        for each in self.methods:
            with attribute_errors_to(each), self._fork_method_rng(each, model):
                model = each.convert(model, setting)
        self.model = model
        self._has_forward = "forward" in vars(model)
        self.regularizers = Regularizers([made for each in self.methods if (made := self._attach_regularizer(each))])
        self.acting: list[Acting] = []
        self._copies = ModelCopies(model)
        self._optimizer: Optimizer | None = None
        self._manual_updates = ManualUpdateDetector(model, "")
        self._last_outputs: weakref.ref[Tensor] | None = None
        self._epochs, self._best_score = 0, -inf
        self._initial_lrs: list[dict[str, Any]] = []
        for each in (each for each in self.methods if isinstance(each, Sparsity)):
            with attribute_errors_to(each, model):
                self.structure = Structure(model, self._example_on_device())
                self.sparsifier = each.sparsifier(self.structure, setting, seed)

    def _attach_regularizer(self, method: Method) -> Regularizer | None:
        with attribute_errors_to(method, self.model):
            return method.attach(self.model, self.setting)

    @contextmanager
    def _fork_method_rng(self, method: Method, model: nn.Module) -> Iterator[None]:
        """Seed torch's generator with the method's own stream within the block, if there is a seed."""
        if self._seed is None:
            yield
            return
        with torch.random.fork_rng({each.device for each in model.parameters() if each.is_cuda}):
            torch.manual_seed(seed_for(self._seed, method.stream))
            yield

    # --- the optimizer ---------------------------------------------------------------------------------

    def refuse_bypass(self) -> None:
        """Make it an error to train the model without :meth:`optimizer` or :meth:`begin`, if methods need them."""
        if methods := methods_needing_optimizer(self.methods, self.regularizers):
            reserve_until_optimizer(self.model, methods)
            self._manual_updates = ManualUpdateDetector(self.model, methods)

    def optimizer(
        self, make: Callable[..., Optimizer] | None = None, *, decay: Decay = "all", **options: Any
    ) -> Optimizer:
        """Create the model's optimizer, with the hooks of all methods on its steps.

        Args:
            make: An optimizer class or factory, called with the parameters and `options`. The default is Alrao's if
                that is among the methods; otherwise SGD, with the learning rate 1 for scaled layers
                (:mod:`structlearn.scala`), or else 0.02 with the momentum 0.9.
            decay: Parameters that the option `weight_decay` applies to: "all", or "weights", which excludes biases and
                normalization layers.
            **options: Options of the optimizer.

        Raises:
            ValueError: the optimizer is incompatible with the methods, or lacks parameters of the model.
        """
        if isinstance(make, Optimizer):
            raise TypeError(  # its parameters may not be the prepared model's
                f"run.optimizer makes the optimiser itself; give the class and its options: "
                f"run.optimizer(torch.optim.{type(make).__name__}, lr=...)"
            )
        rates = next((each for each in self.methods if isinstance(each, AllRates)), None)
        if rates is not None:
            if make is not None or options or decay != "all":
                raise ValueError(f"{rates.name} has an optimiser of its own; call optimizer() without arguments")
            seed = int(torch.randint(2**62, ())) if self._seed is None else seed_for(self._seed, "rates")
            return self.begin(rates.optimizer(self.model, seed))
        if make is None:
            make = SGD
            usual = {"lr": 1.0} if any(map(is_scaled, self.methods)) else {"lr": 0.02, "momentum": 0.9}
            options = usual | options
        trained = [each for each in self.model.parameters() if each.requires_grad]
        return self.begin(make(make_param_groups(trained, no_decay_parameters(self.model, decay)), **options))

    def begin(self, optimizer: Optimizer, samples: Callable[[], Example] | None = None) -> Optimizer:
        """Register the methods' hooks on an optimizer that was created for :attr:`model`, and return it.

        Args:
            optimizer: The optimizer.
            samples: Returns typical inputs, for a trial pruning and for `absorb`; by default the example.
        """
        if self._optimizer is not None:
            raise ValueError("this training has an optimiser already; prepare the network again for another one")
        check_optimizer(optimizer, self.model, self.methods)
        self._samples = samples or self._example_on_device
        for each in self.methods:
            if isinstance(each, UnitPruning):
                with attribute_errors_to(each, self.model):
                    self.structure = Structure(self.model, self._example_on_device())
                    self.pruner = each.prune(self.structure, self.setting, optimizer)
                    typical = self._samples()
                    verify(self.model, typical[:2] if isinstance(typical, Tensor) else typical)
        early: list[Acting] = [EvidenceAllReduce(self.model)] if isinstance(self.model, Alrao) else []
        late: list[Acting] = []
        for each in self.methods:
            with attribute_errors_to(each, self.model):
                if (made := each.act(self.model, self.setting)) is not None:
                    self.acting.append(made)
                    (late if each.last else early).append(made)
        if self.sparsifier is not None:  # masks hold for what penalties add, and for what is clipped and averaged
            self.sparsifier.begin(early + late, Collectives(self._model_device()))
            early.append(self.sparsifier)
        self._optimizer = optimizer
        self._initial_lrs = [{"lr": copy.copy(each["lr"])} if "lr" in each else {} for each in optimizer.param_groups]
        OptimizerHooks(optimizer, self.regularizers, self.pruner, early + late)
        optimizer.register_step_post_hook(self._manual_updates.stop)
        reserve_for_optimizer(optimizer)
        return optimizer

    def _model_device(self) -> torch.device:
        return next(self.model.parameters()).device

    def _example_on_device(self) -> Example:
        given, device = self.setting.example, self._model_device()
        return (
            given.to(device)
            if isinstance(given, Tensor)
            else arguments_to_device(example_arguments(self.model, given), device)
        )

    # --- one step --------------------------------------------------------------------------------------

    def loss(self, outputs: Any, targets: Any) -> Tensor:
        """Return the loss of a batch, including the methods' terms; call backward on it.

        In evaluation mode it is the task's loss alone.

        Args:
            outputs: The outputs of :attr:`model`.
            targets: Regression values or class indices; or class probabilities, in the shape of the outputs.
        """
        if not isinstance(outputs, Tensor) and not self._custom_loss:
            raise TypeError(
                f"the loss of a {self.setting.task} takes one tensor of answers, and got an object of the type "
                f"{type(outputs).__name__}; give it that tensor alone, or your own loss: prepare(..., criterion=...)"
            )
        if not self.model.training:
            if torch.is_grad_enabled() and isinstance(outputs, Tensor) and outputs.requires_grad:
                raise RuntimeError(
                    "the network is in evaluation mode, where methods do nothing; call run.model.train()"
                )
            return self._criterion(outputs, targets)
        self._check_ready()
        if isinstance(outputs, Tensor):
            if self._last_outputs is not None and self._last_outputs() is outputs:
                raise RuntimeError("loss was called twice for one answer of the network; keep its result")
            self._last_outputs = weakref.ref(outputs)
        task: Criterion = self.model.loss if isinstance(self.model, Alrao) else self._criterion
        if isinstance(task, InferredTaskLoss):  # by the targets as given, before they are smoothed
            task = task.criterion(outputs, targets)
        elif isinstance(self._criterion, InferredTaskLoss) and targets.is_floating_point():
            self._criterion.criterion(targets, targets)  # refuses a regression; each of Alrao's heads has this shape
        targets, heard = self.regularizers.targets(targets), self.regularizers.heard
        loss = self.regularizers.added(task(outputs, targets), targets)
        # A loss that is only logged does not count for the step. torch.compile cannot trace the hook that shows it.
        if self.regularizers.each and loss.requires_grad and not torch.compiler.is_compiling():
            self.regularizers.heard = heard
            loss.register_hook(lambda _: setattr(self.regularizers, "heard", True))
        return loss

    def _check_ready(self) -> None:
        """Raise RuntimeError if there are methods, and no optimizer that calls them."""
        if self.methods and self._optimizer is None:
            raise RuntimeError(
                "the methods act around the steps of an optimiser that run.optimizer(...) has made, and there is none "
                "yet; call it before the first step"
            )
        if self.sparsifier is not None and not self.sparsifier.levels:
            raise RuntimeError("this training was prepared with resuming=True; load its state before the first step")

    # --- the end of an epoch ---------------------------------------------------------------------------

    def end_epoch(self, score: float) -> Epoch:
        """Report an epoch's validation score. A pruning method then removes units and updates its phase.

        In a torch.distributed group, all ranks call this, and rank 0 decides for all of them.

        Args:
            score: Validation accuracy of the current model; for a regression, the negative loss.
        """
        self._check_ready()
        self._manual_updates.check()
        if self.pruner is None:
            score = broadcast_value(float(score), self._model_device())
            best, self._best_score = score > self._best_score, max(self._best_score, score)
            return Epoch(changed=False, best=best, phase="")
        self._epochs += 1
        method = next(each for each in self.methods if isinstance(each, UnitPruning))
        decision = Decision()
        if self.pruner.phase == "pruning" and self._epochs % method.every_epochs == 0:
            decision, _ = decide_cut(self.pruner, self._samples() if method.absorb else None)
        message, score = broadcast_value([decision.as_dict(), float(score)], self._model_device())
        decision = Decision.from_dict(message)
        if decision.plan:
            self.follow(decision)
        self.pruner.after_epoch(score)
        if self._epochs == method.until_epoch:
            self.pruner.fine_tune()
        return Epoch(bool(decision.plan), self.pruner.best, self.pruner.phase)

    def next_level(self, batches: Batches = ()) -> bool:
        """Prune a lottery ticket further and restart its training. After the last level, do nothing and return False.

        Weights, running statistics, averages, the optimizer's state and its learning rate are reset. Recreate any
        scheduler and wrapper (DistributedDataParallel). In a torch.distributed group, all ranks call this.

        Args:
            batches: Batches for scores that need data; :func:`prepare` passes them for the first level.

        Raises:
            ValueError: no method prunes single weights, or they cannot be scored.
        """
        if self.sparsifier is None:
            raise ValueError("only a ticket has levels; prepare the network with methods.ticket()")
        if len(self.sparsifier.levels) == self.sparsifier.planned:
            return False
        self._manual_updates.check()
        processes = Collectives(self._model_device())
        choice = self.sparsifier.choose(batches, self._criterion, processes)
        self.follow(self.sparsifier.apply(choice, self._example_on_device(), processes))
        self.start_again()
        if self.sparsifier.levels[-1].emptied:
            remedy = ', or give scope="layer"' * any(getattr(each, "scope", "") == "global" for each in self.methods)
            logging.getLogger(__name__).warning("%s%s", self.sparsifier.levels[-1].guard_warning(), remedy)
        return True

    def start_again(self) -> None:
        """Reset the state of the optimizer and the methods, after the model was rewound to its initial weights."""
        if self._optimizer is not None:
            reset_optimizer_state(self._optimizer)
            for group, rate in zip(self._optimizer.param_groups, self._initial_lrs, strict=False):
                group.update(copy.deepcopy(rate))
        for each in self.acting:
            each.start_again()
        self._best_score = -inf

    def add_copy(self, other: nn.Module) -> None:
        """Register a copy of :attr:`model`, such as torch's AveragedModel, to be pruned whenever the model is.

        Raises:
            ValueError: it is not a copy of the model in its current shape.
        """
        self._copies.add(other)

    def drop_heads(self, best: int | None = None) -> None:
        """Remove all of Alrao's heads but one, together with their state in the optimizer and the methods.

        In a torch.distributed group, all ranks call this, and rank 0 decides for all of them. Recreate any wrapper
        (DistributedDataParallel) afterwards.

        Args:
            best: Index of the head to keep; by default the one with the highest posterior.

        Raises:
            ValueError: alrao is not among the methods.
        """
        if not isinstance(self.model, Alrao):
            raise ValueError("only alrao has several output layers; leave drop_heads out")  # noqa: TRY004
        self._check_ready()
        if self.model.only is None:
            chosen = int(self.model.switch.posterior().argmax()) if best is None else best
            self.follow(Decision(head=broadcast_value(chosen, self._model_device())))

    @property
    def head(self) -> int | None:
        """Index of Alrao's only remaining head; None while all are present, and without Alrao."""
        return self.model.only if isinstance(self.model, Alrao) else None

    @torch.no_grad()
    def follow(self, decision: Decision) -> Cut:
        """Apply a pruning decision to the model, the optimizer's state, and all methods."""
        if decision.head is not None:
            assert isinstance(self.model, Alrao)
            cut = self.model.keep(decision.head, self._optimizer)
            if self.structure is not None:
                self.structure.version += 1  # so that a pruner's penalty is made anew
            self._copies.keep(decision.head)
            self.followed(cut, {})
            return cut
        assert self.structure is not None
        shifts = decision.shift(self.structure)
        cut = (self.structure.apply if self.pruner is None else self.pruner.cut)(decision.plan, self._optimizer)
        self._copies.follow(cut, shifts)
        self.followed(cut, shifts)
        return cut

    def followed(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Notify all methods except the pruner that the model was pruned, and of the bias shifts made before."""
        self.regularizers.restructured()
        for each in self._cut_followers():
            each.absorb(shifts)
            each.follow(cut)

    def _cut_followers(self) -> list[Acting]:
        return self.acting if self.sparsifier is None else [*self.acting, self.sparsifier]

    # --- results and state -----------------------------------------------------------------------------

    def plain(self) -> nn.Module:
        """Return the trained model as a copy of plain layers, in evaluation mode: averaged, folded, without Alrao."""
        self._manual_updates.check()
        model, regularizers = deep_copy((self.model, self.regularizers), self.model)
        for each in self._cut_followers():
            each.answer(model)
        regularizers.remove()
        if not self._has_forward:  # accelerate has put one over it, which would still call the model itself
            vars(model).pop("forward", None)
        model.eval()
        try:
            model = export_verified(model, None if self.setting.inputs is None else self._example_on_device())
        except ValueError as error:
            warnings.warn(f"{error}; they stay in the network that is returned", stacklevel=2)
            model = model.best() if isinstance(model, Alrao) else model
        model.eval()
        return model

    def state_dict(self) -> dict[str, Any]:
        """Return all state, as plain values and tensors: of the model, the optimizer and the methods."""
        return {
            "methods": [each.name for each in self.methods],
            "model": self.model.state_dict(),
            "optimizer": None if self._optimizer is None else self._optimizer.state_dict(),
            "plan": None if self.structure is None else self.structure.plan.as_dict(),
            "head": self.head,
            "pruner": None if self.pruner is None else self.pruner.state_dict(),
            **({} if self.sparsifier is None else {"sparsity": self.sparsifier.state_dict()}),
            "acting": [each.state_dict() for each in self.acting],
            "epochs": self._epochs,
            "best": self._best_score,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict` into a training prepared in the same way, with its optimizer.

        Raises:
            ValueError: the methods are others, or there is no optimizer yet; or this training has removed units that
                the state has.
        """
        if state["methods"] != (names := [each.name for each in self.methods]):
            raise ValueError(
                f"this state is of a training with the methods {', '.join(state['methods']) or 'none'}, this one has "
                f"{', '.join(names) or 'none'}; prepare the network with the same ones, in the same order"
            )
        if (state["optimizer"] is None) != (self._optimizer is None):
            raise ValueError("this state needs an optimiser: call run.optimizer(...) as before, then load it")
        if self.structure is not None and (plan := plan_between(self.structure.plan, Plan.from_dict(state["plan"]))):
            self.follow(Decision(plan))
        self._manual_updates.stop()
        self._restore_heads(state.get("head"))
        self.model.load_state_dict(state["model"])
        if self._optimizer is not None:
            self._optimizer.load_state_dict(state["optimizer"])
        if self.pruner is not None:
            self.pruner.load_state_dict(state["pruner"])
        if self.sparsifier is not None:
            self.sparsifier.load_state_dict(state["sparsity"])
        for each, hook_state in zip(self.acting, state["acting"], strict=True):
            each.load_state_dict(hook_state)
        self._epochs, self._best_score = int(state["epochs"]), float(state.get("best", -inf))

    def _restore_heads(self, head: int | None) -> None:
        """Remove the heads that a saved state lacks. Raise ValueError if it has heads that are already gone."""
        if head == self.head:
            return
        if self.head is not None:
            raise ValueError(
                "this training has removed output layers that the state has; prepare the network again, as it was at "
                "first, then load the state"
            )
        self.follow(Decision(head=head))

"""`PreparedModel`: a model with its methods, and everything that must follow when it is pruned."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from structlearn.alrao import Alrao
from structlearn.budget import StepPruner
from structlearn.methods.sparsity import Sparsity
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.rebuild.transformers_models import disable_hub_kernels
from structlearn.structure import Structure
from structlearn.torch_utils.example_inputs import Example, example_arguments, place_arguments
from structlearn.torch_utils.restore_state import preserve_rng_state
from structlearn.training.bypass_guard import ManualUpdateDetector
from structlearn.training.compatibility import attribute_errors_to, is_scaled
from structlearn.training.earlier_layers import convert_again, method_of_state
from structlearn.training.method_setup import attach_regularizers, convert_model
from structlearn.training.model_copies import ModelCopies
from structlearn.training.model_export import ModelExporter
from structlearn.training.wrappers import ModelWrappers, WrappedModel

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from torch.optim import Optimizer

    from structlearn.interfaces.step_hook import StepHook
    from structlearn.methods.method import Method, Setting
    from structlearn.pruning.cut_decision import Decision
    from structlearn.pruning.pruner import BasePruner
    from structlearn.sparse import Sparsifier
    from structlearn.structure import Cut
    from structlearn.torch_utils.model_hooks import ModelHooks
    from structlearn.training.averaged_evaluation import AveragedEvaluation
    from structlearn.training.recent_inputs import InputRecorder
    from structlearn.training.step_cuts import StepCuts


class PreparedModel:
    """The part of a :class:`~structlearn.Training` that does not depend on the course of a loop.

    It applies the methods to the model, and passes each cut on to the optimizer, the methods, copies and wrappers.
    """

    model: nn.Module
    """The model to train; it takes the same arguments as the one that was given."""
    structure: Structure | None = None
    """The model's dependency groups, if a method prunes; for a pruner, available once there is an optimizer."""
    pruner: BasePruner | None = None
    sparsifier: Sparsifier | None = None
    """The masks, and what each level has kept, if a method prunes single weights."""

    def __init__(self, model: nn.Module, methods: Sequence[Method], setting: Setting, seed: int | None) -> None:
        self.methods = sorted(methods, key=lambda each: each.last - each.first)
        self.setting, self._seed = setting, seed
        is_redrawn = any(map(is_scaled, methods))
        self._first_setting = replace(setting, trained=setting.keeps(model)) if is_redrawn else setting
        """The setting for converting the model again, when its weights no longer show whether it was pretrained."""
        if any(isinstance(method, UnitRemoval | Sparsity) for method in methods):
            disable_hub_kernels(model)
        self.model = model = convert_model(model, self.methods, setting, seed)
        self.regularizers = attach_regularizers(model, self.methods, setting)
        self.acting: list[StepHook] = []
        self._copies, self._wrappers = ModelCopies(model), ModelWrappers(model)
        self._exporter = ModelExporter(model, self.regularizers, self._copyable)
        self._optimizer: Optimizer | None = None
        self._manual_updates = ManualUpdateDetector(model, "")
        self._evaluation: AveragedEvaluation | None = None
        self._model_hooks: list[ModelHooks] = []
        """The other hooks that watch what a user's loop does to the model."""
        self._step_cuts: StepCuts | None = None
        self._inputs: InputRecorder | None = None
        """The latest training inputs, for the cuts of a pruner."""
        self._create_sparsifier()

    def _create_sparsifier(self) -> None:
        for each in (each for each in self.methods if isinstance(each, Sparsity)):
            with attribute_errors_to(each, self.model):
                self.structure = Structure(self.model, self._example_on_device(), ["channels"])
                self.sparsifier = each.sparsifier(self.structure, self.setting, self._seed)

    def _restore_layers(self, state: Mapping[str, Any]) -> bool:
        """Give an uncut model the layers and masks of a saved training, if that has fewer. Return whether it has."""
        with self._copyable(), preserve_rng_state(self.model):
            saved = [method_of_state(each, state, self.model, self.setting) for each in self.methods]
            if not (changed := [each for each, own in zip(saved, self.methods, strict=True) if each is not own]):
                return False
            if self.head is not None or (self.structure is not None and self.structure.plan):
                raise ValueError(
                    f"this state's {changed[0].name} left attention alone, and this training has already removed "
                    f"units; prepare the model again (a sparse one with resuming=True), then load the state"
                )
            if self.sparsifier is not None:
                self.sparsifier.answer(self.model)
            for each in changed:
                convert_again(self.model, each, self._first_setting)
            self.methods = saved
            self._create_sparsifier()
        self.regularizers.restructured()
        self._wrappers.rebuild()
        return True

    # --- cuts ------------------------------------------------------------------------------------------

    def wrap(self, wrapper: Callable[..., nn.Module], /, *arguments: Any, **options: Any) -> WrappedModel:
        """Return :attr:`model` in a wrapper that is rebuilt whenever the model is pruned.

        Train with the result::

            model = run.wrap(DistributedDataParallel, device_ids=[rank])
            model = run.wrap(torch.compile)
            model = run.wrap(lambda model: torch.compile(DistributedDataParallel(model)))

        On the way to a size, cuts are only a few steps apart, so a compiled model runs eagerly until it has that size.

        Training through any other DistributedDataParallel wrapper from before a cut is an error. A plain
        ``torch.compile(run.model)`` compiles again after each cut, because a cut clears torch's compiler caches. A
        compiled function of your own is compiled again up to torch's limit of eight times.

        Args:
            wrapper: A class or function that takes the model and returns a module.
            *arguments: Its arguments after the model.
            **options: Its arguments by name.
        """
        return self._wrappers.add(
            partial(wrapper, self.model, *arguments, **options),
            lambda: isinstance(self.pruner, StepPruner) and self.pruner.phase == "pruning",
        )

    def add_copy(self, other: nn.Module) -> None:
        """Register a copy of :attr:`model`, such as torch's AveragedModel, to be pruned whenever the model is.

        Otherwise its next update after a cut fails on the sizes of tensors. Save the copy's `state_dict` yourself, and
        load it after that of the training. `ema` and `swa` follow cuts by themselves.

        Raises:
            ValueError: it is not a copy of the model in its current shape.
        """
        self._copies.add(other)

    @property
    def head(self) -> int | None:
        """Index of Alrao's only remaining head; None while all are present, and without Alrao."""
        return self.model.only if isinstance(self.model, Alrao) else None

    @torch.no_grad()
    def follow(self, decision: Decision) -> Cut:
        """Apply a pruning decision to the model, the optimizer's state, and all methods."""
        with self._training_weights():
            return self._follow(decision)

    def _follow(self, decision: Decision) -> Cut:
        if decision.head is not None:
            assert isinstance(self.model, Alrao)
            cut = self.model.keep(decision.head, self._optimizer)
            if self.structure is not None:
                self.structure.version += 1  # so that a pruner's penalty is rebuilt
            self._copies.keep(decision.head)
            self.followed(cut, {})
            return cut
        assert self.structure is not None
        shifts = decision.shift(self.structure)
        cut = (self.structure.apply if self.pruner is None else self.pruner.cut)(decision.plan, self._optimizer)
        self._copies.follow(cut, shifts)
        self.followed(cut, shifts)
        if isinstance(self.pruner, StepPruner):
            self._wrappers.warn_of_narrow_convolutions()
        return cut

    def followed(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Notify all methods except the pruner that the model was pruned, and of the bias shifts made before."""
        self.regularizers.restructured()
        for each in self._cut_followers():
            each.absorb(shifts)
            each.follow(cut)
        self._wrappers.follow(cut)

    def _record_inputs(self) -> None:
        """Keep the latest training inputs while a cut is to come that runs the model on them."""
        pruner = self.pruner
        if pruner is None or self._inputs is None:
            return
        if isinstance(pruner, StepPruner):
            self._inputs.record(enabled=pruner.needs_inputs and pruner.next_cut is not None)
        else:
            is_normalized = any(each.is_normalized for each in pruner.structure.sets.values())
            self._inputs.record(enabled=is_normalized and pruner.phase == "pruning")

    def _cut_followers(self) -> list[StepHook]:
        return self.acting if self.sparsifier is None else [*self.acting, self.sparsifier]

    # --- copies and examples ---------------------------------------------------------------------------

    def _export(self) -> nn.Module:
        return self._exporter.export(self._cut_followers(), self._example_if_given())

    def _example_if_given(self) -> Example | None:
        return None if self.setting.inputs is None else self._example_on_device()

    @contextmanager
    def _training_weights(self, *, detaches: bool = True) -> Iterator[None]:
        """Give the model its training weights within the block, where the hooks that watch the user's loop do nothing.

        Args:
            detaches: Also take these hooks off, because the block may copy or change the model.
        """
        with ExitStack() as stack:
            watching = list(self._model_hooks)
            if self._evaluation is not None:
                stack.enter_context(self._evaluation.training_weights())
                watching.append(self._evaluation)
            for hooks in watching:
                stack.enter_context(hooks.detached() if detaches else hooks.muted())
            yield

    @contextmanager
    def _copyable(self) -> Iterator[None]:
        without_input_hook = nullcontext() if self._inputs is None else self._inputs.detached()
        with self._manual_updates.detached(), self._training_weights(), without_input_hook:
            yield

    def _model_device(self) -> torch.device:
        return next(self.model.parameters()).device

    def _example_on_device(self) -> Example:
        given, device = self.setting.example, self._model_device()
        if isinstance(given, Tensor):
            return given.to(device)
        return place_arguments(self.model, example_arguments(self.model, given), device)

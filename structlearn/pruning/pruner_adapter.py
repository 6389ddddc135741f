"""A user's `CustomPruner` as the pruner of a training."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import inf
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.arguments.hook_names import hook_signature_problem, uncalled_hook_problem
from structlearn.pruning.criterion import CustomPruningError, UnitCriterion
from structlearn.pruning.custom_pruner import CustomPruner
from structlearn.pruning.phase_schedule import Phase
from structlearn.pruning.pruner import BasePruner
from structlearn.pruning.unit_tensors import UnitTensors
from structlearn.structure import Cut, Plan, Structure
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state

_HOOKS: Final = {
    "setup": (),
    "before_step": (),
    "after_step": ("optimizer",),
    "after_epoch": ("epoch",),
    "plan": ("epoch",),
    "after_cut": ("cut",),
    "metrics": (),
    "state_dict": (),
    "load_state_dict": ("state",),
}
_ADVICE: Final = {
    **dict.fromkeys(("loss", "penalty"), "add its gradient in before_step, or write a regularizer"),
    **dict.fromkeys(("scores", "importance", "criterion", "prune"), "call it from plan"),
    "on_epoch_end": "did you mean after_epoch?",
    **dict.fromkeys(("after_backward", "regularise"), "did you mean before_step?"),
    **dict.fromkeys(("restructured", "follow"), "did you mean after_cut?"),
}


def pruner_class_problem(cls: type) -> str:
    """Return why a training cannot call the instances of a class as pruners; empty if it can."""
    if not issubclass(cls, CustomPruner):
        return f"got {cls.__name__}, but a subclass of structlearn.CustomPruner is needed"
    problem = uncalled_hook_problem(cls, _HOOKS, _ADVICE) or hook_signature_problem(object.__new__(cls), _HOOKS)
    if problem:
        return problem
    own = {hook for hook in _HOOKS if getattr(cls, hook) is not getattr(CustomPruner, hook)}
    if "plan" not in own:
        return f"{cls.__name__} would never cut; define plan(self, epoch)"
    if ("state_dict" in own) != ("load_state_dict" in own):
        return f"{cls.__name__} has only one of state_dict and load_state_dict; a resume needs both"
    return ""


class PrunerAdapter(BasePruner):
    """Calls the hooks of a :class:`~structlearn.CustomPruner`, and provides its helpers.

    Attributes:
        has_trained: Whether this rank has taken a step, which a dedicated parameter server never does.
    """

    def __init__(self, structure: Structure, custom: CustomPruner, total_epochs: int | None) -> None:
        super().__init__(structure)
        self.custom, self._label = custom, type(custom).__name__
        self.metrics = custom.metrics
        self.has_trained = self._in_step = self._is_best = False
        self._best_score = -inf
        self._run_model: Callable[[], object] = self._refuse_activations
        custom.model, custom.total_epochs = structure.model, total_epochs
        custom._units = self  # noqa: SLF001 - it is private to the user
        self._read_structure()
        custom.setup()
        self.state_dict()  # so that it fails now, and not at the first checkpoint

    def _read_structure(self) -> None:
        self._tensors = UnitTensors(self.structure)
        self.custom.widths = dict(self._tensors.widths)

    @property
    def phase(self) -> Phase:
        """The phase: "pruning" until the first cut. Which cut is the last is not known."""
        return "fine_tuning" if self.structure.plan else "pruning"

    @property
    def best(self) -> bool:
        """Whether the last epoch was the best since the last cut."""
        return self._is_best

    def after_epoch(self, accuracy: float) -> None:
        """Report an epoch's validation score; higher is better."""
        self._is_best = accuracy > self._best_score
        self._best_score = max(self._best_score, accuracy)

    def before_step(self) -> None:
        """Call the user's hook."""
        with override_attribute(self, "_in_step", value=True), torch.no_grad():
            self.custom.before_step()

    def after_step(self, optimizer: Optimizer) -> None:
        """Call the user's hook."""
        self.has_trained = True
        with override_attribute(self, "_in_step", value=True), torch.no_grad():
            self.custom.after_step(optimizer)

    def _after_cut(self, cut: Cut) -> None:
        self._best_score = -inf
        self._read_structure()
        self.custom.after_cut(cut)

    @contextmanager
    def with_inputs(self, run_model: Callable[[], object]) -> Iterator[None]:
        """Let criteria take activations within the block."""
        with override_attribute(self, "_run_model", value=run_model), torch.no_grad():
            yield

    def _refuse_activations(self) -> None:
        raise CustomPruningError(
            f"{self._label}: activations are there only in after_epoch and plan; ask for them there"
        )

    def checked_plan(self, epoch: int) -> Plan:
        """Return the user's plan, with only the groups that lose units. Raises CustomPruningError."""
        returned: object = self.custom.plan(epoch)
        if returned is None:
            return Plan()
        if isinstance(returned, Plan):
            returned = returned.keep
        if not isinstance(returned, Mapping):
            raise CustomPruningError(
                f"{self._label}.plan returned {type(returned).__name__}; return the units to keep as a dict, or None"
            )
        keep = {}
        for name, units in returned.items():
            indices = sorted(self._indices("plan", name, units).tolist())
            size = self._tensors.widths[name]
            if not indices:
                raise CustomPruningError(f"{self._label}.plan keeps none of the {size} units of {name}; keep one")
            if len(set(indices)) < len(indices) or indices[0] < 0 or indices[-1] >= size:
                raise CustomPruningError(
                    f"{self._label}.plan keeps {len(indices)} units of {name}, from {indices[0]} to {indices[-1]}, but "
                    f"they are now numbered from 0 to {size - 1}, and each may stay once"
                )
            if len(indices) < size:
                keep[name] = tuple(indices)
        return Plan(keep)

    def _indices(self, method: str, name: str, units: Tensor | Sequence[int]) -> Tensor:
        widths, subject = self._tensors.widths, f"{self._label}.{method}"
        if name not in widths:
            raise CustomPruningError(f"{subject}: got the group {name!r}; those in self.widths are {', '.join(widths)}")
        allowed = f"give a vector of indices, or a boolean mask of the shape ({widths[name]},)"
        try:
            given = torch.as_tensor(units, device=self._tensors.device)
        except TypeError, ValueError, RuntimeError:
            raise CustomPruningError(f"{subject}: got {type(units).__name__} for {name}; {allowed}") from None
        if given.dtype == torch.bool and given.shape == (widths[name],):
            return given.nonzero().flatten()
        if given.dim() != 1 or given.dtype == torch.bool or (given.is_floating_point() and len(given)):
            raise CustomPruningError(
                f"{subject}: got {given.dtype} of shape {tuple(given.shape)} for {name}; {allowed}"
            )
        return given.long()

    def compute_scores(self, criterion: Callable[..., Tensor]) -> dict[str, Tensor]:
        """Return a criterion's scores. Within a step their values are not checked, which would wait for the device."""
        scorer = UnitCriterion(criterion)
        if scorer.needs_gradients and not self._in_step:
            raise CustomPruningError(f"{self._label}: gradients are there only in a step; gather scores in before_step")
        scores = scorer.scores(self._tensors, self._run_model, in_step=self._in_step)
        if not self._in_step:
            scorer.check_values(scores, signed=True)
        return scores

    def zero_units(self, name: str, units: Tensor | Sequence[int]) -> None:
        """Set the incoming weights of some units to zero."""
        self._tensors.zero_weights(name, self._indices("zero_units", name, units))

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state. The entry "local" differs between ranks."""
        local = {"has_trained": self.has_trained, "custom": self._copy_on_device(self.custom.state_dict())}
        return {"best_score": self._best_score, "local": local}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`. Without "local", this rank keeps its own."""
        self._best_score = state["best_score"]
        if "local" in state:
            self.has_trained = state["local"]["has_trained"]
            self.custom.load_state_dict(self._copy_on_device(state["local"]["custom"]))

    def _copy_on_device(self, state: dict[str, Any]) -> Any:
        try:
            skeleton, tensors = flatten_state(state)
        except TypeError as error:
            raise CustomPruningError(
                f"{self._label}.state_dict: {error}; return tensors, numbers, text and None, in dicts, lists and tuples"
            ) from None
        copies = {name: tensor.to(self._tensors.device, copy=True) for name, tensor in tensors.items()}
        return unflatten_state(skeleton, copies)

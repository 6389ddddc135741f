"""Guards that raise an error if a prepared model is trained in a way that bypasses its methods.

Nothing here holds a weak reference to a parameter: torch.utils.swap_tensors, which ``model.to(...)`` and
``load_state_dict`` use under ``torch.__future__.set_swap_module_params_on_conversion(True)``, rejects such tensors.
Parameters are identified by their module and their name in it instead.
"""

import gc
import warnings
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from structlearn.torch_utils.global_hooks import GlobalHook


@dataclass(frozen=True)
class _Reservation:
    """The exclusive right of an optimizer to update a parameter.

    Attributes:
        methods: Names of the methods that another optimizer would bypass.
        optimizer: The optimizer that has the right, as long as it exists; None if it has not been created yet.
        training: The object that can still create it.
    """

    methods: str = ""
    optimizer: weakref.ref[Optimizer] | None = None
    training: weakref.ref[object] | None = None


_RESERVED: Final[Any] = WeakIdKeyDictionary()
"""Reservations by module and parameter name. They outlive a Training, of which a program may keep only the model."""
_CHECKED: Final[weakref.WeakKeyDictionary[Optimizer, int]] = weakref.WeakKeyDictionary()
"""Optimizers that may step, with their number of parameter groups at the time."""
_STEPPED: Final[weakref.WeakSet[Optimizer]] = weakref.WeakSet()
"""Optimizers that have taken a step, and not as a part of another one."""
_STEPPING: Final[weakref.WeakSet[Optimizer]] = weakref.WeakSet()
"""Owners of reservations that are within a step. An optimizer that steps then is a part of the owner."""


def reserve_until_optimizer(model: nn.Module, methods: str, training: object | None = None) -> None:
    """Object to the steps of all optimizers on a model's trainable parameters, until they are reserved for one.

    While the `training` exists, such steps may be a warm-up before its own, and cause a warning. Else they are errors.
    """
    reservation = _Reservation(methods, training=None if training is None else weakref.ref(training))
    _STEP_CHECK.keep_for(reservation)
    _reserve_parameters(model, (parameter for parameter in model.parameters() if parameter.requires_grad), reservation)


def reserve_for_optimizer(model: nn.Module, owner: Optimizer) -> None:
    """Reject steps of other optimizers on this one's parameters, while it exists: they would bypass the methods."""
    _reserve_parameters(model, _optimizer_parameters(owner), _Reservation(optimizer=weakref.ref(owner)))
    _STEP_CHECK.keep_for(owner)
    owner.register_step_pre_hook(lambda optimizer, *_: _STEPPING.add(optimizer))
    owner.register_step_post_hook(lambda optimizer, *_: _STEPPING.discard(optimizer))


def other_optimizers(mine: Optimizer) -> list[Optimizer]:
    """Return the optimizers that have taken a step, except this one and its parts."""
    _STEP_CHECK.keep_for(mine)
    return [optimizer for optimizer in _STEPPED if optimizer is not mine]


def forget_steps(optimizer: Optimizer) -> None:
    """Leave an optimizer out of :func:`other_optimizers` until its next step."""
    _STEPPED.discard(optimizer)
    _CHECKED.pop(optimizer, None)


def _reserve_parameters(model: nn.Module, parameters: Iterable[Tensor], reservation: _Reservation) -> None:
    _CHECKED.clear()
    selected = {id(each) for each in parameters}
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            if id(parameter) in selected:
                _RESERVED.setdefault(module, {})[name] = reservation


def _reservations_of(optimizer: Optimizer) -> list[_Reservation]:
    """Return the reservations of an optimizer's parameters."""
    held = {id(each) for each in _optimizer_parameters(optimizer)}
    return [
        reservations[name]
        for module, reservations in list(_RESERVED.items())
        for name, parameter in module.named_parameters(recurse=False)
        if name in reservations and id(parameter) in held
    ]


def _check_step(optimizer: Optimizer, _args: Any, _named: Any) -> None:
    if _CHECKED.get(optimizer) == len(optimizer.param_groups):
        return
    if not _STEPPING:
        _STEPPED.add(optimizer)
    kind = type(optimizer).__name__
    for reservation in {id(found): found for found in _reservations_of(optimizer)}.values():
        if reservation.optimizer is None:
            problem = (
                f"this optimizer ({kind}) did not come from run.optimizer(...), so its steps would bypass "
                f"{reservation.methods}; make it with run.optimizer({kind}, lr=...), or pass it to "
                f"run.begin(optimizer). Give it to a trainer that would make its own; with transformers, use "
                f"structlearn.huggingface.Trainer(run, ...)"
            )
            gc.collect()  # a training has reference cycles
            if reservation.training is None or reservation.training() is None:
                raise RuntimeError(problem)
            warnings.warn(problem, stacklevel=3)
        elif reservation.optimizer() not in {None, optimizer, *_STEPPING}:
            raise RuntimeError(
                f"another optimizer ({kind}) trains this model, and its methods know nothing of it; step with the "
                f"one that run.optimizer(...) returned"
            )
    _CHECKED[optimizer] = len(optimizer.param_groups)


_STEP_CHECK: Final = GlobalHook(register_optimizer_step_pre_hook, _check_step)


def _optimizer_parameters(optimizer: Optimizer) -> list[Tensor]:
    return [each for group in optimizer.param_groups for each in group["params"]]


class ManualUpdateDetector:
    """Detects training that no optimizer hook sees: manual updates, or updates through copies of the weights.

    It takes a snapshot of the first parameter that gets a gradient, and compares it later, until :meth:`stop`. Loading
    a state dict is not an update, and neither is a cast. To notice a load, the parameter's module has two hooks for as
    long as the snapshot exists.

    Args:
        model: The prepared model.
        methods: Names of the methods that act in steps; if it is empty, nothing is monitored.
    """

    def __init__(self, model: nn.Module, methods: str) -> None:
        self._model, self._methods = model, methods
        self._snapshot: tuple[Tensor, Tensor] | None = None
        self._updated_before_load = False
        self._load_hooks: list[RemovableHandle] = []
        trainable = [each for each in model.parameters() if methods and each.requires_grad and not is_lazy(each)]
        on_gradient = partial(_on_gradient, weakref.ref(self))
        self._gradient_hooks = [each.register_post_accumulate_grad_hook(on_gradient) for each in trainable]

    def __reduce__(self) -> tuple[Any, ...]:
        """Make a copy monitor nothing: copies of parameters have no hooks."""
        return ManualUpdateDetector, (nn.Identity(), "")

    def take_snapshot(self, parameter: Tensor) -> None:
        """Copy a parameter before any update, if it is the first one with a gradient."""
        if self._snapshot is None:
            self._snapshot = parameter, parameter.detach().clone()
            self._register_load_hooks()

    def before_load(self) -> None:
        """Remember an update that a state dict is about to overwrite."""
        self._updated_before_load = self._is_updated()

    def after_load(self) -> None:
        """Compare with the loaded values from now on."""
        if self._snapshot is not None:
            self._snapshot = self._snapshot[0], self._snapshot[0].detach().clone()

    def stop(self, *_: Any) -> None:
        """Stop monitoring: the methods have seen a step, or their state was loaded."""
        _remove_all(self._gradient_hooks)
        _remove_all(self._load_hooks)
        self._snapshot, self._updated_before_load = None, False

    @contextmanager
    def detached(self) -> Iterator[None]:
        """Remove the hooks from the model's modules within the block, so that a copy does not get them."""
        _remove_all(self._load_hooks)
        try:
            yield
        finally:
            self._register_load_hooks()

    def check(self) -> None:
        """Raise RuntimeError if the model has been trained."""
        if self._is_updated():
            raise RuntimeError(
                f"the weights were updated without a step of the optimizer from run.optimizer(...), which has "
                f"bypassed {self._methods}; train with that optimizer"
            )

    def _is_updated(self) -> bool:
        if self._snapshot is None or self._updated_before_load:
            return self._updated_before_load
        parameter, before = self._snapshot
        return not parameter.detach().equal(before.to(parameter))

    def _register_load_hooks(self) -> None:
        if self._snapshot is None:
            return
        for module in self._model.modules():
            if any(each is self._snapshot[0] for each in module.parameters(recurse=False)):
                _DETECTORS[module] = weakref.ref(self)
                self._load_hooks.append(module.register_load_state_dict_pre_hook(_before_load))
                self._load_hooks.append(module.register_load_state_dict_post_hook(_after_load))


_DETECTORS: Final[Any] = WeakIdKeyDictionary()
"""A weak reference to the detector of each module with load hooks. Hooks with one would not be picklable."""


def _on_gradient(reference: weakref.ref[ManualUpdateDetector], parameter: Tensor) -> None:
    if (detector := reference()) is not None:
        detector.take_snapshot(parameter)


def _before_load(module: nn.Module, *_: Any) -> None:
    if module in _DETECTORS and (detector := _DETECTORS[module]()) is not None:
        detector.before_load()


def _after_load(module: nn.Module, *_: Any) -> None:
    if module in _DETECTORS and (detector := _DETECTORS[module]()) is not None:
        detector.after_load()


def _remove_all(handles: list[RemovableHandle]) -> None:
    while handles:
        handles.pop().remove()

"""The user's callbacks, as a run calls them.

They are checked when they are built, and their errors are reported by name and line. The learning rates that their
hooks set last; other edits of the optimizer, which would be lost, are refused.
"""

import difflib
import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from structlearn.arguments.hook_names import hook_signature_problem, uncalled_hook_problem
from structlearn.hpc.callbacks.callback import HOOKS, CallbackContext, implements
from structlearn.hpc.config.sections.custom_code import CallbackSection
from structlearn.hpc.config.user_code import call_user_function, describe_user_error
from structlearn.hpc.run_warnings import show_and_save
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.torch_utils.optimizer_traits import is_other_rate
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state

_OTHER_NAMES: Final = {
    "on_fit_start": "on_train_start",
    "on_fit_end": "on_train_end",
    "on_train_batch_start": "on_step_start",
    "on_train_batch_end": "on_step_end",
    "on_batch_start": "on_step_start",
    "on_batch_end": "on_step_end",
    "on_before_optimizer_step": "on_after_backward",
    "on_pre_optimizer_step": "on_after_backward",
    "on_validation_end": "on_epoch_end",
    "on_evaluate": "on_epoch_end",
}
"""Our hook for those of Lightning and transformers whose spelling would not suggest it."""
_ARGUMENTS: Final = dict.fromkeys(HOOKS, ("context",)) | {"state_dict": (), "load_state_dict": ("state",)}
_UNFREEZE_ADVICE: Final = (
    "to train parameters only from some step on, give them an entry of optimizer.groups with lr: 0, and let the "
    "callback set that group's lr"
)


class CustomCallback:
    """One entry of the key ``callbacks``.

    Args:
        key: its key, for error messages.
        section: its class and options.

    Attributes:
        instance: the user's object.
        hooks: the hooks that it has, by name.

    Raises:
        ConfigError: it cannot be built, or is no callback.
    """

    def __init__(self, key: str, section: CallbackSection) -> None:
        self.name, self._label = section.name, f"{key}: {section.name}"
        self.instance = call_user_function(key, section, {})
        self._check_methods()
        self.hooks = {hook: partial(self._call, hook) for hook in HOOKS if implements(self.instance, hook)}

    def state_dict(self) -> Any:
        """Return a copy of its state; None if it has none. Raises ConfigError if a checkpoint cannot hold it."""
        if not implements(self.instance, "state_dict"):
            return None
        try:
            skeleton, tensors = flatten_state(self._call("state_dict"))
        except TypeError as error:
            raise ConfigError(
                f"{self._label}: {error}; let state_dict return tensors, Python numbers, text and None, in dicts, "
                f"lists and tuples"
            ) from None
        return unflatten_state(skeleton, {name: tensor.clone() for name, tensor in tensors.items()})

    def load_state_dict(self, state: Any) -> None:
        """Restore what :meth:`state_dict` returned."""
        if state is not None and implements(self.instance, "load_state_dict"):
            self._call("load_state_dict", state)

    def _call(self, method: str, *arguments: Any) -> Any:
        try:
            return getattr(self.instance, method)(*arguments)
        except Exception as error:
            when = f" at step {arguments[0].step}" if method in HOOKS else ""
            raise RunError(f"{self._label}.{method} failed{when} with {describe_user_error(error)}") from error

    def _check_methods(self) -> None:
        callback, allowed = self.instance, f"the hooks are {', '.join(HOOKS)}"
        for name in dir(callback):
            if (
                name.startswith("on_")
                and name not in HOOKS
                and inspect.isroutine(inspect.getattr_static(callback, name, None))
            ):
                close = (
                    _OTHER_NAMES.get(name) or difflib.get_close_matches(name.replace("begin", "start"), HOOKS, 1, 0)[0]
                )
                raise ConfigError(f"{self._label} has {name}, which is never called; did you mean {close}? ({allowed})")
        has_metrics = inspect.isroutine(inspect.getattr_static(callback, "metrics", None))
        if not has_metrics and not any(implements(callback, hook) for hook in HOOKS):
            raise ConfigError(f"{self._label} has no hook; {allowed}")
        if implements(callback, "state_dict") != implements(callback, "load_state_dict"):
            raise ConfigError(f"{self._label} has only one of state_dict and load_state_dict; a resumed run needs both")
        problem = hook_signature_problem(callback, _ARGUMENTS)
        if problem:
            raise ConfigError(f"{self._label}.{problem}")
        problem = uncalled_hook_problem(type(callback), _ARGUMENTS)
        if problem:
            raise ConfigError(f"{self._label}: {problem}")


class OptimizerEdits:
    """Keeps the learning rates that hooks have set, which the schedule would overwrite.

    A group's new rate, divided by the schedule's factor at that time, takes the place of its configured one.

    Args:
        context: the argument of the hooks.
    """

    def __init__(self, context: CallbackContext, *, lr_is_factor: bool = False) -> None:
        self._context = context
        self._frozen = {name: each for name, each in context.model.named_parameters() if not each.requires_grad}
        self._factor = 1.0
        self._lr_is_factor = lr_is_factor
        self._rates: dict[int, float] = {}

    def call(self, name: str, hook: Callable[[CallbackContext], None], context: CallbackContext) -> None:
        """Call a hook of the callback ``name``, and note the rates that it sets."""
        before = [group.get("lr") for group in context.optimizer.param_groups]
        hook(context)
        if len(groups := context.optimizer.param_groups) != len(before):
            raise RunError(f"callbacks: {name} has changed the number of parameter groups; {_UNFREEZE_ADVICE}")
        for number, group in enumerate(groups):
            if is_other_rate(group.get("lr"), before[number]):
                if self._lr_is_factor and not self._rates and context.rank == 0:
                    warning = (
                        f"callbacks: {name} sets lr to {float(group['lr']):g}, which is a factor on the rate that the "
                        f"optimizer chooses; if it is meant as the rate itself, give optimizer.name: sgd or adamw"
                    )
                    show_and_save(context.run_dir, context.rank, print_notice, "run", warning)
                group["lr"] = float(group["lr"])
                self._rates[number] = group["lr"] / (self._factor or 1.0)

    def follow_schedule(self, factor: float) -> None:
        """Apply the schedule's factor to the hooks' rates, after it was applied to the configured ones."""
        self._factor = factor
        for number, rate in self._rates.items():
            self._context.optimizer.param_groups[number]["lr"] = rate * factor

    def check_still_frozen(self) -> None:
        """Raise RunError if a frozen parameter now requires a gradient: the optimizer would never update it."""
        if name := next((name for name, each in self._frozen.items() if each.requires_grad), None):
            raise RunError(
                f"callbacks: {name} was frozen when the run began, so the optimizer does not have it, but now it "
                f"requires a gradient; {_UNFREEZE_ADVICE}"
            )

    def state_dict(self) -> dict[str, Any]:
        """Return the hooks' rates by the number of their group, and the schedule's latest factor."""
        return {"rates": dict(self._rates), "factor": self._factor}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned; an empty state restores the configured rates."""
        self._rates, self._factor = dict(state.get("rates", {})), state.get("factor", 1.0)

"""Call copies of a model with other arguments and through other methods, and find the cuts that break these calls."""

import inspect
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, product
from operator import attrgetter
from types import CodeType
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.arguments.signatures import read_signature
from structlearn.structure.channel_tracing import output_tensors
from structlearn.structure.coupled_sets import Layout
from structlearn.structure.label_tracker import find_tensors
from structlearn.structure.meta_device_shortcuts import OperatorRunner
from structlearn.structure.module_calls import ModuleCall
from structlearn.structure.plan import Plan
from structlearn.structure.residual_blocks import Block
from structlearn.structure.trial_cut import trial_context
from structlearn.structure.trial_search import trial_widths
from structlearn.structure.unreached.protection import Evidence, Protection
from structlearn.structure.unreached.unreached_layers import unreached_layers
from structlearn.torch_utils.attention import use_prunable_attention
from structlearn.torch_utils.example_inputs import (
    KeywordArguments,
    arguments_to_device,
    call_with_arguments,
    place_arguments,
    place_example,
)
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import model_device

MAX_VALUES: Final = 12
"""The numbers or keys that are tried for one argument."""
MAX_SHAPES: Final = 4
"""The hidden states, and the unreached layers, whose shapes are tried for an optional tensor."""
_HARMLESS_NAMES: Final = frozenset(
    {"torch", "nn", "F", "functional", "forward", "cat", "stack", "len", "range", "enumerate", "zip", "append"}
)
_SIDE_EFFECT: Final = re.compile(r"save|dump|write|show|plot|breakpoint|set_trace|^(open|wandb|tofile|to_csv)$")
"""Names in code that writes files, opens a window or waits for the user."""


class _Call(NamedTuple):
    """The example with one argument changed, or given to another method."""

    text: str
    arguments: tuple[Any, ...]
    is_input: bool = False
    """Whether the new value is a tensor."""
    method: str = ""
    """The method's dotted name in the model; empty for a call of the model."""
    function: Callable[[nn.Module], Any] | None = None
    """The user's function that makes the call, given the model."""


class _Outcome(NamedTuple):
    shapes: list[torch.Size]
    operators: int
    """The number of operators that have run."""
    used: set[str]
    """The parameters and buffers that an operator has got."""


class _UseRecorder(TorchDispatchMode):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._names = {tensor: name for name, tensor in chain(model.named_parameters(), model.named_buffers())}
        self._runner = OperatorRunner()
        self.used: set[str] = set()
        self.operators = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.operators += 1
        self.used.update(self._names[tensor] for tensor in find_tensors(args, kwargs) if tensor in self._names)
        return self._runner.of(func, args, kwargs or {})


def try_other_calls(trials: Trials, arguments: tuple[Any, ...]) -> tuple[list[Protection], set[str]]:
    """Return what other calls of an uncut model depend on, and the tensors that they reach."""
    layout = trials.layout
    protections: list[Protection] = []
    reached: set[str] = set()
    if not layout.traced.on_meta:
        arguments = place_arguments(trials.model, arguments, trials.device)
    calls = list(_other_calls(trials.model, layout, arguments))
    trials.invented_calls = list(dict.fromkeys(call.text for call in calls))
    if not calls:
        return protections, reached
    with trial_context(trials.model, trials.device):
        uncut = trials.cut_copy(Plan())
        seen = [trials.run(uncut, _Call("the example", arguments))]
        for call in calls:
            if (outcome := trials.run(uncut, call)) is None:
                continue
            if outcome in seen and not call.is_input:  # the same path as before
                continue
            seen.append(outcome)
            new = [name for name in layout.traced.unreached if name in outcome.used and name not in reached]
            failing, resized = trials.breaking_cuts(call, outcome)
            if call.method and not failing:  # it may expect features, which happen to have the example's shape
                continue
            reached.update(new)
            for user in unreached_layers(layout, new) or [call.text]:
                protections.append(Protection(user, failing, Evidence.KNOWN))
                protections.append(Protection(user, resized, Evidence.KNOWN if new else Evidence.POSSIBLE))
    return [protection for protection in protections if protection.names], reached


def try_declared_calls(trials: Trials, examples: Sequence[Any]) -> tuple[list[Protection], set[str]]:
    """Do as :func:`try_other_calls` for the user's batches and functions. Raises ValueError if one does not work."""
    protections: list[Protection] = []
    reached: set[str] = set()
    with trial_context(trials.model, trials.device):
        for index, example in enumerate(examples):
            text, uncut = f"examples[{index}]", trials.cut_copy(Plan())
            try:
                if callable(example):
                    call = _Call(text, (), function=example)
                else:
                    call = _Call(text, place_example(uncut, example))
                outcome = trials.outcome(uncut, call)
            except Exception as error:
                raise ValueError(
                    f"{text} fails on the unpruned model ({type(error).__name__}: {error}); give a batch, a tuple or "
                    f"dict of arguments, or a function of the model, such as lambda model: model.decode(z)"
                ) from error
            if not outcome.used:
                raise ValueError(f"{text} uses no weight of the model; a function must call the model that it is given")
            reached |= outcome.used
            failing, resized = trials.breaking_cuts(call, outcome)
            if failing or resized:
                protections.append(Protection(text, (*failing, *resized), Evidence.DECLARED))
    return protections, reached


class Trials:
    """Runs calls on cut copies, on the meta device if the model runs there.

    Args:
        model: The uncut model. It is not changed.
        layout: Its sets.
        blocks: Its removable blocks.
        cut: Applies a plan to a copy of the model.
        is_declared: Whether the calls are the user's. They run on the model's device, since they may read values.
    """

    def __init__(
        self,
        model: nn.Module,
        layout: Layout,
        blocks: Mapping[str, Block],
        cut: Callable[[nn.Module, Plan], object],
        *,
        is_declared: bool = False,
    ) -> None:
        self.model, self.layout, self.blocks, self._cut = model, layout, blocks, cut
        self.device = model_device(model)
        self._meta = "meta" if layout.traced.on_meta and not is_declared else None
        self._is_declared = is_declared
        self.invented_calls: list[str] = []

    def cut_copy(self, plan: Plan) -> nn.Module:
        """Return a copy in evaluation mode after this plan."""
        trial = copy_model(self.model, self._meta, lazy=True)
        self._cut(trial, plan)
        use_prunable_attention(trial)
        if self._is_declared and getattr(trial.forward, "takes_only_example", False):
            del trial.forward
        return trial

    def run(self, model: nn.Module, call: _Call) -> _Outcome | None:
        """Return None if the call fails."""
        try:
            return self.outcome(model, call)
        except Exception:  # noqa: BLE001  a forward pass may raise any error
            return None

    def outcome(self, model: nn.Module, call: _Call) -> _Outcome:
        """Make a call, and return what it has computed and used."""
        arguments = arguments_to_device(call.arguments, self._meta) if self._meta else call.arguments
        function = attrgetter(call.method)(model) if call.method else model
        with _UseRecorder(model) as recorder:
            result = call_with_arguments(function, arguments) if call.function is None else call.function(model)
            outputs = output_tensors(result)
        states = self.layout.traced.state_outputs if call.function is None else ()
        shapes = [output.shape for number, output in enumerate(outputs) if number not in states]
        return _Outcome(shapes, recorder.operators, recorder.used)

    def breaking_cuts(self, call: _Call, uncut: _Outcome) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the sets and blocks whose cut makes a call fail, and the sets that resize its outputs."""
        layout, blocks = self.layout, self.blocks

        def narrowed(names: list[str]) -> Iterator[_Outcome | None]:
            for number in range(2 if len(names) > 1 else 1):  # sets of equal widths differ in one of two trials
                widths = trial_widths(layout, number)
                yield self.run(self.cut_copy(Plan({name: tuple(range(widths[name])) for name in names})), call)

        def resizes(names: list[str]) -> bool:
            return any(outcome is None or outcome.shapes != uncut.shapes for outcome in narrowed(names))

        def fails_without(names: list[str]) -> bool:
            plan = Plan({inner: () for name in names for inner in blocks[name].sets})
            return self.run(self.cut_copy(plan), call) is None

        changed = _bisect(list(layout.sets), resizes)
        failing = [name for name in changed if None in narrowed([name])]
        resized = [name for name in changed if name not in failing]
        if not self._is_declared:
            resized = [name for name in resized if "attention" not in layout.traits[name]]
        failing += _bisect(list(blocks), fails_without)
        # An export renumbers the blocks of a list, and a call that uses only some of them goes by their numbers.
        used = {name for name, block in blocks.items() if layout.tensors[block.sets[0]] & uncut.used}
        partly_used = {_parent(name) for name in used} & {_parent(name) for name in blocks.keys() - used}
        failing += [name for name in blocks if _parent(name) in partly_used]
        return tuple(failing), tuple(resized)


def _parent(name: str) -> str:
    return name.rpartition(".")[0]


def _bisect(names: list[str], breaks: Callable[[list[str]], bool]) -> list[str]:
    """Return the names that break something: each by itself, or else only together."""
    if not names or not breaks(names):
        return []
    half = len(names) // 2
    if not half:
        return names
    return [*_bisect(names[:half], breaks), *_bisect(names[half:], breaks)] or names


def _other_calls(model: nn.Module, layout: Layout, arguments: tuple[Any, ...]) -> Iterator[_Call]:
    """Yield the calls to try. Models of transformers have too many arguments and methods, and are left out."""
    call = _first_with_signature(model, layout)
    first = next((tensor for tensor in find_tensors(*arguments) if tensor.dim()), None)
    if call is None or first is None:
        return
    module = model.get_submodule(call.name)
    if hasattr(module, "main_input_name"):
        return
    signature = read_signature(module.forward)
    try:
        given = call_with_arguments(signature.bind, arguments).arguments
    except TypeError:  # the wrapper around it takes other arguments
        return
    may_search = bool(layout.traced.unreached) and not _has_side_effects(module, "forward", set())
    for name, parameter in signature.parameters.items():
        value = given.get(name, parameter.default)
        others = _other_settings(module, name, value, has_unreached=may_search)[:MAX_VALUES]
        if value is None:
            others += _optional_inputs(model, layout, call, first)
        for other in others:
            bound = call_with_arguments(signature.bind, arguments)
            bound.arguments[name] = other
            is_input = isinstance(other, Tensor)
            text = f"forward({name}={'...' if is_input else repr(other)})"
            yield _Call(text, (*bound.args, KeywordArguments(bound.kwargs)), is_input)
    prefix = f"{call.name}." if call.name else ""
    unreached = {layer.removeprefix(prefix).partition(".")[0] for layer in layout.traced.unreached}
    for name, function in inspect.getmembers(type(module), inspect.isfunction):
        is_other = not hasattr(nn.Module, name) and not unreached.isdisjoint(_code_names(function))
        if is_other and _only_computes(module, name, set()):
            yield _Call(name, arguments, method=prefix + name)


def _code_names(function: Callable[..., Any]) -> set[str]:
    """Return the global and attribute names in a function and its comprehensions."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    codes = [] if code is None else [code, *(inner for inner in code.co_consts if isinstance(inner, CodeType))]
    return {name for inner in codes for name in inner.co_names}


def _only_computes(module: nn.Module, name: str, seen: set[str]) -> bool:
    """Return whether a name in a module's code stands for tensor arithmetic. What may print or save is not called."""
    if name in seen or name in _HARMLESS_NAMES:
        return True
    seen.add(name)
    if inspect.isfunction(method := getattr(type(module), name, None)) and not hasattr(nn.Module, name):
        return all(_only_computes(module, used, seen) for used in _code_names(method))
    is_attribute = name in vars(module) or any(
        key == name for key, _ in chain(module.named_children(), module.named_parameters(), module.named_buffers())
    )
    return is_attribute or hasattr(Tensor, name) or hasattr(functional, name)


def _has_side_effects(module: nn.Module, name: str, seen: set[str]) -> bool:
    """Return whether a method, or another one of the module that it calls, names something like `torch.save`."""
    seen.add(name)
    method = getattr(type(module), name, None)
    if not inspect.isfunction(method) or method is getattr(nn.Module, name, None):
        return False
    names = _code_names(method)
    return any(_SIDE_EFFECT.search(used) or _has_side_effects(module, used, seen) for used in names - seen)


def _first_with_signature(model: nn.Module, layout: Layout) -> ModuleCall | None:
    """Return the call of the model, or of what it wraps if it only passes its arguments on."""
    variadic = {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD}
    for call in layout.traced.calls:
        module = model.get_submodule(call.name)
        try:
            parameters = read_signature(module.forward).parameters.values()
        except ValueError:  # compiled code may have no signature
            return None
        if any(parameter.kind not in variadic for parameter in parameters):
            return call
    return None


def _other_settings(module: nn.Module, name: str, value: Any, *, has_unreached: bool) -> list[Any]:
    """Return other flags, numbers or keys for an argument. A flag may print or save, so it needs a reason to change."""
    may_change = has_unreached or all(_only_computes(module, used, set()) for used in _code_names(module.forward))
    if isinstance(value, bool):
        return [not value] if may_change or name.startswith("return_") else []
    if isinstance(value, int):
        return [other for other in range(MAX_VALUES) if other != value] if has_unreached else []
    if not may_change:
        return []
    keys = [key for child in module.children() if isinstance(child, nn.ModuleDict) for key in child]
    if isinstance(value, str):
        code = getattr(inspect.unwrap(module.forward), "__code__", None)
        return [*keys, *(other for other in getattr(code, "co_consts", ()) if isinstance(other, str))]
    return keys if value is None else []


def _optional_inputs(model: nn.Module, layout: Layout, call: ModuleCall, first: Tensor) -> list[Tensor]:
    """Return zeros in the shapes of a call's hidden states, of labels, and of unreached linear layers' inputs."""
    dtype = next((tensor.dtype for tensor in model.parameters() if tensor.is_floating_point()), None)
    hidden = [
        tuple(length for length, _ in tensor)
        for tensor in call.visible
        if any(labels is not None and layout.sets_of(labels) for _, labels in tensor)
    ]
    hidden = list(dict.fromkeys(hidden))[:MAX_SHAPES]
    layers = [model.get_submodule(_parent(name)) for name in layout.traced.unreached]
    widths = list(dict.fromkeys(layer.in_features for layer in layers if isinstance(layer, nn.Linear)))[:MAX_SHAPES]
    shapes = [*hidden, *((len(first), width) for width in widths)]
    for shape, width in product(hidden, widths):
        if width > shape[-1]:  # the rest of a concatenation
            shapes.append((*shape[:-1], width - shape[-1]))
    device = "meta" if layout.traced.on_meta else next(model.parameters(), first).device
    label_shapes = [first.shape[:1], first.shape[:2]] if layers else []
    return [
        *(torch.zeros(shape, dtype=dtype, device=device) for shape in dict.fromkeys(shapes)),
        *(torch.zeros(shape, dtype=torch.int64, device=device) for shape in dict.fromkeys(label_shapes)),
    ]

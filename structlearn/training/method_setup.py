"""Application of methods to a model, through the hooks of :class:`~structlearn.methods.method.Method`."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

import torch
from torch import distributed, nn

from structlearn.arguments.hook_names import renamed_method_problem
from structlearn.interfaces.process_group import is_distributed
from structlearn.interfaces.replicas import Replicas
from structlearn.interfaces.step_hook import RENAMED_HOOKS, StepHook
from structlearn.methods import shade
from structlearn.methods.method import Method, Setting
from structlearn.regularizers import InputNoise, Regularizer, Regularizers, Shade
from structlearn.regularizers.parameter_state import ParameterStateHook, check_parameter_state
from structlearn.regularizers.regularizer import ForwardCheck
from structlearn.regularizers.shadow import Shadowed
from structlearn.scala.batch_norm_trial import layers_unfit_for_batch_norm
from structlearn.sparse import Sparsifier
from structlearn.torch_utils.example_inputs import (
    call_on_copy,
    call_with_arguments,
    detect_need_of_gradients,
    example_arguments,
    map_arguments,
    place_example,
    runs_on_copy,
)
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.restore_state import preserve_rng_state, seed_generators
from structlearn.torch_utils.seeding import seed_for
from structlearn.training.compatibility import attribute_errors_to, refuse_hook_problem
from structlearn.training.custom_hooks import add_missing_hooks, regularizer_hook_problem, step_hook_problem


class EvidenceAllReduce(StepHook):
    """A step hook that all-reduces :attr:`structlearn.alrao.Alrao.evidence` before each step.

    DistributedDataParallel only averages gradients. Without this hook each rank would weight the heads by its own
    batches, and the replicas would diverge, permanently once a single rank disables a unit.

    Args:
        model: The model, wrapped in Alrao.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model_traits(model)

    def before_step(self) -> None:
        """Sum the evidence over all ranks."""
        if is_distributed():
            for tensor in self._model.summed_tensors():
                distributed.all_reduce(tensor)


def study_example(model: nn.Module, methods: Sequence[Method], setting: Setting) -> Setting:
    """Return the setting with what the example shows for methods that change or trace the layers."""
    example = setting.inputs
    if example is None:
        return setting
    traces = any(
        each.removes_units or each.masks_weights or each.adds_scaling or isinstance(each, shade) for each in methods
    )
    if traces and not setting.will_shard:  # there a pass on the host is slow
        detect_need_of_gradients(model, example)
    adds_norms = any(each.adds_scaling and getattr(each, "batch_norm", True) for each in methods)
    if not adds_norms or setting.without_batch_norm is not None or setting.is_pretrained(model):
        return setting

    def run(trial: nn.Module) -> None:
        call_with_arguments(trial, map_arguments(torch.clone, place_example(model, example)))

    return replace(setting, without_batch_norm=layers_unfit_for_batch_norm(model, run))


def convert_model(model: nn.Module, methods: Sequence[Method], setting: Setting, seed: int | None) -> nn.Module:
    """Return the model with the layers that all methods need; it may be modified in place.

    Models that take dicts, such as transformers, often have no graph from which a method could see that its layers do
    not fit. So they are tried on the example after each conversion.
    """
    converting = [each for each in methods if type(each).convert is not Method.convert]
    arguments = example_arguments(model, setting.inputs) if converting and isinstance(setting.inputs, Mapping) else ()
    ran_before = bool(arguments) and runs_on_copy(model, arguments)
    for method in methods:
        with attribute_errors_to(method), _fork_method_rng(method, model, seed):
            model = method.convert(model, setting)
            if ran_before and method in converting:
                try:
                    call_on_copy(model, arguments)
                except ValueError as error:
                    raise ValueError(f"with its layers, {error}; leave it out") from error
    return model


@contextmanager
def _fork_method_rng(method: Method, model: nn.Module, seed: int | None) -> Iterator[None]:
    """Seed torch's generator with the method's own stream within the block, if there is a seed."""
    if seed is None:
        yield
        return
    with preserve_rng_state(model):
        seed_generators(model, seed_for(seed, method.stream))
        yield


def attach_regularizers(model: nn.Module, methods: Sequence[Method], setting: Setting) -> Regularizers:
    """Attach the methods' regularizers to the model, and return them."""
    attached, in_forward = [], []
    for method in methods:
        with attribute_errors_to(method):
            regularizer = method.attach(model, setting)
            if not regularizer:
                continue
            check_parameter_state(model, regularizer)
        refuse_hook_problem(method, regularizer_hook_problem(type(regularizer)))
        add_missing_hooks(regularizer, Regularizer)
        attached.append(regularizer)
        if method.has_auto_strength:
            regularizer.is_automatic = True
        has_functions = isinstance(regularizer, Shade) and "" in regularizer.sites
        if has_functions or isinstance(regularizer, Shadowed | InputNoise):
            in_forward.append(method.name)
    if in_forward and setting.task == "custom":
        attached.append(ForwardCheck(model, ", ".join(in_forward)))
    elif in_forward and not setting.has_run:
        attached.append(ForwardCheck(model, ", ".join(in_forward)))
        attached[-1].optional = True  # there is no loss to hear, so each step checks
    return Regularizers(attached)


def create_step_hooks(
    model: nn.Module,
    methods: Sequence[Method],
    setting: Setting,
    sparsifier: Sparsifier | None,
    replicas: Replicas,
    regularizers: Sequence[Regularizer] = (),
) -> tuple[list[StepHook], list[StepHook]]:
    """Create the methods' step hooks.

    Returns:
        The hooks of the methods, and all hooks in the order of their calls. The sparsifier masks the gradients after
        penalties have added theirs, and before they are clipped. `auto` measures them between the two.
    """
    with_state = [regularizer for regularizer in regularizers if getattr(regularizer, "parameter_state", None)]
    of_methods: list[StepHook] = [ParameterStateHook(model, regularizer) for regularizer in with_state]
    early = list(of_methods)
    measuring: list[StepHook] = []
    late: list[StepHook] = []
    if replicas.uses_default_group and model_traits(model).summed_tensors():  # an exchange sums them itself
        early.append(EvidenceAllReduce(model))
    for method in methods:
        with attribute_errors_to(method):
            hook = method.act(model, replace(setting, ranks=replicas))
        if hook is None:
            continue
        refuse_hook_problem(method, renamed_method_problem(hook, RENAMED_HOOKS) or step_hook_problem(type(hook)))
        add_missing_hooks(hook, StepHook)
        of_methods.append(hook)
        if method.chooses_lr:
            measuring.append(hook)
        elif method.last:
            late.append(hook)
        else:
            early.append(hook)
    if sparsifier is not None:
        sparsifier.begin(early + measuring + late, replicas)
        early.append(sparsifier)
    return of_methods, early + measuring + late

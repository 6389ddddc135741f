"""A custom optimizer on small stand-ins for a model's parameters, so that trying it takes little time and memory."""

import json
import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Final, Protocol

import torch
from torch import Tensor, nn

from structlearn.hpc.methods.optim.closure_optimizer import ClosureOptimizer
from structlearn.hpc.methods.optim.custom_part import CustomPart, Findings
from structlearn.hpc.methods.optim.parameter_groups import OptimizerPart
from structlearn.hpc.methods.optim.run_optimizer import RunOptimizer
from structlearn.hpc.methods.optim.step_generators import Draws
from structlearn.hpc.methods.torch_state import load_optimizer_state
from structlearn.structure.surgery import deep_copy
from structlearn.torch_utils.restore_state import seed_generators
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state

_MAX_SIDES: Final = (130, 133)
"""Longest first axis and other axes of a stand-in. Some optimizers factor their state from a length of 128 on."""
_BLOCK: Final = 16
_MAX_BLOCK_SIDES: Final = (144, 160)
"""The same for an axis that is a multiple of `_BLOCK`. Some optimizers quantize only state that fills whole blocks."""
_PER_SHAPE: Final = 2
"""Stand-ins for the parameters of one shape in a group. Some optimizers stack these."""


class PartBuilder(Protocol):
    """Builds the optimizer of a part. `watch` may replace each group's dict before the constructor gets it."""

    def __call__(
        self, part: OptimizerPart, model: nn.Module, findings: Findings, watch: Callable[[Any], Any] = dict
    ) -> Any:
        """Return the optimizer, as a `CustomPart` if it is the user's."""


class StepsInBackwardError(ValueError):
    """The optimizer changes weights or removes gradients during the backward pass."""


@dataclass(frozen=True)
class Candidate:
    """An optimizer to try, and what is known of it so far.

    Attributes:
        model: the run's model.
        part: the optimizer's section and parameters.
        build: builds it.
        findings: the results of the trials so far.
        copies_model: whether it is tried on a copy of the whole model, since it takes the model or needs its shapes.
        forward: returns a loss of such a copy, for an optimizer that watches the passes through its layers.
        rounding: the `weight_gap` that its own rounding explains; zero if its steps repeat bit for bit.
    """

    model: nn.Module
    part: OptimizerPart
    build: PartBuilder
    findings: Findings = field(default_factory=Findings)
    copies_model: bool = False
    forward: Callable[[nn.Module], Tensor] | None = None
    rounding: float = 0.0

    def having(self, **findings: Any) -> Candidate:
        """Return the candidate with further findings."""
        return replace(self, findings=replace(self.findings, **findings))

    def begin(
        self,
        prepare: Callable[[nn.Module], object] = lambda _: None,
        *,
        oblong: bool = False,
        watch: Callable[[Any], Any] = dict,
    ) -> Trial:
        """Return a new optimizer for new stand-ins, which have the names and the first values of their parameters.

        Args:
            prepare: changes the stand-ins before the optimizer sees them.
            oblong: whether the first two axes must differ, so that a factor does not have its matrix's shape.
            watch: as for the builder.
        """
        with_sparse_gradients = self.sparse_parameters()
        memo: dict[int, Any] = {}
        if self.copies_model:
            weights = deep_copy(self.model, self.model)
            memo = dict(zip(map(id, self.model.parameters()), weights.parameters(), strict=True))
        else:
            weights = nn.Module()
            for name, parameter in self._chosen_parameters(with_sparse_gradients):
                memo[id(parameter)] = _stand_in(parameter, oblong=oblong)
                _register_nested(weights, name, memo[id(parameter)])
        groups = []
        for group in self.part.groups:
            stand_ins = {name: memo[id(each)] for name, each in group.parameters.items() if id(each) in memo}
            groups.append(replace(group, parameters=stand_ins))
        with torch.no_grad():
            prepare(weights)
        built = self.build(replace(self.part, groups=groups), weights, self.findings, watch)
        # An optimizer of the product's own choice is tried like a custom one.
        custom = built if isinstance(built, CustomPart) else CustomPart(built, self.findings)
        combine = ClosureOptimizer if self.part.section.takes_closure else RunOptimizer
        sparse = {memo[id(parameter)] for parameter in with_sparse_gradients if id(parameter) in memo}
        return Trial(weights, combine([custom], Draws()), sparse, self.forward)

    def sparse_parameters(self) -> set[Tensor]:
        """Return the parameters of the model whose gradients are sparse."""
        embeddings = (each for each in self.model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
        return {embedding.weight for embedding in embeddings if embedding.sparse}

    def _chosen_parameters(self, sparse: set[Tensor]) -> Iterator[tuple[str, Tensor]]:
        for group in self.part.groups:
            counts = Counter[Any]()
            for name, parameter in group.parameters.items():
                kind = (*_small_shape(parameter), parameter.dtype, parameter in sparse)
                counts[kind] += 1
                if counts[kind] <= _PER_SHAPE:
                    yield name, parameter


@dataclass
class Trial:
    """An optimizer on stand-ins. Their gradients depend on the number of the step, and not on the weights."""

    weights: nn.Module
    optimizer: RunOptimizer
    sparse: set[Tensor]
    """The stand-ins with sparse gradients."""
    forward: Callable[[nn.Module], Tensor] | None

    @property
    def part(self) -> CustomPart:
        """The custom optimizer."""
        return self.optimizer.custom_parts[0]

    def run(self, steps: int, first: int | None = None) -> Trial:
        """Take steps, with the gradients of those from `first` on; by default, of the optimizer's next steps."""
        first = self.optimizer.steps if first is None else first
        for step in range(first, first + steps):
            seed_generators(self.weights, step)
            graph = self.optimizer.graph
            if graph is None:
                self._backward()
            else:
                with graph.recording():
                    self._backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def _backward(self) -> None:
        trained = [parameter for parameter in self.optimizer.parameters if parameter.requires_grad]
        loss = torch.zeros(()) if self.forward is None else self.forward(self.weights).cpu()
        for parameter in trained:
            offset = parameter - parameter.detach()  # it is zero, and its square gives the loss the curvature 1
            loss = loss + (offset * (torch.randn_like(parameter) + offset / 2)).real.sum().cpu()
        loss.backward(create_graph=self.optimizer.graph is not None)
        if any(parameter.grad is None for parameter in trained):
            raise StepsInBackwardError("it takes the gradients during the backward pass")
        for parameter in self.sparse:
            parameter.grad = None if parameter.grad is None else parameter.grad.to_sparse(1)

    def evaluated_weights(self) -> list[Tensor]:
        """Return copies of the weights that a run would evaluate."""
        if self.optimizer.has_average:
            return list(self.optimizer.evaluation_weights().values())
        return [parameter.detach().clone() for parameter in self.optimizer.parameters]

    def copy_weights_of(self, other: Trial) -> None:
        """Take the weights and buffers of another trial."""
        self.weights.load_state_dict(other.weights.state_dict())

    def load_checkpoint_of(self, other: Trial) -> None:
        """Take the weights of another trial, and its optimizer's state by way of a checkpoint's format."""
        skeleton, tensors = flatten_state(other.optimizer.state_dict())
        copies = {name: tensor.to("cpu", copy=True).contiguous() for name, tensor in tensors.items()}
        self.copy_weights_of(other)
        load_optimizer_state(self.optimizer, unflatten_state(json.loads(json.dumps(skeleton)), copies))

    @torch.no_grad()
    def distance_to(self, other: Trial) -> float:
        """Return the sum of the absolute differences from the weights of another trial."""
        pairs = zip(self.optimizer.parameters, other.optimizer.parameters, strict=True)
        return sum(float((own - others).abs().float().sum()) for own, others in pairs)

    def all_weights(self) -> list[Tensor]:
        """Return the weights that a run would train, and those that it would evaluate if they are others."""
        evaluated = self.evaluated_weights() if self.optimizer.has_average else []
        return [*(parameter.detach() for parameter in self.optimizer.parameters), *evaluated]


def weight_gap(weights: list[Tensor], others: list[Tensor]) -> float:
    """Return the sum of the absolute differences. It is zero only for equal weights, also if some are not finite."""
    gap = 0.0
    for own, other in zip(weights, others, strict=True):
        differs = ~torch.isclose(own, other, rtol=0, atol=0, equal_nan=True)
        gap += float(torch.where(differs, own - other, 0).abs().float().sum())
    return math.inf if math.isnan(gap) else gap


def _small_shape(parameter: Tensor) -> list[int]:
    shape = []
    for axis, size in enumerate(parameter.shape):
        longest = _MAX_SIDES if size % _BLOCK else _MAX_BLOCK_SIDES
        shape.append(min(size, longest[axis > 0]))
    return shape


def _stand_in(parameter: Tensor, *, oblong: bool) -> nn.Parameter:
    values = parameter.detach()[tuple(map(slice, _small_shape(parameter)))].clone()
    if oblong and values.dim() > 1 and values.shape[1] > 2 and values.shape[1] - values.shape[0] in {0, 1}:
        values = torch.cat([values, values[:, :3]], 1)  # they still differ after the trial's cut
    return nn.Parameter(values)


def _register_nested(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    """Register a parameter under a dotted name, with empty modules on the way."""
    *path, leaf = name.split(".")
    for word in path:
        if word not in dict(module.named_children()):
            module.add_module(word, nn.Module())
        module = module.get_submodule(word)
    module.register_parameter(leaf, parameter)

"""How many inputs each output of a layer adds up, where the layer's units do not tell it."""

from math import log, prod
from typing import NamedTuple

from torch import Tensor, nn

from structlearn.alrao.heads import Heads
from structlearn.alrao.model_wrapper import Alrao
from structlearn.arguments.method_defaults import FEW_OUTPUTS
from structlearn.inspection.unit_table import COLUMN_UNIT_LAYERS, TRANSPOSED_CONVOLUTIONS
from structlearn.torch_utils.transposed_linear import TransposedLinear


class FanIn(NamedTuple):
    """What one output of a weight tensor depends on."""

    inputs: float
    """The number of weights that it adds up."""
    partner: Tensor | None = None
    """Another tensor that holds some of these weights."""
    is_lookup: bool = False
    """Whether a sample selects one row of the tensor."""
    reach: float = 1.0
    """How far a step may move the output, as a multiple of what it may in other layers."""


def find_fan_ins(model: nn.Module) -> dict[Tensor, FanIn]:
    """Return the fan-in of the model's weights. A tensor that is left out has one output for each unit.

    | layer | an output | its inputs |
    |---|---|---|
    | linear, attention | a neuron | the inputs |
    | convolution | a filter | the channels of its group times the kernel's size |
    | Alrao's heads | a logit of one head | the features |
    | recurrent | a gate of a cell | the layer's inputs and its state, in two tensors |
    | embedding | an entry | one, whatever the vocabulary |
    | transposed convolution | a channel at one position | the part of the kernel that the stride leaves it |
    | transformers' ``Conv1D`` | a column | the rows |
    | any other parameter | a slice along its first axis | the entries of that slice |

    The logit of the right class has to rise by about log C above those of C classes. So with more than ten, its reach
    is log C / log 10. Without that, an MLP on 1,000 classes ended 2.5 points behind the uncapped one. Rejected: a cap
    for each head, which ended one point behind, and started far more slowly.
    """
    found: dict[Tensor, FanIn] = {}
    for module in model.modules():
        own = dict(module.named_parameters(recurse=False))
        if isinstance(module, nn.RNNBase | nn.RNNCellBase):
            found |= _recurrent_fan_ins(own)
        weight = own.get("weight")
        if weight is None:
            continue
        if isinstance(module, Heads | nn.Linear):  # also the output layer that is tied to an embedding
            found[weight] = FanIn(weight.shape[-1])
        elif isinstance(module, COLUMN_UNIT_LAYERS):
            found.setdefault(weight, FanIn(1, is_lookup=True))
        elif isinstance(module, TRANSPOSED_CONVOLUTIONS):
            taps = prod(max(1, size / stride) for size, stride in zip(module.kernel_size, module.stride, strict=True))
            found[weight] = FanIn(len(weight) // module.groups * taps)
        elif isinstance(module, TransposedLinear):
            found[weight] = FanIn(len(weight))
    if isinstance(model, Alrao) and model.task == "classification":
        weight = model.heads.weight
        found[weight] = found[weight]._replace(reach=max(1.0, log(weight.shape[1], FEW_OUTPUTS)))
    return found


def _recurrent_fan_ins(parameters: dict[str, nn.Parameter]) -> dict[Tensor, FanIn]:
    found: dict[Tensor, FanIn] = {}
    for name, of_inputs in parameters.items():
        of_state = parameters.get(name.replace("weight_ih", "weight_hh"))
        if name.startswith("weight_ih") and of_state is not None:
            inputs = of_inputs.shape[1] + of_state.shape[1]
            found[of_inputs], found[of_state] = FanIn(inputs, of_state), FanIn(inputs, of_inputs)
    return found

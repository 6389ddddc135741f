"""Forward passes that one rank makes alone, and that leave no trace in the model."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.torch_utils.restore_state import preserve_values, trial_pass
from structlearn.torch_utils.shards import has_shards

_MODULE_ATTRIBUTES: Final = frozenset(vars(nn.Module()))


@contextmanager
def local_passes(model: nn.Module) -> Iterator[None]:
    """Do as :func:`trial_pass`, and also restore parameters that are not sharded, tensor attributes and dicts.

    Within the block, the model's SyncBatchNorm and DistributedDataParallel modules do not communicate.
    """
    parameters = [] if has_shards(model) else list(filter(_is_ordinary, model.parameters()))
    with trial_pass(model), preserve_values([weight.data for weight in parameters], offload=True), ExitStack() as stack:
        for parameter in parameters:  # a momentum encoder may assign to `.data`
            stack.callback(setattr, parameter, "data", parameter.data)
        for module in model.modules():
            attributes = vars(module)  # trial_pass undoes assignments to these
            for name in attributes.keys() - _MODULE_ATTRIBUTES:
                value = attributes[name]
                if type(value) is Tensor:
                    attributes[name] = value.detach().clone()
                elif type(value) is dict:
                    stack.callback(value.update, dict(value))
                    stack.callback(value.clear)  # callbacks run in reverse order
            if isinstance(module, nn.SyncBatchNorm):
                attributes["forward"] = partial(nn.BatchNorm2d.forward, module)
            elif isinstance(module, DistributedDataParallel):
                attributes["forward"] = module.module
        yield


def _is_ordinary(parameter: Tensor) -> bool:
    is_dense = type(parameter) is nn.Parameter and parameter.layout == torch.strided
    return is_dense and not parameter.is_meta and 0 not in parameter.stride()


def call_until_collective(call: Callable[[], object]) -> bool:
    """Make a call, but end it before it communicates through torch.distributed. Return whether it has finished."""
    if not (distributed.is_available() and distributed.is_initialized()):
        call()
        return True
    with suppress(_CollectiveError), _NoCollectives():  # type: ignore[no-untyped-call]
        call()
        return True
    return False


class _CollectiveError(Exception):
    """A call was about to communicate."""


class _NoCollectives(TorchDispatchMode):
    supports_higher_order_operators = True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise _CollectiveError
        return func(*args, **(kwargs or {}))

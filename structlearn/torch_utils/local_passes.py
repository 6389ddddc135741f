"""Forward passes that one rank makes alone, and that leave no trace in the model."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.torch_utils.restore_state import trial_pass


@contextmanager
def local_passes(model: nn.Module) -> Iterator[None]:
    """Do as :func:`trial_pass`, while the model's SyncBatchNorm and DistributedDataParallel do not communicate."""
    with trial_pass(model):
        for module in model.modules():
            attributes = vars(module)  # trial_pass undoes assignments to these
            if isinstance(module, nn.SyncBatchNorm):
                attributes["forward"] = partial(nn.BatchNorm2d.forward, module)
            elif isinstance(module, DistributedDataParallel):
                attributes["forward"] = module.module
        yield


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

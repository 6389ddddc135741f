"""Models on which the user has called `fully_shard`. Those of a run keep their classes, and need none of this.

Two things rely on torch's private names, because it has no public interface for them:

- Recognizing a layer that was sharded with its parent. While gathered, it differs from a plain one only in its hooks
  and private marks.
- Undoing `fully_shard`. It refuses `deepcopy`, returns no handles of its hooks, and keeps its state in attributes.

tests/parallel/test_sharded_loop.py checks both.
"""

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn


def fsdp_modules(model: nn.Module) -> list[Any]:
    """Return the modules that `fully_shard` was called on."""
    return [module for module in model.modules() if hasattr(type(module), "set_reshard_after_backward")]


def is_under_fsdp(model: nn.Module) -> bool:
    """Return whether `fully_shard` has split parameters of a model, even from outside it, or if they are gathered."""
    if fsdp_modules(model):
        return True
    tables = (module._load_state_dict_post_hooks for module in model.modules())  # noqa: SLF001  no other list of them
    return any(_is_defined_in("torch.distributed.fsdp", hook) for table in tables for hook in table.values())


def reshard(model: nn.Module) -> None:
    """Give a model its sharded parameters: a forward pass leaves gathered copies in their place. Nothing is sent."""
    for module in fsdp_modules(model):
        module.reshard()


@contextmanager
def without_fsdp(model: nn.Module) -> Iterator[None]:
    """Take FSDP's classes, hooks and attributes off a model within the block, for a copy."""
    with ExitStack() as stack:
        for module in fsdp_modules(model):
            stack.callback(setattr, module, "__class__", type(module))
            module.__class__ = type(module).__bases__[-1]
        for attributes in map(vars, model.modules()):
            hooks = [table for name, table in attributes.items() if "_hooks" in name and type(table) is OrderedDict]
            for table in [attributes, *hooks]:
                stack.callback(table.update, dict(table))
                stack.callback(table.clear)  # so that hooks keep their order
                for key, value in list(table.items()):
                    is_mark = str(key).startswith(("__composable_api", "_is_fsdp", "_fsdp"))
                    if is_mark or _is_defined_in(("torch.distributed.fsdp", "torch.distributed._composable"), value):
                        del table[key]
        yield


def _is_defined_in(package: str | tuple[str, ...], function: Any) -> bool:
    if not callable(function):
        return False
    function = getattr(function, "hook", function)  # torch wraps the hooks that run before a load
    return str(getattr(function, "__globals__", {}).get("__name__")).startswith(package)

"""Switch between training and evaluation mode without unfreezing modules that the user has put in `eval()`.

Modes are set through `train()`, which a model may override to do more than set a flag. Its return value is never used,
because such an override often returns None.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from torch import nn

from structlearn.torch_utils.restore_state import preserve_modes, restore_modes


def eval_modules(model: nn.Module) -> list[str]:
    """Return the names of the modules that stay in evaluation mode while a model trains.

    These are the submodules that are now in evaluation mode, unless that mode is a side effect of loading. It counts as
    one if the whole model is in evaluation mode, and within a module whose class has `from_pretrained`, which returns
    modules in that mode. In those cases only fully frozen modules are listed, provided that other parameters are
    trained.
    """
    kept: set[nn.Module] = set()

    def visit(module: nn.Module, *, loaded: bool) -> None:
        loaded = not module.training and (loaded or _loads_in_eval(module))
        if loaded and _is_frozen(module) and not _is_frozen(model):
            kept.update(each for each in module.modules() if not each.training)
            return
        if not (module.training or loaded):
            kept.add(module)
        for child in module.children():
            visit(child, loaded=loaded)

    visit(model, loaded=not any(each.training for each in model.modules()))
    return [name for name, module in model.named_modules() if name and module in kept]


def _loads_in_eval(module: nn.Module) -> bool:
    return hasattr(type(module), "from_pretrained") and not isinstance(module, nn.Embedding | nn.EmbeddingBag)


def _is_frozen(module: nn.Module) -> bool:
    return {each.requires_grad for each in module.parameters()} == {False}


def set_train_mode(model: nn.Module, keep_eval: Collection[str]) -> None:
    """Call a model's `train()`, and put the named modules back in evaluation mode."""
    model.train()
    if keep_eval:
        names = set(keep_eval)
        restore_modes({each: each.training and name not in names for name, each in model.named_modules()})


@contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Put a model in evaluation mode, so that no statistics change, and restore each module's mode afterwards."""
    with preserve_modes(model):
        model.eval()
        yield

"""Delete removed blocks from the lists that hold them. While a model trains, they stay there, empty."""

from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from torch import nn

from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.rebuild.transformers_models import is_transformers_model
from structlearn.structure.residual_blocks import is_inside, is_removed
from structlearn.structure.uncut_sizes import set_uncut_sizes, uncut_sizes
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, place_example

CONTAINERS: Final = (nn.ModuleList, nn.Sequential, nn.ModuleDict)


def entries_of(container: nn.Module) -> dict[str, nn.Module | None]:
    """Return the dict in which a container holds its layers."""
    return container._modules  # noqa: SLF001  named_children omits layers that occur twice


def lists_with_removed_blocks(model: nn.Module) -> dict[str, list[str]]:
    """Return the containers that hold removed blocks, each with the keys of its other entries."""
    found = {}
    for name, module in model.named_modules():
        if isinstance(module, CONTAINERS) and not is_removed(module):
            kept = [key for key, each in entries_of(module).items() if each is None or not is_removed(each)]
            if len(kept) < len(module):
                found[name] = kept
    return found


def _keep_entries(container: nn.Module, keys: Collection[str]) -> None:
    entries = entries_of(container)
    is_numbered = not isinstance(container, nn.ModuleDict) and all(map(str.isdigit, entries))
    kept = {key: each for key, each in entries.items() if key in keys}
    entries.clear()
    entries.update({str(number): each for number, each in enumerate(kept.values())} if is_numbered else kept)


@contextmanager
def only_entries(container: nn.Module, keys: Collection[str]) -> Iterator[None]:
    """Delete all other entries of a container, and renumber these, until the context ends."""
    before = dict(entries_of(container))
    _keep_entries(container, keys)
    try:
        yield
    finally:
        entries_of(container).clear()
        entries_of(container).update(before)


@contextmanager
def without_removed_blocks(model: nn.Module) -> Iterator[None]:
    """Delete the removed blocks from all containers until the context ends."""
    lists = [(model.get_submodule(name), keys) for name, keys in lists_with_removed_blocks(model).items()]
    with ExitStack() as stack:
        for container, keys in lists:
            stack.enter_context(only_entries(container, keys))
        yield


def delete_other_entries(container: nn.Module, keys: Collection[str]) -> None:
    """Delete all other entries of a container for good, and record which of its first ones are left."""
    sizes, now = uncut_sizes(container), list(entries_of(container))
    first = [old for old, key in zip(sizes.entries or now, now, strict=False) if key in keys]
    set_uncut_sizes(container, sizes._replace(entries=first))
    _keep_entries(container, keys)


def delete_removed_blocks(model: nn.Module, example: Example) -> None:
    """Delete a model's removed blocks from each container that does not need them for the same outputs.

    Those in a model of transformers stay: its cache and its configuration count the layers, and only `generate` would
    show that.

    Args:
        model: The model, in evaluation mode.
        example: A batch for it.
    """
    foreign = [name for name, each in model.named_modules() if is_transformers_model(each)]
    lists = [
        (model.get_submodule(name), keys)
        for name, keys in lists_with_removed_blocks(model).items()
        if not any(is_inside(name, each) for each in foreign)
    ]
    if not lists:
        return
    arguments = place_example(model, example)
    try:
        reference = ReferenceOutputs(model, arguments, call_with_arguments)
    except RuntimeError:  # the model was cast to another type than the example's
        return
    for container, keys in lists:
        deleted = [each for key, each in entries_of(container).items() if each is not None and key not in keys]
        with only_entries(container, keys):
            is_safe = reference.matches(model, tolerance=1e-6)
        if is_safe and not any(map(_records_shared_integer, deleted)):
            delete_other_entries(container, keys)


def _records_shared_integer(block: nn.Module) -> bool:
    """Return whether a block has the record of an integer in an object that other layers may read: a configuration."""
    paths = (path for each in block.modules() for path in uncut_sizes(each).attributes)
    return any(isinstance(key, str) for path in paths for key in path[1:])

"""Check that a saved state fits a training, before any of it is loaded."""

from collections.abc import Mapping, Sequence
from typing import Any

from structlearn.structure import Structure


def check_state_fits(state: Mapping[str, Any], methods: list[str], head: int | None, optimizer: bool | None) -> None:
    """Raise ValueError unless a training can load a state.

    Args:
        state: The result of ``Training.state_dict``.
        methods: The names of the training's methods.
        head: Its only remaining head of Alrao, if the others are gone.
        optimizer: Whether it has an optimizer; None: the optimizer's state is not loaded.
    """
    if state["methods"] != methods:
        raise ValueError(
            f"this state is of a training with the methods {', '.join(state['methods']) or 'none'}, this one has "
            f"{', '.join(methods) or 'none'}; give the same ones, in the same order"
        )
    if optimizer is not None and (state["optimizer"] is not None) != optimizer:
        raise ValueError("this state needs an optimizer: call run.optimizer(...) as before, then load it")
    if head not in {None, state.get("head")}:
        raise ValueError(
            "this training has removed output layers that the state has; prepare the model again, as it was at "
            "first, then load the state"
        )


def check_same_sets(structure: Structure, units: Sequence[str], saved: Sequence[str]) -> None:
    """Raise ValueError unless a structure for these kinds of units is also the one for the saved kinds."""
    is_plain = not structure.blocks and not any(each.is_heads or each.is_normalized for each in structure.sets.values())
    if not is_plain or "channels" not in saved or not set(saved) <= set(units):
        raise ValueError(
            f"this state is of a training that prunes {', '.join(saved)}, and this one has begun to prune "
            f"{', '.join(units)}; prepare the model again, as it was at first, then load the state"
        )

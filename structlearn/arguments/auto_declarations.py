"""The options of `methods.auto` that replace its guesses, as its step hook reads them.

To add one, give `methods.auto` a documented field, and :class:`Declarations` one of the same name and default. It then
reaches the hook, and `structlearn.optimizer` takes it as a keyword.
"""

from dataclasses import dataclass, fields
from typing import Final


@dataclass(frozen=True)
class Declarations:
    """The options of `methods.auto` that replace its guesses."""

    pretrained: bool | tuple[str, ...] | None = None
    adversarial: bool | None = None
    lr_scale: float = 1.0
    averaged_ranks: int | None = None


DECLARED_OPTIONS: Final = tuple(option.name for option in fields(Declarations))

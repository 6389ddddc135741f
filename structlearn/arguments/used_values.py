"""The entries of the record's attribute `used_values`, and how a key declares what its `null` means.

A key whose default is `null` needs an entry in every record. Either `hpc/methods/used_values/` reads its value from
what the run has built, or its type is annotated with an :class:`IfNull`. If both are there, the value holds.
"""

from dataclasses import dataclass
from typing import Any, Final, TypedDict


class UsedValue(TypedDict, total=False):
    """What a run has made of one key. A key without an entry was used as the configuration gives it."""

    value: Any
    """The value that the run has chosen."""
    rule: str
    """The choice in words, where one value does not tell it, such as one for each layer."""
    reason: str
    """Why the key has no value, or no effect on the training. That of a section holds for all its keys."""
    earlier: list[Any]
    """Other values that earlier attempts of the run have chosen."""


@dataclass(frozen=True, kw_only=True)
class IfNull:
    """What the record says of a key that is `null`: a `reason` why it has no value, or the `rule` that replaces one."""

    reason: str = ""
    rule: str = ""

    def entry(self) -> UsedValue:
        """Return the entry for the record."""
        return {"rule": self.rule} if self.rule else {"reason": self.reason}


OFF: Final = IfNull(reason="off")
"""For a feature that is off by default. The same reason is recorded for a false, 0 or `none` that is a default."""

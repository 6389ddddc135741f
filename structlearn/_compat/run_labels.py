"""Up to version 0.4, an entry of ``runs.json`` had its values only in its label."""

import re

_KEY = re.compile(r"(?:^| )([\w.-]+)=")


def read_label(label: str, variant: str) -> tuple[str, dict[str, str]]:
    """Return the variant in a label such as `A data=mnist lr=0.1 seed=2`, and its values as texts by short keys."""
    start, *pairs = _KEY.split(label.removeprefix(variant))
    return variant + start, dict(zip(pairs[::2], pairs[1::2], strict=True))

"""The keys that set the sizes and the lengths of a sweep's runs, as ``sweep/ladder.json`` has them."""

import re
from typing import Annotated, Final, NamedTuple

LADDER_FILE: Final = "ladder.json"
LENGTH_KEYS: Final = ("tokens", "tokens.per_parameter", "steps", "epochs")
_METHOD_KEY: Final = re.compile(
    r"(.*[._-])?(method|algo(rithm)?|optim(izer)?|scheduler?|lr|learning[_-]?rate|weight[_-]decay|wd|momentum"
    r"|beta[12s]|dropout|warmup([_-].*)?|batch[_-]?size)(\.name)?"
)


class Ladder(NamedTuple):
    """The dotted keys whose values a sweep lists for a variant. One of a section stands for all keys in it."""

    length_keys: Annotated[list[str], "length_keys"]
    size_keys: Annotated[list[str], "size_keys"]


def is_method_key(key: str) -> bool:
    """Return whether a script's key is one of the usual keys of a method, which name no task and no size."""
    return bool(_METHOD_KEY.fullmatch(key))

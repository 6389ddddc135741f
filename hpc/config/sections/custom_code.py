"""The base class of sections that name a custom function or class, as ``package.module:function``."""

import importlib.util
import sys
from dataclasses import fields
from pathlib import Path
from typing import Annotated, Any, Final

from pydantic import Field, JsonValue, model_validator

from structlearn.methods.options import Text, section

IMPORT_PATH: Final = r"^[A-Za-z_][\w.]*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*$"


@section
class CustomSection:
    """A function or class of your own; all keys but ``name`` are passed to it."""

    name: Annotated[Text, Field(pattern=IMPORT_PATH)]
    """`package.module:function`."""
    options: dict[str, JsonValue] = Field(default_factory=dict)
    """Keyword arguments of the function or class. Unknown keys of the section are added to them."""

    @model_validator(mode="before")
    @classmethod
    def _collect_options(cls, given: Any) -> Any:
        return collect_options(cls, given)


def collect_options(cls: Any, given: Any) -> Any:
    """Collect all keys that a section does not define in its field ``options``."""
    values = given.kwargs if hasattr(given, "kwargs") else given
    if not isinstance(values, dict):
        return given
    known = {field.name for field in fields(cls)}
    options = values.get("options")
    if options is not None and not isinstance(options, dict):
        return values
    others = {key: value for key, value in values.items() if key not in known}
    ours = {key: value for key, value in values.items() if key in known}
    return {"name": None, **ours, "options": {**(options or {}), **others}}


def missing_module_problem(key: str, import_path: str) -> str | None:
    """Return a message if the function's module is neither installed nor in the current folder; otherwise None."""
    top = import_path.partition(":")[0].partition(".")[0]
    if Path(f"{top}.py").exists() or Path(top).is_dir() or top in sys.modules or importlib.util.find_spec(top):
        return None
    return (
        f"{key}: no module {top!r} is installed or lies in this folder; "
        f"install it, or start from the folder that holds {top}.py"
    )

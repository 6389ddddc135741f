"""Declaration of options, for methods and for the configuration: strict field types and the `section` decorator."""

import ast
import inspect
from collections.abc import Iterator
from dataclasses import MISSING, InitVar, fields, is_dataclass
from difflib import get_close_matches
from functools import wraps
from itertools import pairwise
from textwrap import dedent
from typing import Annotated, Any, Final, Literal, dataclass_transform, get_args, get_origin

from pydantic import BeforeValidator, ConfigDict, Field, Strict, ValidationError
from pydantic.dataclasses import dataclass
from pydantic_core import PydanticKnownError

from structlearn.arguments.method_defaults import AUTO_DECAY_START

# Strict: `epochs: true` and `epochs: "10"` are mistakes, not numbers. (A float field still takes `lr: 1`.)
Int = Annotated[int, Strict()]
Count = Annotated[int, Strict(), Field(ge=1)]
Natural = Annotated[int, Strict(), Field(ge=0)]
Positive = Annotated[float, Strict(), Field(gt=0, allow_inf_nan=False)]
NonNegative = Annotated[float, Strict(), Field(ge=0, allow_inf_nan=False)]
Fraction = Annotated[float, Strict(), Field(ge=0, lt=1)]
"""A number in [0, 1)."""
Flag = Annotated[bool, Strict()]
Text = Annotated[str, Strict()]
IMPORT_PATH: Final = r"^[A-Za-z_][\w.]*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*$"
PATH_MARKER: Final = "place"
"""Marks a string field as a path: in a configuration, ``~`` and ``$HOME`` are expanded in it."""
PathText = Annotated[str, Strict(), PATH_MARKER]


def _reject_bool(value: Any) -> Any:
    """Reject booleans, since pydantic accepts True for the literal 1."""
    if isinstance(value, bool):
        raise PydanticKnownError("literal_error", {"expected": "1 or 2"})
    return value


OneOrTwo = Annotated[Literal[1, 2], BeforeValidator(_reject_bool)]
Layers = Annotated[tuple[Text, ...], Field(min_length=1)] | None
"""Layer names; None selects the method's default layers."""
LayerFactors = Annotated[dict[Text, NonNegative], Field(min_length=1)]
"""A factor for each layer, by its name."""
AUTO_ADVICE: Final = (
    "auto is for the regularizers shade and dropout, the penalties l1 and l2, and the weight decay of sgd, adam, "
    "adagrad, rmsprop, schedule_free and auto; give a number, or take one of these"
)
RULE_ADVICE: Final = (
    "auto has only one rule now, so leave rule out. Stored trainings of the earlier rules resume; to repeat one bit "
    "for bit, install the version that trained it"
)
SECTIONS: Final[dict[str, type]] = {}
"""All sections by class name, which is also their name in the JSON schema."""


@dataclass_transform(kw_only_default=True, frozen_default=True)
def section[T](cls: type[T]) -> type[T]:
    """Turn a class into a configuration section: a validated, frozen, keyword-only dataclass without unknown keys."""
    config = ConfigDict(extra="forbid", defer_build=True)
    made: Any = dataclass(config=config, frozen=True, kw_only=True)(cls)
    init = made.__init__

    @wraps(init)
    def checked(self: Any, *args: Any, **options: Any) -> None:
        try:
            init(self, *args, **options)
        except ValidationError as error:
            raise ValueError("; ".join(_explain_errors(made, error))) from None
        finally:  # pydantic builds the class in its first call, and replaces both then
            made.__init__, made.__signature__ = checked, signature

    SECTIONS.setdefault(cls.__name__, made)
    made.__init__ = checked  # for calls in Python; a configuration explains its errors itself, by their keys
    options = [field for field in (*fields(made), *object_options(made)) if field.name != "name"]
    made.__signature__ = signature = inspect.Signature(
        [
            inspect.Parameter(each.name, inspect.Parameter.KEYWORD_ONLY, default=_signature_default(each))
            for each in options
        ]
    )
    return made  # type: ignore[no-any-return]


def object_options(cls: Any) -> list[Any]:
    """Return the fields of a section that take a script's objects, and that `dataclasses.fields` leaves out."""
    return [field for field in cls.__dataclass_fields__.values() if isinstance(field.type, InitVar)]


def add_field_descriptions(schema: dict[str, Any]) -> None:
    """Add the docstring under each field of a section to a JSON schema, as the field's description."""
    for name, part in {schema["title"]: schema, **schema.get("$defs", {})}.items():
        for field, text in field_docstrings(SECTIONS[name]).items() if name in SECTIONS else ():
            part["properties"].get(field, {})["description"] = text


def field_docstrings(cls: type) -> dict[str, str]:
    """Return the docstrings under the fields of a section, by field name.

    The source is parsed only here. With pydantic's `use_attribute_docstrings` it would be parsed whenever a
    configuration is loaded, which would take 50 % longer.
    """
    found = {}
    for base in reversed([each for each in cls.__mro__ if "__dataclass_fields__" in vars(each)]):
        (tree,) = ast.parse(dedent(inspect.getsource(base))).body
        for field, text in pairwise(getattr(tree, "body", ())):
            if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr) and isinstance(text.value, ast.Constant):
                found[ast.unparse(field.target)] = inspect.cleandoc(str(text.value.value))
    return found


def _signature_default(field: Any) -> Any:
    """Return an option's default as a signature shows it."""
    if field.default_factory is not MISSING:
        return field.default_factory()
    return inspect.Parameter.empty if field.default is MISSING else field.default


def _explain_errors(cls: Any, error: ValidationError) -> Iterator[str]:
    """Yield an error message for each invalid option."""
    name = getattr(cls, "name", cls.__name__)
    known = [field.name for field in (*fields(cls), *object_options(cls)) if field.name != "name"]
    for problem in error.errors(include_url=False):
        if not problem["loc"]:
            yield f"{name}: {problem['msg']}"
            continue
        option, given = str(problem["loc"][0]), problem["input"]
        match problem["type"]:
            case "unexpected_keyword_argument" if len(problem["loc"]) > 1 and (inner := _nested_section(cls, option)):
                keys = ", ".join(field.name for field in fields(inner))
                yield f"{name}: {option} has no key {problem['loc'][-1]}; it has: {keys}"
            case "unexpected_keyword_argument":
                near = get_close_matches(option, known, n=1)
                hint = f" (did you mean {near[0]}?)" if near else ""
                advice = RULE_ADVICE if (name, option) == ("auto", "rule") else f"it has: {', '.join(known)}"
                yield f"{name} has no option {option}{hint}; {advice}"
            case "missing":
                yield f"{name} needs the option {option}; it has: {', '.join(known)}"
            case "unexpected_positional_argument":
                yield f"{name} takes its options by name, got {given!r}; it has: {', '.join(known)}"
            case "float_type" if is_refused_auto(option, given):
                yield f"{name}: {option}: got {given!r}; {AUTO_ADVICE}"
            case "copies_type" | "examples_type":  # the repr of a model or a batch fills the screen
                kind = type(given).__name__
                if isinstance(given, list | tuple):
                    kind += f" of {', '.join(sorted({type(entry).__name__ for entry in given}))}"
                yield f"{name}: {option}: got a {kind}; {problem['msg'][0].lower()}{problem['msg'][1:]}"
            case _:
                yield f"{name}: {option}: got {given!r}; {problem['msg'][0].lower()}{problem['msg'][1:]}"


def is_refused_auto(option: str, given: Any) -> bool:
    """Return whether an option that takes only numbers is a strength, and was given `auto`."""
    return option in {"strength", "weight_decay", "dropout"} and isinstance(given, str) and given == "auto"


def initial_decay(weight_decay: Any) -> Any:
    """Return the weight decay to build an optimizer with."""
    return AUTO_DECAY_START if isinstance(weight_decay, str) and weight_decay == "auto" else weight_decay


def _nested_section(cls: Any, option: str) -> Any:
    """Return the section that an option holds; None if it holds none."""
    kind = next(field.type for field in fields(cls) if field.name == option)
    if get_origin(kind) is Annotated:
        kind = get_args(kind)[0]
    return next((each for each in (kind, *get_args(kind)) if is_dataclass(each)), None)

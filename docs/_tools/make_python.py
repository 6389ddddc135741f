"""Generate the pages of the Python reference from the docstrings. A package's page shows its ``__all__``."""

import inspect
import re
from collections.abc import Iterator
from dataclasses import is_dataclass
from importlib import import_module
from textwrap import indent
from typing import Any, Final, NamedTuple

from website.definitions import members, own_docstring, signature
from website.docstrings import docstring_to_markdown
from website.entries import ROLE

import structlearn
from structlearn import methods

PACKAGES: Final = {
    "structure": "Structured pruning",
    "sparse": "Sparsity",
    "models": "Models",
    "initialisation": "Initialization",
    "gradients": "Gradient noise and smoothness",
    "landscape": "Loss landscapes",
    "spectrum": "Spectra",
    "kernel": "Neural tangent kernel",
    "priors": "Penalties as priors",
}
"""The title of each package that has a page."""
TOP_LEVEL: Final = {
    "runs": ("train", "load", "evaluate", "predict", "ConfigError", "RunError"),
    "prepare": (
        "optimizer",
        "prepare",
        "Training",
        "DistributedTraining",
        "rank",
        "world_size",
        "save_pruned",
        "load_pruned",
    ),
    "scripts": ("job", "Job"),
    "extending": ("Callback", "CallbackContext", "CustomExchange", "CustomPruner"),
}
"""The page of each name in ``structlearn.__all__``."""
ANALYSIS: Final = (
    "report.report", "tables.run_table", "tables.group_table", "exports.write", "compare.noise_scale.noise_scale",
    "compare.run_sizes.size_scores", "plots.landscapes.read", "plots.landscapes.draw", "plots.pareto.front",
    "plots.pareto.draw_front", "style.save", "paper.table", "paper.figure", "paper.curves",
)  # fmt: skip
"""The functions of ``structlearn.analysis`` that are imported from their modules."""
MEMBERS: Final = {
    "Training": "model, optimizer, begin, loss, end_epoch, export_model, state_dict, load_state_dict, wrap, set_steps, "
    "learning_rate, count_targets, add_copy, next_level, start_again, drop_heads",
    "DistributedTraining": "rank, world_size, local_rank, consensus, finish, exchange_statistics",
    "Job": "rank, world_size, epochs, log, should_stop, save, load, exit",
    "lightning.JobCallback": "",
    "huggingface.JobCallback": "attach",
    "huggingface.Trainer": "",
}
"""The members for users, of classes whose other public members serve the package itself or a framework."""


class Heading(NamedTuple):
    """The heading of a function, class, member or constant, which docstrings can link to."""

    path: str
    level: int = 2
    prefix: str = ""

    def __str__(self) -> str:
        return f"{'#' * self.level} {self.prefix}`{self.path}`"

    @property
    def anchor(self) -> str:
        """As GitHub and MyST make it."""
        return f"{self.prefix}{self.path}".lower().replace(".", "").replace(" ", "-")


class Docstring(NamedTuple):
    """A docstring, and the path of the class or module in which its references are looked up first."""

    text: str
    scope: str
    item: str = ""
    """The attribute that it describes, if it is shown as an item of a list."""


Part = str | Heading | Docstring


def pages() -> dict[str, list[str]]:
    """Return the parts of the pages, by their paths below docs/."""
    unlisted = set(structlearn.__all__).difference(*TOP_LEVEL.values(), ["methods"])
    assert not unlisted, f"give {unlisted} a page in TOP_LEVEL"
    found = {
        "runs": ("Train and use a run", "`train`, `load`, `evaluate`, `predict`", [*_top_level("runs")]),
        "prepare": ("Your own loop", "`optimizer`, `prepare`, `save_pruned`, `load_pruned`", [*_top_level("prepare")]),
        "methods": ("Methods", "`structlearn.methods`", [*_methods()]),
        "scripts": ("Scripts and frameworks", "`job`, Lightning, Hugging Face", [*_scripts()]),
        "extending": ("Custom code", "tasks, metrics, callbacks, methods", [*_extending()]),
        "analysis": ("Analysis", "`structlearn.analysis`", [*_package("analysis", *ANALYSIS)]),
        **{name: (title, f"`structlearn.{name}`", [*_package(name)]) for name, title in PACKAGES.items()},
    }
    links = {
        part.path: f"{name}.md#{part.anchor}"
        for name, (_, _, parts) in found.items()
        for part in parts
        if isinstance(part, Heading)
    }
    links |= {f"structlearn.{name}": f"{name}.md" for name in ("methods", "analysis", *PACKAGES)}
    rows = [f"| [{title}](python/{name}.md) | {content} |" for name, (title, content, _) in found.items()]
    result = {"reference/python.md": ["# Python API", "\n".join(["| page | content |", "|---|---|", *rows])]}
    for name, (title, _, parts) in found.items():
        result[f"reference/python/{name}.md"] = [
            f"# {title}",
            _contents(parts),
            *(_show(part, links) for part in parts),
        ]
    return result


def _contents(parts: list[Part]) -> str:
    headings = [part for part in parts if isinstance(part, Heading) and part.level == 2]
    return ", ".join(f"[`{heading.path.rpartition('.')[2]}`](#{heading.anchor})" for heading in headings)


def _show(part: Part, links: dict[str, str]) -> str:
    """Return a part as Markdown. A reference such as ``:func:`prepare``` becomes a link if its target has a heading."""
    if not isinstance(part, Docstring):
        return str(part)

    def link(found: re.Match[str]) -> str:
        name = found[1]
        shown = name.rpartition(".")[2] if "~" in found[0] else name
        candidates = (f"{part.scope}.{name}", f"{part.scope.rpartition('.')[0]}.{name}", f"structlearn.{name}", name)
        target = next((links[path] for path in candidates if path in links), None)
        return f"[`{shown}`]({target})" if target else f"`{shown}`"

    text = docstring_to_markdown(ROLE.sub(link, part.text))
    return f"- **`{part.item}`**: {indent(text, '  ').lstrip()}".rstrip(": ") if part.item else text


def _top_level(page: str) -> Iterator[Part]:
    for name in TOP_LEVEL[page]:
        yield from _entry(name)


def _scripts() -> Iterator[Part]:
    yield from _top_level("scripts")
    for name in ("lightning.JobCallback", "huggingface.Trainer", "huggingface.JobCallback"):
        yield from _entry(name)


def _extending() -> Iterator[Part]:
    yield (
        "Tasks and metrics need no base class. A [task](../configuration/task.md) is any object with\n"
        "`loss(model, batch)`. A [metric](../configuration/metrics.md) is a `torchmetrics.Metric`, a class with\n"
        "`update` and `compute`, or a function of outputs and targets."
    )
    yield from _top_level("extending")
    for name in (
        "methods.method.Method", "methods.options.section", "methods.method.Setting", "regularizers.Regularizer",
        "interfaces.step_hook.StepHook", "pruning.Pruner", "models.base.Residual",
    ):  # fmt: skip
        yield from _entry(name)


def _package(package: str, *further: str) -> Iterator[Part]:
    """Yield a package's docstring, and then its functions, classes and constants."""
    module = import_module(f"structlearn.{package}")
    yield Docstring(inspect.getdoc(module), module.__name__)
    for name in (*sorted(module.__all__, key=lambda name: (name.isupper(), name[0].isupper())), *further):
        yield from _entry(f"{package}.{name}")


def _methods() -> Iterator[Part]:
    """Yield each method with its options. The validators in their types would make the signatures unreadable."""
    yield Docstring(inspect.getdoc(methods), methods.__name__)
    for name, method in sorted(vars(methods).items()):
        if isinstance(method, type) and is_dataclass(method):
            path = f"{methods.__name__}.{name}"
            yield Heading(path)
            yield _code(signature(name, method, with_types=False))
            yield Docstring(own_docstring(method), path)
            described = members(method, inherited=True)
            options = inspect.signature(method).parameters
            if options:
                yield "**Options**"
            for option in options:
                yield Docstring(described[option].docstring, path, option)
        elif inspect.isfunction(method) and not name.startswith("_"):
            yield from _entry(f"methods.{name}")


def _entry(relative_path: str) -> Iterator[Part]:
    path = f"structlearn.{relative_path}"
    module, _, name = path.rpartition(".")
    value = getattr(import_module(module), name)
    if isinstance(value, type):
        yield from _class(path, value)
    elif inspect.isfunction(inspect.unwrap(value)):
        yield from (Heading(path), _code(signature(name, value)), Docstring(own_docstring(value), module))
    else:
        yield from (Heading(path), _constant(value))


def _class(path: str, cls: type) -> Iterator[Part]:
    """Yield a class, its attributes as a list, and then its methods."""
    name = path.rpartition(".")[2]
    yield from (Heading(path, prefix="class "), _code(signature(name, cls)), Docstring(own_docstring(cls), path))
    listed = MEMBERS.get(path.removeprefix("structlearn."))
    if listed is None:
        shown = {key: member for key, member in members(cls).items() if member.docstring}
    else:
        available = members(cls, inherited=True)
        shown = {key: available[key] for key in listed.replace(",", "").split()}
    attributes = [Docstring(member.docstring, path, key) for key, member in shown.items() if not member.is_method]
    if attributes:
        yield from ("**Attributes**", *attributes)
    for key, member in shown.items():
        if member.is_method:
            yield Heading(f"{path}.{key}", level=3)
            yield from (_code(signature(key, getattr(cls, key))), Docstring(member.docstring, path))


def _constant(value: Any) -> str:
    if isinstance(value, tuple | dict | frozenset):
        return ", ".join(f"`{choice}`" for choice in (sorted(value) if isinstance(value, frozenset) else value))
    return f"`{value}`"


def _code(text: str) -> str:
    return f"```text\n{text}\n```"

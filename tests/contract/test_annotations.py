"""Every annotation of the package can be evaluated, because torch, transformers and Lightning call `inspect.signature`.

An import stays under TYPE_CHECKING only if it is slow or cyclic, and the annotations that name it are quoted. So is a
class that only the type checker can subscript, as in ``"pd.Series[float]"``.
"""

import ast
import importlib
import inspect
from annotationlib import get_annotations
from functools import cached_property
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ("structlearn", "hpc", "jobs", "analysis")
OPTIONAL_LIBRARIES = {"transformers", "lightning", "pytorch_lightning"}


def source_files(package):
    """Return a package's files, without those that keep their annotations as strings for Python 3.8."""
    return sorted(file for file in (ROOT / package).rglob("*.py") if "overlay" not in file.parts)


def definitions(owner, module):
    """Yield the functions and classes that a module or a class defines, and those within these classes."""
    for member in list(vars(owner).values()):
        if isinstance(member, property):
            found = [member.fget, member.fset]
        elif isinstance(member, cached_property):
            found = [member.func]
        else:
            found = [inspect.unwrap(member) if inspect.isroutine(member) else member]
        for definition in found:
            if (inspect.isfunction(definition) or inspect.isclass(definition)) and definition.__module__ == module:
                yield definition
                if inspect.isclass(definition) and definition is not owner:
                    yield from definitions(definition, module)


@pytest.mark.parametrize("package", PACKAGES)
def test_every_annotation_evaluates(package):
    problems = []
    for file in source_files(package):
        if file.stem == "__main__":  # it acts when it is imported
            continue
        name = ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        name = name if package == "structlearn" else f"structlearn.{name}"
        try:
            module = importlib.import_module(name)
        except ImportError as error:
            if error.name in OPTIONAL_LIBRARIES:
                continue
            raise
        for definition in (module, *definitions(module, name)):
            try:
                get_annotations(definition)
            except (NameError, AttributeError, TypeError) as error:
                problems.append(f"{name}: {getattr(definition, '__qualname__', '')}: {error}")
    assert problems == []


def imported_names(nodes):
    imports = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    return {alias.asname or alias.name.partition(".")[0] for node in imports for alias in node.names}


def test_no_signature_names_an_import_for_the_type_checker_without_quotes():
    """This also covers the functions within functions, such as hooks and wrappers."""
    problems = []
    for file in (file for package in PACKAGES for file in source_files(package)):
        source = file.read_text(encoding="utf-8")
        if "TYPE_CHECKING" not in source:
            continue
        tree = ast.parse(source)
        guards = [node for node in tree.body if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"]
        missing = imported_names(node for guard in guards for node in guard.body) - imported_names(tree.body)
        for function in (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)):
            annotations = [node.annotation for node in ast.walk(function.args) if isinstance(node, ast.arg)]
            for annotation in filter(None, [*annotations, function.returns]):
                unquoted = missing & {node.id for node in ast.walk(annotation) if isinstance(node, ast.Name)}
                problems += [f"{file.relative_to(ROOT)}:{annotation.lineno}: {name}" for name in sorted(unquoted)]
    assert problems == []


def test_the_users_code_is_not_given_to_inspect_signature():
    """Its annotations may not evaluate: take `read_signature`."""
    files = [file for package in PACKAGES for file in source_files(package)]
    callers = [file.name for file in files if "inspect.signature(" in file.read_text(encoding="utf-8")]
    assert callers == ["signatures.py"]

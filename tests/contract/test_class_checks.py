"""Code asks an object what it can do: few files outside a method's folder test for its classes."""

import ast
from collections import defaultdict
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ALRAO = ("structlearn.alrao", "structlearn.methods.alrao", "structlearn.hpc.config.sections.optimizer.PerUnit")
SCHEDULE_FREE = ("structlearn.schedule_free", "structlearn.methods.schedule_free")
"""A method's folder, and the other places that define its classes. Their subclasses count wherever they are."""


def names_in(node):
    """Return the dotted names in a class, or in a union or collection of classes."""
    match node:
        case ast.Name() | ast.Attribute():
            return [ast.unparse(node)]
        case ast.Tuple(elts=parts) | ast.List(elts=parts) | ast.Set(elts=parts) | ast.Dict(keys=parts):
            return [name for part in parts for name in names_in(part)]
        case ast.BinOp():
            return names_in(node.left) + names_in(node.right)
        case ast.Starred(value=inner) | ast.Subscript(slice=inner) | ast.Call(func=ast.Name("frozenset"), args=[inner]):
            return names_in(inner)
    return []


def is_within(name, place):
    return f"{name}.".startswith(f"{place}.")


class Sources:
    """What the names of modules stand for, and which of them are tested for. Scopes within a module are merged."""

    def __init__(self, texts):
        self.bases, self.imports, self.aliases = {}, defaultdict(list), defaultdict(list)
        self.tested, self.passed = defaultdict(set), defaultdict(set)
        for module, text in texts.items():
            for node in ast.walk(ast.parse(text)):
                if isinstance(node, ast.stmt):
                    self._note_names(module, node)
                else:
                    self._note_tests(module, node)

    def _note_names(self, module, node):
        match node:
            case ast.ClassDef():
                self.bases[module, node.name] = [name for base in node.bases for name in names_in(base)]
            case ast.ImportFrom():
                for alias in node.names:
                    self.imports[module, alias.asname or alias.name].append(f"{node.module}.{alias.name}")
            case ast.Import():
                for alias in node.names:
                    package = alias.name.partition(".")[0]
                    self.imports[module, alias.asname or package].append(alias.name if alias.asname else package)
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)):
                self.aliases[module, name] += names_in(node.value)

    def _note_tests(self, module, node):
        match node:
            case ast.Call(func=ast.Name("isinstance" | "issubclass"), args=[_, kinds]) | ast.MatchClass(cls=kinds):
                self.tested[module].update(names_in(kinds))
            case ast.MatchValue():
                self.tested[module].update(names_in(node.value))
            case ast.Compare():
                self.tested[module].update(names_in(ast.Tuple([node.left, *node.comparators])))
            case ast.Call() if names_in(node.func) != ["partial"]:  # such as find_hook(hooks, AutoRate)
                self.passed[module].update(names_in(ast.Tuple(node.args)))

    def classes(self, module, name, *, follow_aliases):
        """Return the full names of the classes that a name stands for, and those of their bases."""
        pending, seen = [(module, name)], set()
        while pending:
            module, name = pending.pop()
            if (module, name) in seen:
                continue
            seen.add((module, name))
            first, dot, rest = name.partition(".")
            pending += [(source + dot + rest).rpartition(".")[::2] for source in self.imports[module, first]]
            pending += [(module, base) for base in self.bases.get((module, name), [])]
            if follow_aliases:
                pending += [(module, part) for part in self.aliases[module, name]]
        return [".".join(key) for key in seen if key in self.bases]

    def modules_that_test_for(self, places):
        """Return the modules outside the first place, with the names that they test for."""
        found = defaultdict(list)
        # To pass on another module's table of layer types is no test; to pass a class by its name is one.
        for uses, follow_aliases in ((self.tested, True), (self.passed, False)):
            for module, names in uses.items():
                for name in sorted(names):
                    classes = self.classes(module, name, follow_aliases=follow_aliases)
                    if any(is_within(kind, place) for kind in classes for place in places):
                        found[module].append(name)
        return {module: names for module, names in found.items() if not is_within(module, places[0])}


@pytest.fixture(scope="module")
def sources():
    texts = {}
    for folder in ("structlearn", "hpc", "jobs"):
        for path in (ROOT / folder).rglob("*.py"):
            module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            texts[module if folder == "structlearn" else f"structlearn.{module}"] = path.read_text(encoding="utf-8")
    return Sources(texts)


@pytest.mark.parametrize(("places", "limit"), [(SCHEDULE_FREE, 5), (ALRAO, 10)], ids=["schedule_free", "alrao"])
def test_few_files_test_for_the_classes_of_a_method(sources, places, limit):
    for place in places:
        assert any(is_within(".".join(key), place) for key in sources.bases), f"{place} has moved"
    found = sources.modules_that_test_for(places)
    listed = "\n".join(f"{module}: {', '.join(names)}" for module, names in sorted(found.items()))
    assert len(found) <= limit, f"ask model_traits, optimizer_traits or the method's facts instead:\n{listed}"


@pytest.mark.parametrize(
    ("code", "counts"),
    [
        ("isinstance(x, int | A)", True),
        ("issubclass(x, (int, A))", True),
        ("type(x) is A", True),
        ("x.__class__ in {int, A}", True),
        ("match x:\n case A(): pass", True),
        ("find(hooks, A)", True),
        ("from own import A as B\nisinstance(x, B)", True),
        ("import own.kinds\nisinstance(x, own.kinds.A)", True),
        ("from tables import KINDS\nMORE = (*KINDS, str)\nisinstance(x, MORE)", True),
        ("class B(A): pass\nisinstance(x, B)", True),
        ("x: A = A()\nx == A.default", False),
        ("import other\nisinstance(x, other.A)", False),
    ],
)
def test_each_way_to_test_for_a_class_is_counted(code, counts):
    texts = {
        "own": "from own.kinds import A",
        "own.kinds": "class A: pass\nisinstance(x, A)",
        "other": "class A: pass",
        "tables": "from own import A\nKINDS = (int, A)",
        "user": f"from own import A\n{code}",
    }
    assert list(Sources(texts).modules_that_test_for(["own"])) == (["user"] if counts else [])

"""Generate the reference of the file formats from the modules that write them.

A module describes its format in Markdown, at the end of its docstring, from the first heading on. The record's tables
come from its schema.
"""

import ast
import re
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Final

from structlearn.hpc.files.record_layout import ATTRIBUTES, TABLES, Field
from structlearn.hpc.files.record_tables import GROUPS

ROOT: Final = Path(__file__).parents[2]
RECORD_MODULE: Final = "hpc/files/record_layout.py"
SOURCES: Final = (
    "hpc/run_folder.py",
    RECORD_MODULE,
    "hpc/script/script_record.py",
    "hpc/files/heartbeat.py",
    "hpc/reporting/json_summary.py",
    "hpc/files/checkpoints/__init__.py",
    "structlearn/torch_utils/state_tree.py",
    "hpc/files/checkpoints/repeats.py",
    "hpc/files/checkpoints/sharded_tensors.py",
    "hpc/state/run_state.py",
    "hpc/config/shared_beginning.py",
    "jobs/sweep/state/sweep_folder.py",
    "jobs/sweep/state/sweep_folder.py:Submission",
    "structlearn/arguments/tuning_file.py",
    "structlearn/arguments/tuning_file.py:TuningFile",
    "structlearn/arguments/tuning_file.py:CellDefinition",
    "structlearn/arguments/tuning_file.py:StoredCell",
    "structlearn/arguments/tuning_file.py:Trial",
    "structlearn/arguments/tuning_messages.py:Edge",
    "structlearn/arguments/tuning_messages.py:FlatRange",
    "structlearn/arguments/tuning_file.py:RunScore",
    "structlearn/arguments/tuning_file.py:SourceModel",
    "structlearn/arguments/tuning_file.py:EndedClimb",
    "jobs/sweep/state/attempts.py",
    "jobs/sweep/state/attempts.py:Attempt",
    "jobs/sweep/published_values/published.py",
    "jobs/sweep/state/collected_file.py",
    "jobs/artifact/__init__.py",
    "hpc/files/record_packed_copy.py",
    "analysis/exports/__init__.py",
    "hpc/images/packed_file.py",
    "hpc/trained/export_formats.py",
    "hpc/trained/pruned_folder.py",
    "structlearn/rebuild/pruned_shape.py:PrunedShape",
    "hpc/trained/prediction_files.py",
    "hpc/trained/latency.py",
    "hpc/trained/stored_scores.py",
    "hpc/trained/landscape/result_file.py",
)
"""The parts of the page, in order: a module's description, or a table of the fields of one of its dataclasses."""
_TYPE_NAMES: Final[dict[type, str]] = {int: "int64", float: "float64", str: "text"}


def pages() -> dict[str, list[str]]:
    """Return the parts of the page, by its path below docs/."""
    return {"reference/formats.md": list(_parts())}


def _parts() -> Iterator[str]:
    yield "# File formats"
    for source in SOURCES:
        path, _, name = source.partition(":")
        module = ast.parse((ROOT / path).read_text(encoding="utf-8"))
        if name:
            (found,) = [each for each in module.body if isinstance(each, ast.ClassDef) and each.name == name]
            yield _table(("key", "meaning"), [(f"`{key}`", text) for key, text in _field_docs(found).items()])
            continue
        docstring = ast.get_docstring(module) or ""
        yield docstring[docstring.index("\n##") + 1 :]
        if path == RECORD_MODULE:
            yield from _record_parts()


def _record_parts() -> Iterator[str]:
    yield from ("### Attributes", _field_table("attribute", ATTRIBUTES))
    for name, group in (TABLES | GROUPS).items():
        yield from filter(None, (f"### /{name}", group.description, _field_table("dataset", group.fields), group.notes))


def _field_table(title: str, fields: Mapping[str, Field]) -> str:
    rows = [
        (f"`{name}`", _TYPE_NAMES[each.type] + (f" ({each.shape})" if each.shape else ""), each.description)
        for name, each in fields.items()
    ]
    return _table((title, "type", "meaning"), rows)


def _field_docs(node: ast.ClassDef) -> dict[str, str]:
    """Return each field's text: from the string below it, or else from the class's section `Attributes`."""
    texts = dict(re.findall(r"^    (\w+): (.+(?:\n {8}.+)*)", ast.get_docstring(node) or "", re.MULTILINE))
    for field, below in pairwise(node.body):
        if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr):
            texts[ast.unparse(field.target)] = ast.literal_eval(below.value)
    names = [ast.unparse(each.target) for each in node.body if isinstance(each, ast.AnnAssign)]
    return {name: " ".join(texts[name].split()) for name in names if name != "_"}


def _table(header: tuple[str, ...], rows: list[tuple[str, str]] | list[tuple[str, str, str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ("---",) * len(header), *rows))

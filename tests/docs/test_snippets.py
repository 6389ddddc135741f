"""What the manual shows without running it is valid: commands, options, keys, YAML and Python."""

import ast
import re
import shlex
import tomllib
from collections.abc import Iterator
from dataclasses import fields
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import typer
from doc_pages import MANUAL, ROOT, RUNNABLE, blocks, code_spans, page_id

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import config_json_schema, validate_config
from structlearn.hpc.config.user_input import normalize_input
from structlearn.jobs.cli import app
from structlearn.jobs.sweep.file.expansion import Sweep, load_sweep
from structlearn.jobs.sweep.file.resources import Resources

SWEEP_SECTIONS = {"sweep", "command", "resources"}
SWEEP_KEYS = {
    f"{name}.{field.name}" for name, part in (("resources", Resources), ("sweep", Sweep)) for field in fields(part)
}


@cache
def config_keys() -> set[str]:
    """Every dotted key of a run, in every spelling."""
    schema = config_json_schema()

    def below(spec: dict[str, Any], prefix: str) -> Iterator[str]:
        spec = schema["$defs"][spec["$ref"].rpartition("/")[2]] if "$ref" in spec else spec
        for key, value in spec.get("properties", {}).items():
            yield prefix + key
            yield from below(value, f"{prefix}{key}.")
        for choice in (*spec.get("oneOf", ()), *spec.get("anyOf", ())):
            yield from below(choice, prefix)

    return set(below(schema, ""))


def commands(page: Path) -> Iterator[list[str]]:
    """The arguments of every ``structlearn ...`` that ``test_pages.py`` does not run."""
    lines = code_spans(page)
    for block in blocks(page):
        if block.language in {"", "sh", "bash"} and (block.marked or block.file_name or page not in RUNNABLE):
            lines += block.code.replace("\\\n", " ").splitlines()
    for line in lines:
        if found := re.search(r"(?:^|[ /$|;])structlearn ([a-z-].*)", line):
            yield shlex.split(re.split(r" (?:\||&&|;) ", found[1])[0], comments=True)


@pytest.mark.parametrize("page", MANUAL, ids=page_id)
def test_commands_options_and_keys_exist(page: Path) -> None:
    program: Any = typer.main.get_command(app)
    for command, *words in commands(page):
        if command.startswith("--"):
            assert command in {"--help", *(option for parameter in program.params for option in parameter.opts)}
            continue
        assert command in program.commands, f"structlearn {command}: no such command"
        found = program.commands[command]
        if hasattr(found, "commands") and words:  # a group
            assert words[0] in found.commands, f"structlearn {command} {words[0]}: no such command"
            found = found.commands[words[0]]
        options = {option for parameter in found.params for option in (*parameter.opts, *parameter.secondary_opts)}
        given = {word.partition("=")[0] for word in words if re.match(r"--[a-z]", word)}
        keys = {word[2:] for word in given - options - {"--help"}}
        if command in {"train", "submit", "evaluate", "signal", "init"}:
            keys -= config_keys()
        if command in {"submit", "doctor"}:
            keys -= SWEEP_KEYS
        assert not keys, f"structlearn {command}: no option or key {keys}"


def is_configuration(text: str) -> bool:
    """Whether a file is a run or a sweep. Others, such as a report's options, are checked by their command."""
    return bool(yaml_io.parse_yaml(text, "the block").keys() & (config_keys() | SWEEP_SECTIONS))


def configurations() -> list[Any]:
    found = [
        pytest.param(block.code, id=f"{page_id(page)}-{block.line}")
        for page in MANUAL
        for block in blocks(page)
        if block.language == "yaml" and (not block.file_name or is_configuration(block.code))
    ]
    examples = sorted(path for path in (ROOT / "examples").rglob("*.yaml") if path.parent.name != "sites")  # presets
    return found + [pytest.param(path.read_text(encoding="utf-8"), id=str(path.relative_to(ROOT))) for path in examples]


@pytest.mark.parametrize("text", configurations())
def test_configurations_are_valid(text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A block is a run, a sweep, or a part of one of them."""
    values = yaml_io.parse_yaml(text, "the block")
    if not values.keys() & SWEEP_SECTIONS:
        validate_config(normalize_input(values))
        return
    # Its data may be absent.
    monkeypatch.setattr("structlearn.jobs.sweep.file.training_runs.check_config", lambda *_: None)
    monkeypatch.setattr("structlearn.jobs.sweep.file.script_runs.check_program", lambda *_, **__: None)
    (tmp_path / "sweep.yaml").write_text(yaml_io.dump_yaml({"run_dir": "runs/sweep"} | values), encoding="utf-8")
    runs = load_sweep(tmp_path / "sweep.yaml").runs
    is_tuned = runs[0].variant is not None and runs[0].variant.stage == "tuning"  # a climb expands to its start alone
    assert is_tuned or len(runs) > ("sweep" in values)


@pytest.mark.parametrize("page", MANUAL, ids=page_id)
def test_python_blocks_parse(page: Path) -> None:
    found = [block for block in blocks(page) if block.language == "python"]
    for block in found:
        ast.parse(block.code, str(block))


def test_the_package_is_described_in_the_same_words_everywhere() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    pages = [(ROOT / name).read_text(encoding="utf-8") for name in ("README.md", "docs/index.md", "CITATION.cff")]
    for text in (*pages, project["readme"]["text"], str(app.info.help)):
        assert project["description"] in " ".join(text.split())

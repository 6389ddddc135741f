"""A swept script reads each value as the run records it, with the real parsers; otherwise `submit` warns."""

import json
import runpy
import sys
from pathlib import Path

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file.expansion import load_sweep

FORMS = ("{--x}", "--x {x}", "--x={x}")
LITERAL_PARSER = """
import ast, sys
for word in sys.argv[1:]:
    name, text = word[2:].split("=")
    try:
        value = ast.literal_eval(text)
    except (SyntaxError, ValueError):
        value = text
    assert type(value) is type(globals()[name])
    globals()[name] = value
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def expand(script, arguments, value, key="x"):
    Path("train.py").write_text(script)
    Path("sweep.yaml").write_text(
        json.dumps({"run_dir": "runs", "command": f"python train.py {arguments}", key: value})
    )
    expanded = load_sweep(Path("sweep.yaml"))
    return expanded.runs[0], expanded.kind.warnings(expanded.runs)


def received(script, arguments, value, key="x"):
    """Return the script's variable `x`, and the warnings."""
    run, warnings = expand(script, arguments, value, key)
    seen = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", run.launch.words[1:])
        seen.append(runpy.run_path("train.py", {"seen": seen}).get("x"))  # noqa: TID251
    return seen[0], warnings


def with_argparse(*declarations):
    lines = [line if line.startswith("parser") else f"parser.add_argument({line})" for line in declarations]
    return "\n".join(
        ["import argparse, json", "parser = argparse.ArgumentParser()", *lines, "x = parser.parse_args().x"]
    )


def with_click(declaration):
    return f"import click\n@click.command()\n@click.option({declaration})\ndef main(x): seen.append(x)\nmain(standalone_mode=False)"  # noqa: E501


def with_typer(parameter):
    return f"import typer, typing\napp = typer.Typer()\n@app.command()\ndef main({parameter}): seen.append(x)\napp(standalone_mode=False)"  # noqa: E501


def with_absl(definition):
    return f"import sys\nfrom absl import flags\nF = flags.FlagValues()\nflags.{definition}, '', flag_values=F)\nF(sys.argv)\nx = F.x"  # noqa: E501


def with_transformers(field):
    return f"import dataclasses, transformers\nA = dataclasses.make_dataclass('A', [('x', {field})])\nx = transformers.HfArgumentParser(A).parse_args().x"  # noqa: E501


@pytest.mark.parametrize(
    "script",
    [
        with_argparse("'--x', action='store_true'"),
        with_argparse("'--x', action=argparse.BooleanOptionalAction, default=True"),
        with_argparse("'--x', action=argparse.BooleanOptionalAction"),
        with_argparse("'--x', type=bool, default=True"),
        with_argparse("'--x', action='store', type=bool, default=True"),
        with_argparse("'--x', type=lambda text: text == 'True', default=True"),
        with_argparse("'--x', type=lambda text: text.lower() == 'true', default=True"),
        with_argparse("'--x', type=eval"),
        with_argparse("'--no-x', dest='x', action='store_false'"),
        with_argparse(
            "'--x', action='store_true'", "'--off', dest='x', action='store_false'", "parser.set_defaults(x=True)"
        ),
        with_click("'--x/--no-x', default=True"),
        with_click("'--x', is_flag=True"),
        with_click("'--x', type=bool, default=True"),
        with_typer("x: bool = True"),
        with_typer("x: bool = typer.Option(True, '--x/--without')"),
        with_typer("x: typing.Annotated[bool, typer.Option('--x')] = False"),
        with_absl("DEFINE_bool('x', True"),
        with_transformers("bool, True"),
        with_transformers("bool | None, None"),
        "x = True\n" + LITERAL_PARSER,
    ],
)
def test_true_and_false_arrive_in_every_form(script):
    for form in FORMS:
        for value in (True, False):
            assert repr(received(script, form, value)) == repr((value, [])), form


@pytest.mark.parametrize(
    ("script", "value", "expected"),
    [
        (with_argparse("'--x', type=float"), -1e-5, -1e-5),
        (with_argparse("'--x', type=float"), None, None),
        (with_argparse("'--x', type=int"), 1e3, 1000),
        (with_argparse("'--x', type=int"), False, 0),
        (with_argparse("'--x', type=bool"), 0, False),
        (with_argparse("'--x'"), None, None),
        (with_argparse("'--x', default='a'"), "", ""),
        (with_argparse("'--x'"), "-a b", "-a b"),
        (with_argparse("'--x', choices=['True', 'False']"), False, "False"),
        (with_argparse("'--x', type=float, nargs='+'"), [-1e-5, 2.0], [-1e-5, 2.0]),
        (with_argparse("'--x', type=int, action='append'"), [1, 2], [1, 2]),
        (with_argparse("'--x', type=json.loads"), [1, "a"], [1, "a"]),
        (with_click("'--x', type=int, multiple=True"), [1, 2], (1, 2)),
        (with_typer("x: list[int] = []"), [1, 2], [1, 2]),
        (with_absl("DEFINE_list('x', []"), ["a", "b"], ["a", "b"]),
        (with_absl("DEFINE_multi_integer('x', []"), [1, 2], [1, 2]),
        (with_transformers("list[int]"), [1, 2], [1, 2]),
        ("x = 0.1\n" + LITERAL_PARSER, 0, 0.0),
        ("x = 0.1\n" + LITERAL_PARSER, 1e-5, 1e-5),
        ("x = 10\n" + LITERAL_PARSER, 1e3, 1000),
        ("x = 'a'\n" + LITERAL_PARSER, "1.10", "1.10"),
        ("x = 'a'\n" + LITERAL_PARSER, "a b", "a b"),
        ("x = []\n" + LITERAL_PARSER, [1, None, True], [1, None, True]),
        ("x = True\n" + LITERAL_PARSER, "False", False),
    ],
)
def test_other_values_arrive_in_every_form(script, value, expected):
    for form in FORMS:
        assert repr(received(script, form, value)) == repr((expected, [])), form


def test_a_parser_in_another_file_is_found(monkeypatch):
    Path("overrides.py").write_text(LITERAL_PARSER)
    script = "import pathlib\nx = True\nexec(pathlib.Path('overrides.py').read_text())"
    assert received(script, "{--x}", False) == (False, [])
    Path("options").mkdir()
    Path("options/__init__.py").write_text("from .base import x")
    Path("options/base.py").write_text(with_argparse("'--x', type=bool"))
    assert expand("from options import x", "{--x}", False)[0].launch.words[2:] == ["--x", ""]


def test_a_negative_flag_is_present_for_true():
    script = with_argparse("'--no-x', dest='x', action='store_false'")
    assert [received(script, "{--no_x}", value, "no_x") for value in (True, False)] == [(False, []), (True, [])]


def test_a_flag_that_stores_false_goes_to_the_runs_with_false():
    for value in (True, False):
        seen, (warning,) = received(with_argparse("'--x', action='store_false'"), "{--x}", value)
        assert (seen, "the runs with false get this flag" in warning) == (value, True)


@pytest.mark.parametrize(
    ("script", "arguments", "value", "words"),
    [
        ("import fire\nfire.Fire(print)", "--x {x} {x}", False, ["--x", "False", "False"]),
        ("import fire\nfire.Fire(print)", "{--x}", [1, None], ["--x", "[1, None]"]),
        ("import fire\ndef main(x='a'): ...\nfire.Fire(main)", "--x={x}", "a,b", ["--x='a,b'"]),
        ("import hydra", "x={x}", False, ["x=false"]),
        ("import hydra", "+a.x={x}", "1.10", ['+a.x="1.10"']),
        ("import hydra", "x={x}", "a=1,b", ['x="a=1,b"']),
        ("import hydra", "x={x}", "[1,2]", ["x=[1,2]"]),
        ("import hydra", "x={x}", {"a": [1, "b"]}, ['x={a:[1,"b"]}']),
        ("LightningCLI()", "{--x}", [1, 2], ["--x", "[1,2]"]),
    ],
)
def test_the_words_for_parsers_that_are_not_installed(script, arguments, value, words):
    run, warnings = expand(script, arguments, value)
    assert (run.launch.words[2:], warnings) == (words, [])


@pytest.mark.parametrize(
    ("script", "arguments", "value", "message"),
    [
        ("", "{--x}", False, "{--no-x}"),
        ("", "--x {x}", False, "type=bool"),
        ("not Python", "{x}", None, "the text null"),
        (with_argparse("'--x', default=True"), "--x {x}", False, "the text false"),
        (with_argparse("'--x'"), "{--x}", [1, 2], "takes one value"),
    ],
)
def test_submit_warns_where_a_value_may_not_arrive(script, arguments, value, message, capsys):
    run, _ = expand(script, arguments, value)
    submit_sweep(Path("sweep.yaml"), [], "debug", dry_run=True, as_json=False)
    assert (run.launch.words, capsys.readouterr().err.count(message)) == (run.plain_words, 1)


@pytest.mark.parametrize(
    ("declaration", "value"),
    [("'--x', action='store_true', default=True", False), ("'--x', type=int, default=3", None)],
)
def test_a_value_that_cannot_arrive_is_refused_unless_its_run_has_begun(declaration, value):
    with pytest.raises(ConfigError, match=r"x: .*default"):
        expand(with_argparse(declaration), "{--x}", value)
    before, _ = expand("", "{--x}", value)
    before.freeze()
    Path(before.config["run_dir"], "status.json").write_text('{"state": "done"}')
    assert expand(with_argparse(declaration), "{--x}", value)[0].id == before.id


def test_a_run_that_began_with_other_words_keeps_its_id_and_is_named():
    before, _ = expand("", "{--x}", False)
    before.freeze()
    script = with_argparse("'--x', action=argparse.BooleanOptionalAction, default=True")
    assert expand(script, "{--x}", False)[1] == []
    Path(before.config["run_dir"], "status.json").write_text('{"state": "done"}')
    after, (warning,) = expand(script, "{--x}", False)
    assert after.id == before.id
    assert f"{before.id} began as python train.py, and would now be python train.py --no-x" in warning


def test_another_functions_default_does_not_turn_a_number_into_text():
    script = "import fire\ndef main(x=3): pass\ndef build(x='small'): pass\nfire.Fire(main)"
    assert expand(script, "--x {x}", 4)[0].launch.words[2:] == ["--x", "4"]

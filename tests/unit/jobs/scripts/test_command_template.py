"""A command is split once, and values are only ever arguments."""

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.scripts.command_template import CommandTemplate


def fill(command, **values):
    return CommandTemplate.parse(command).fill(values)[1][1:]


@pytest.mark.parametrize(
    "text", ["a b", 'it\'s "so"', "$(date); `date` | x > y", "{x}", "{{x}}", "", "~/a", "a\nb", r"\1"]
)
def test_a_text_arrives_as_it_is(text):
    assert fill("run {x} x={x} '<{x}>'", x=text) == [text, f"x={text}", f"<{text}>"]


@pytest.mark.parametrize(
    ("value", "word", "within", "option"),
    [
        (0.001, ["0.001"], "0.001", ["--x", "0.001"]),
        (0, ["0"], "0", ["--x", "0"]),
        (-1e-5, ["-1e-05"], "-1e-05", ["--x=-1e-05"]),
        (True, ["true"], "true", ["--x"]),
        (False, ["false"], "false", []),
        (None, ["null"], "null", []),
        ([64, "a b"], ["64", "a b"], '[64,"a b"]', ["--x", "64", "a b"]),
        ({"a": 1}, ['{"a":1}'], '{"a":1}', ["--x", '{"a":1}']),
    ],
)
def test_each_type_as_a_word_within_a_word_and_as_an_option(value, word, within, option):
    assert fill("run {x}", x=value) == word
    assert fill("run x={x}", x=value) == [f"x={within}"]
    assert fill("run {--x}", x=value) == option


def test_other_braces_are_text():
    template = CommandTemplate.parse("""run '{"a": {"b": {lr}}}' {{lr}} {} '${oc.env:HOME}' '${HOME}'""")
    assert template.keys == ["lr"]
    assert template.fill({"lr": 2})[1][1:] == ['{"a": {"b": 2}}', "{lr}", "{}", "${oc.env:HOME}", "${HOME}"]


def test_a_list_needs_no_quotes_and_is_not_split():
    assert fill(["run", "a b", "|", 3, {"lr": None}], lr=0.5) == ["a b", "|", "3", "0.5"]


def test_variables_lines_and_home_work_as_in_a_shell(monkeypatch):
    monkeypatch.setenv("HOME", "/home/me")
    template = CommandTemplate.parse("SEED={seed} A='b c' run ~/data \\\n  lr={seed}\n  --x 'a|b' \"c>d\"\n")
    assert template.fill({"seed": 1}) == (
        {"SEED": "1", "A": "b c"},
        ["run", "/home/me/data", "lr=1", "--x", "a|b", "c>d"],
    )


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("run | tee log", r"\| needs a shell"),
        ("cd x && run", "&& needs a shell"),
        ("run>log", "> needs a shell"),
        ("run $DATA/x", r"\$DATA needs a shell"),
        ('run "$(date)"', r"\$\( needs a shell"),
        ("run a\nrun b", "a second command needs a shell"),
        ("run 'a", "no closing quotation"),
        ("A=1", "names no program"),
        ([], "names no program"),
        (3, "give a command line"),
        (["run", ["a"]], "not one word"),
        ("run a{--x}", "put spaces around it"),
        ("sh -c 'echo {x}'", "inside the code of a shell"),
        ("env A=1 /bin/bash -euo pipefail -lc 'echo {x}'", "inside the code of a shell"),
    ],
)
def test_what_needs_a_shell_or_is_no_command_is_refused(command, message):
    with pytest.raises(ConfigError, match=message):
        CommandTemplate.parse(command)


def test_a_shell_may_get_values_as_arguments():
    assert fill("""sh -c 'echo "$1"' sh {x}""", x="$(date)") == ["-c", 'echo "$1"', "sh", "$(date)"]
    assert fill("bash train.sh -c {x}", x=1) == ["train.sh", "-c", "1"]

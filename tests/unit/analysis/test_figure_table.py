"""One entry and one builder are all that a figure or a table needs."""

import re
from functools import partial

import pytest
import typer

from structlearn.analysis.exports import KINDS
from structlearn.analysis.html_report.all_sections import find_builder
from structlearn.analysis.paper import float_builders
from structlearn.analysis.paper.all_files import write_paper
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.records.column_table import axis_costs
from structlearn.arguments.figure_table import FIGURE_NAMES, OUTPUTS, Output
from structlearn.jobs.cli import app


@pytest.mark.parametrize(("command", "find"), [("paper", partial(getattr, float_builders)), ("report", find_builder)])
def test_each_entry_has_its_own_name_a_builder_and_help(command, find) -> None:
    outputs, epilog = OUTPUTS[command], typer.main.get_command(app).commands[command].epilog
    assert len({output.name for output in outputs}) == len(outputs)
    assert all(callable(find(output.builder)) for output in outputs if output.builder)
    assert all(f"`{output.name}`" in epilog for output in outputs)


def test_the_help_names_all_that_an_option_takes() -> None:
    helps = {option.name: option.help for option in typer.main.get_command(app).commands["report"].params}
    for option, allowed in {"figure": FIGURE_NAMES, "x": axis_costs(), "export": KINDS}.items():
        assert set(allowed) <= set(re.findall(r"\w+", helps[option]))


def test_a_new_entry_is_written_and_removed_once_it_is_outdated(shared_sweep, tmp_path, monkeypatch) -> None:
    monkeypatch.setitem(OUTPUTS, "paper", (Output("new", "table", "new_table", "", numbered=True),))
    monkeypatch.setattr(float_builders, "new_table", lambda paper: [paper.results] * len(paper.scores), raising=False)
    comparison = load_comparison(shared_sweep)
    write_paper(comparison, tmp_path, scores=["test_loss", "valid_loss"])
    assert {file.name for file in tmp_path.glob("new*")} == {"new.tex", "new.csv", "new_2.tex", "new_2.csv"}
    write_paper(comparison, tmp_path)
    assert not list(tmp_path.glob("new*"))

"""The options of a report, and what it compares."""

import inspect
import json
from dataclasses import fields, replace

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load
from structlearn.analysis.__main__ import main
from structlearn.analysis.html_report.all_sections import build_sections
from structlearn.analysis.html_report.page_content import template_context
from structlearn.analysis.html_report.provenance import ReportFolder
from structlearn.analysis.html_report.report_data import ReportData
from structlearn.analysis.plots.panel_layout import add_panel_grid, make_figure
from structlearn.analysis.report import report, write_report
from structlearn.analysis.report_options import (
    OptionError,
    ReportOptions,
    read_options,
)
from structlearn.analysis.run_selection import arrange_records, match_conditions, parse_labels
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.style import render_figure
from structlearn.analysis.table_writers import write_table
from structlearn.jobs.cli import analysis_commands, app

ADAM, SLOW, FAST = "Adam, 0.001, widths 30-5", "SGD, 0.01, widths 10-5", "SGD, 0.1, widths 20-5"


@pytest.fixture
def add(tmp_path, write_run, config_of, columns_of):
    """Write a run with given last scores."""

    def write(valid, test, size, *, epochs=2, device="cpu", ends=None, **config):
        folder = tmp_path / "in" / str(len(list(tmp_path.glob("in/*"))))
        columns, rise = columns_of(epochs, 0, 0.4, 1), np.arange(1 - epochs, 1) / 100
        columns["epochs"] |= {"valid_accuracy": valid + rise, "test_accuracy": test + rise}
        columns["epochs"] |= {"parameters": [size] * epochs, "valid_loss": [1 / size] * epochs}
        write_run(folder, world=1, columns=columns, config=config_of(model__widths=[size, 5], **config), **ends or {})
        times = {"epochs": epochs, "device": device, "ms": 1 / size, "batch": 256, "batch_ms": size / 2}
        (folder / "inference.json").write_text(json.dumps(times))

    return write


@pytest.fixture
def three(add, tmp_path):
    """Three settings of two seeds. Validation prefers the fast SGD, the test would prefer Adam."""
    for seed in range(2):
        add(0.8, 0.9 + seed / 100, 30, seed=seed, optimizer={"name": "adam", "lr": 0.001})
        add(0.7, 0.7, 10, seed=seed, optimizer__lr=0.01)
        add(0.9, 0.8 + seed / 50, 20, seed=seed, optimizer__lr=0.1)
    return tmp_path / "in"


def study(source, **given):
    options = read_options(**given)
    return ReportData(*arrange_records(load(source), options), options)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, [ADAM, SLOW, FAST]),
        ({"order": "best"}, [FAST, ADAM, SLOW]),
        ({"order": ["optimizer=SGD", "best"]}, [FAST, SLOW, ADAM]),
        ({"only": "lr=1e-3,0.1"}, ["Adam", "SGD"]),
        ({"only": "model.widths=[10,5],[30, 5]", "order": "optimizer=sgd"}, ["SGD", "Adam"]),
        ({"only": ["optimizer!=ad*", "parameters<=10", "state!=paused", "ranks=1"]}, ["MLP on digits"]),
        ({"only": "optimizer.lr<0.1", "label": {"optimizer:sgd": "x=y", "optimizer.lr:0.1": "-"}}, ["Adam", "x=y"]),
        ({"only": "optimizer.lr<0.1", "label": "optimizer:*=same"}, ["same (1)", "same (2)"]),
        ({"only": "optimizer=sgd", "label": ["model.widths=", "optimizer.lr=η"]}, ["10-5, η 0.01", "20-5, η 0.1"]),
    ],
)
def test_settings_are_chosen_named_and_ordered(three, given, expected) -> None:
    records = study(three, **given).records
    assert list(records.runs["group"].unique()) == expected
    assert set(records.epochs["run"]) == set(records.sources["run"]) == set(records.runs["run"])


def test_numbers_in_names_have_more_digits_only_where_they_need_them() -> None:
    rows = [{"config.optimizer.lr": rate} for rate in (0.123456, 0.5, 0.50000001)]
    assert SettingLabels().settings(rows) == ["lr 0.123", "lr 0.5", "lr 0.50000001"]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"only": "sgd"}, "write KEY=VALUE"),
        ({"only": "optimiser.lr=1"}, "did you mean optimizer.lr"),
        ({"only": "optimizer=sgd,adan"}, "got 'adan'; allowed: adam, sgd"),
        ({"only": "optimizer.lr<low"}, "give a number"),
        ({"only": ["optimizer=adam", "optimizer.lr=0.1"]}, "none of the 6 runs"),
        ({"label": "optimizer"}, "write KEY=TEXT"),
        ({"label": "optimizer=seeds"}, "heading of another column"),
        ({"order": "optimizer=lion"}, "--order optimizer.name: got 'lion'"),
        ({"figure": "effect"}, "did you mean effects"),
        ({"figure": "layer_widths"}, "nothing to draw; it needs a run whose widths change"),
        ({"panel": "parameters"}, "nothing to draw"),
        ({"panel": "test_loss", "figure": "differences"}, "which --figure leaves out"),
        ({"baseline": "optimizer=adam", "only": "optimizer=adam"}, "no other setting"),
        ({"width": float("nan")}, "from 8 to 30"),
        ({"export": "excel"}, "allowed: tensorboard, wandb, csv"),
        ({"options": "nowhere.yaml"}, "no such file"),
    ],
)
def test_a_wrong_option_is_an_error_before_anything_is_written(three, tmp_path, given, message) -> None:
    with pytest.raises(OptionError, match=message):
        report(three, tmp_path / "out", **given)
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"lables: a=b", "did you mean label"),
        (b"only: a=1\nonly: b=2", "only is given twice"),
        (b"only: {optimizer: {lr: 1}}", "keys with dots"),
        (b"only: [", "line 1"),
        (b"only: &a [*a]", "alias"),
        (b"[" * 20, "5 levels"),
        pytest.param(b"#" * 70_000, "64 kB", id="large"),
        (b"label: caf\xe9", "UTF-8"),
        (b"- only", "holds no options"),
        (b"strict: maybe", "true, false"),
    ],
)
def test_a_wrong_file_of_options_is_named(tmp_path, content, message) -> None:
    (tmp_path / "paper.yaml").write_bytes(content)
    with pytest.raises(OptionError, match=f"paper.yaml: .*{message}"):
        read_options(tmp_path / "paper.yaml")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_arguments_replace_the_file_but_add_to_its_labels(tmp_path, encoding) -> None:
    file = tmp_path / "paper.yaml"
    file.write_bytes("only: {a: [1, no]}\r\nlabel: {b: η}\r\nwidth: 9\r\nwith-failed: true\r\n".encode(encoding))
    expected = ReportOptions(only=["a=1,no"], label=["b=η", "c=d"], width=12, with_failed=True)
    assert read_options(file, only=(), label="c=d", width=12, with_failed=False) == expected


def test_both_commands_the_function_and_a_file_give_the_same_report(three, tmp_path, capsys) -> None:
    given = {
        "only": "optimizer.lr<0.1", "label": "optimizer:sgd=_$a^$ <i>", "order": "optimizer=sgd", "export": "csv",
        "baseline": "optimizer=sgd", "figure": "learning_curves", "panel": "test_loss", "width": 8.5,
    }  # fmt: skip
    flags = [f"--{name}={value}" for name, value in given.items()]
    (tmp_path / "paper.yaml").write_text(json.dumps(given))
    out = report(three, tmp_path / "a", options=tmp_path / "paper.yaml").parent
    assert main([str(three), "--out", str(tmp_path / "b"), *flags]) == 0
    app(["report", str(three), "--out", str(tmp_path / "c"), *flags], standalone_mode=False)
    said = capsys.readouterr()
    assert f"export: {tmp_path / 'c' / 'csv'}" in said.out
    assert said.err.count("Best validation accuracy") == 2
    for path in out.rglob("*.*"):
        assert len({(tmp_path / each / path.relative_to(out)).read_bytes() for each in "abc"}) == 1, path
    assert [path.name for path in out.glob("*.png")] == ["learning_curves.png"]
    assert len(pd.read_csv(out / "csv" / "runs.csv")) == 4
    assert pd.read_csv(out / "settings.csv")["config.optimizer.name"].tolist() == ["sgd", "adam"]
    assert r"\textbf{Adam}" in (out / "settings.tex").read_text(encoding="utf-8")
    assert "| Adam | 2 | +20.50 | +14.15 to +26.85 | better |" in (out / "differences.md").read_text(encoding="utf-8")
    assert "<i>" not in (out / "index.html").read_text(encoding="utf-8")


def test_the_command_names_the_best_setting_and_a_report_that_it_replaces(three, tmp_path, capsys) -> None:
    out = tmp_path / "out"

    def command(source, figure):
        app(["report", str(source), "--out", str(out), "--figure", figure], standalone_mode=False)
        said = capsys.readouterr()
        assert said.out.splitlines() == [f"report: {out / 'index.html'}", f"figure: {out / figure}.png"]
        return said.err.splitlines()

    (summary,) = command(three, "pareto_size")
    assert f"Best validation accuracy: 90.00 ± 0.00 % ({FAST}; " in summary
    again, outdated = command(three, "learning_curves")
    assert again == summary
    assert "pareto_size.png" in outdated
    *_, note = command(three / "0", "learning_curves")
    assert "replaces an earlier report of in;" in note
    assert "differences.csv" in note
    assert "learning_curves" not in note
    assert (out / "pareto_size.png").exists()


def test_other_runs_in_a_folder_of_the_same_name_are_noticed(write_run, tmp_path) -> None:
    said = []
    for name in "ab":
        write_run(tmp_path / name / "runs\x1b[31m\n!", run_id=name * 12)
        written = write_report(tmp_path / name / "runs\x1b[31m\n!", tmp_path / "out", read_options(), said.append)
    assert written.keys() == {"report", "figure", "export"}
    assert ["replaces" in line for line in said] == [False, False, True]
    assert all(map(str.isprintable, said))


@pytest.mark.parametrize("content", [b"", b"[1]", b"{}", b"\xff\xfe\x00"])
def test_a_foreign_provenance_file_is_no_report(tmp_path, content) -> None:
    (tmp_path / "provenance.json").write_bytes(content)
    assert ReportFolder.read(tmp_path) == ReportFolder("", frozenset(), {})


def test_the_command_and_the_function_have_all_options() -> None:
    names = {"source", "out", "options", *(each.name for each in fields(ReportOptions))}
    assert (
        set(inspect.signature(report).parameters)
        == set(inspect.signature(analysis_commands.report).parameters)
        == names
    )


def test_validation_chooses_baseline_and_fronts(three) -> None:
    found = build_sections(study(three))
    assert set(found["differences"].numbers["baseline"]) == {FAST}
    assert found["differences"].numbers["difference"].tolist() == pytest.approx([0.095, -0.11])
    assert found["pareto_size"].shown["group"].tolist() == [SLOW, FAST]
    assert found["pareto_time"].shown["group"].tolist() == [ADAM, FAST]
    steps = found["pareto_size"].draw().axes[1].lines[-1]
    np.testing.assert_allclose(steps.get_xydata(), [[10, 70], [20, 81]])
    assert set(build_sections(study(three, baseline="optimizer.lr<0.1"))["differences"].numbers["baseline"]) == {ADAM}


def test_tables_and_figures_say_the_spread_in_the_same_words(three) -> None:
    made = study(three, figure="learning_curves,pareto_size", panel="test_accuracy,train_loss")
    curves, sizes = (section.draw() for section in build_sections(made).values() if section.draw)
    for text in (
        curves.get_suptitle(),
        sizes.get_suptitle(),
        template_context(made.records)["settings"].caption.lower(),
    ):
        assert "mean ± standard deviation over 2 seeds" in text
    assert [axes.get_title(loc="left") for axes in curves.axes] == ["test accuracy (%)", "training loss"]


def test_devices_and_data_sets_are_kept_apart_and_a_regression_has_its_loss(three, add) -> None:
    for size in (40, 50):
        add(0.5, 0.5, size, device="gpu")
        for root in ("a.csv", "b.csv"):
            add(np.nan, np.nan, size, data={"name": "tabular", "root": root})
    made = study(three)
    times = [section for name, section in build_sections(made).items() if name.startswith("pareto_time")]
    assert [(section.title, len(section.numbers)) for section in times] == [
        ("digits: accuracy against time for one sample on cpu", 3),
        ("digits: accuracy against time for one sample on gpu", 2),
        ("tabular, root a.csv: loss against time for one sample on cpu", 2),
        ("tabular, root b.csv: loss against time for one sample on cpu", 2),
    ]
    assert "2 of 8 finished runs have no such time" in times[0].caption
    assert times[2].numbers["front"].tolist() == [False, True]
    assert template_context(made.records, made.names)["summary"].count("Best validation") == 3


@pytest.mark.parametrize(("power", "figure", "folded"), [(2, (), True), (-1, (), False), (2, "pareto_size", False)])
def test_the_front_by_size_is_folded_if_flops_give_the_same(three, power, figure, folded) -> None:
    made = study(three, figure=figure)
    made.records.runs["flops"] = made.records.runs["parameters"].astype(float) ** power
    found = build_sections(made)
    assert found["pareto_size"].repeats == (found["pareto_flops"].title if folded else "")


def test_the_survivors_of_a_setting_do_not_win_unsaid(add, tmp_path) -> None:
    for seed in range(3):
        add(0.7, 0.7, 10, seed=seed)
        add(0.9, 0.9 + seed / 1000, 20, seed=seed, ends={} if seed else {"ended_by": "diverged"})
    for baseline in ("parameters=10", "parameters=20"):
        made = study(tmp_path / "in", baseline=baseline)
        assert build_sections(made)["differences"].numbers["verdict"].tolist() == ["unclear"]
        assert build_sections(made)["differences"].shown["verdict"].tolist() == ["the leader failed at another seed"]
    assert "widths 20-5, 1 of 3 failed" in template_context(made.records, made.names)["summary"]


def test_a_searched_option_or_a_copy_is_no_other_data_set_and_the_loss_breaks_ties(add, tmp_path) -> None:
    for size in (10, 20):
        add(0.5, 0.5, size, data={"name": "my:data", "options": {"jitter": size}})
        add(0.5, 0.5, size, data={"name": "tabular", "root": f"/{size}/x.csv"})
    made = study(tmp_path / "in", baseline="data=tabular")
    assert [task.name for task in made.tasks] == ["my:data (jitter varies)", "tabular (root varies)"]
    assert [task.ranked["parameters"].tolist() for task in made.tasks] == [[20, 10]] * 2
    assert "No finished setting" in build_sections(made)["differences"].caption


def test_labels_stay_text_in_tex_and_markdown(tmp_path) -> None:
    _, md, tex = write_table(pd.DataFrame({"key": ["λ|Δ *a* _b_c $"]}), tmp_path, "a", names=SettingLabels())
    assert r"$\lambda$\textbar{}$\Delta$" in tex.read_text(encoding="utf-8")
    assert r"\*a\* \_b_c \$" in md.read_text(encoding="utf-8")


def test_one_network_has_no_front_and_flat_widths_no_figure(add, tmp_path) -> None:
    for rate in (0.1, 0.2):
        add(rate, rate, 10, optimizer__lr=rate)
    made = study(tmp_path / "in")
    made.records.runs["inference_ms"] = [1.0, 1.1]
    flat = made.records.epochs[["run", "epoch"]].assign(layer="one", width=5)
    assert list(build_sections(replace(made, records=replace(made.records, structure=flat)))) == [
        "learning_curves",
        "time_profile",
    ]


def test_paused_runs_are_not_broken_and_are_compared_at_equal_epochs(add, tmp_path) -> None:
    for place, size in enumerate(np.random.default_rng(0).permutation(27).tolist()):
        epochs = 9 if place == 26 else 3 if place > 17 else 1
        ends = {"state": "stopped", "ended_by": "rung"} if place else {"ended_by": "diverged"}
        score = (place + epochs) / 100
        add(score, score, size + 1, epochs=epochs, ends=ends if epochs < 9 else {}, optimizer__lr=2.0**-place)
    made = study(tmp_path / "in", width=8.5)
    found, page = build_sections(made), template_context(made.records, made.names)
    assert "1 done, 25 paused, 1 diverged" in page["summary"]
    assert {"optimizer.lr", "model.widths"} <= {head.text for head in page["runs"].heads}
    assert found["rungs"].shown.iloc[:2, 1:].to_numpy().tolist() == [
        ["27.00", "29.00", "35.00"],
        ["26.00", "28.00", ""],
    ]
    assert "27 settings, ranked by validation accuracy at epoch 1" in found["effects"].caption
    assert found["effects"].numbers[["key", "verdict"]].to_numpy().tolist() == [
        ["lr", "matters"],
        ["widths 1", "little"],
    ]
    assert render_figure(found["effects"].draw(), "png")
    assert "pareto_size" not in found
    curves = found["learning_curves"].draw()
    assert not curves.legends
    assert [line.get_marker() for line in curves.axes[0].lines].count("x") == 1
    assert curves.axes[0].get_xticks().tolist() == [1, 3, 9]
    assert "too few" in build_sections(study(tmp_path / "in", only="optimizer.lr>0.005"))["effects"].caption


def test_many_settings_have_a_front_for_each_method_and_the_colours_of_what_matters(add, tmp_path) -> None:
    for place in range(24):
        method, idle = {"name": "scalp" if place < 4 else "none"}, 7 * place % 24
        add(0.5 + place / 100, 0.5, 30 - place, pruning=method, data__batch_size=idle)
    figure = build_sections(study(tmp_path / "in"))["pareto_size"].draw()
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["no pruning", "ScaLP"]
    steps = [line.get_xydata() for line in figure.axes[0].lines if line.get_drawstyle() == "steps-post"]
    np.testing.assert_allclose(steps, [[[27, 53]], [[7, 73]]])
    records = load(tmp_path / "in")
    runs = records.runs.drop(columns=["config.model.widths", "config.pruning.name"])
    records = replace(records, runs=runs.assign(**{"config.optimizer.lr": runs["valid_accuracy"]}))
    for options, key in ((ReportOptions(), "lr"), (ReportOptions(order=["data.batch_size"]), "batch size")):
        curves = build_sections(ReportData(*arrange_records(records, options), options))["learning_curves"].draw()
        assert curves.axes[-1].get_xlabel() == key


@pytest.mark.parametrize(("count", "lengths"), [(1, [1]), (4, [2, 2]), (7, [3, 2, 2])])
def test_a_grid_has_no_holes(count, lengths) -> None:
    rows = add_panel_grid(make_figure(7, 0), count, 3, 1)
    assert list(map(len, rows)) == lengths
    assert len({round(row[-1].get_position().x1, 6) for row in rows}) == 1


def test_a_row_of_tex_may_begin_with_a_bracket(tmp_path) -> None:
    assert "\n{}[1, 2]" in write_table(pd.DataFrame({"key": ["[1, 2]"]}), tmp_path, "a")[2].read_text()


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("exchange=local_sgd", [True, False, False]),
        ("model.init=kaiming", [True, True, False]),
        ("init!=xavier", [True, True, False]),
        ("optimizer=adamw", [False, True, False]),
        ("optimizer=adamw,sgd", [False, True, True]),
        ("optimizer=adam", [True, True, False]),
    ],
)
def test_conditions_take_the_usual_spellings(condition, expected) -> None:
    runs = pd.DataFrame(
        {
            "config.exchange.name": ["persyn", "sync", "sync"],
            "config.model.initialisation": ["he", "he", "glorot"],
            "config.optimizer.name": ["adam", "adam", "sgd"],
            "config.optimizer.decoupled": [False, True, None],
        }
    )
    assert match_conditions(runs, [condition], "--only").tolist() == expected


def test_gosgd_neither_selects_nor_renames_compressed_gossip() -> None:
    runs = pd.DataFrame({"config.exchange.name": "gossip", "config.exchange.compress": ["sign", "none"]})
    assert match_conditions(runs, ["exchange=gosgd"], "--only").tolist() == [False, True]
    with pytest.raises(OptionError, match="other forms of gossip"):
        parse_labels(runs.assign(world_size=2), ["exchange:gosgd=Blot"])

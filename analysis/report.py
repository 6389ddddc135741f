"""Write an HTML report of runs, with its tables and figures as separate files beside it."""

import base64
import re
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import jinja2

from structlearn.analysis import exports, tables
from structlearn.analysis.evaluated_scores import describe_evaluated_scores
from structlearn.analysis.grouping import is_trial
from structlearn.analysis.html_report.all_sections import build_sections
from structlearn.analysis.html_report.curve_sections import curves_caption
from structlearn.analysis.html_report.page_content import (
    best_rows_and_note,
    describe_estimated_rates,
    format_rank_traffic,
    format_traffic,
    make_page_table,
    template_context,
    text_page_table,
)
from structlearn.analysis.html_report.provenance import (
    PROVENANCE_FILE,
    ReportFolder,
    describe_replacement,
    write_provenance,
)
from structlearn.analysis.html_report.report_data import ReportData, Section
from structlearn.analysis.load import Records, load
from structlearn.analysis.output_folder import renew_files
from structlearn.analysis.paper.comparison import read_comparison
from structlearn.analysis.paper.notes import split_warnings
from structlearn.analysis.paper.planned_names import name_missing_runs
from structlearn.analysis.records.record_schema import LOGGED, RecordError
from structlearn.analysis.report_options import OptionValues, ReportOptions, read_options
from structlearn.analysis.run_selection import select_records
from structlearn.analysis.script_scores import select_best_scores
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.study_sections import build_study_sections
from structlearn.analysis.style import save
from structlearn.analysis.table_writers import csv_text, write_table
from structlearn.analysis.what_ran import describe_irregular_runs, name_adamw
from structlearn.arguments.user_paths import expand_user_path

__all__ = ["OutputError", "curves_caption", "report", "write_report"]

_SHOWN_WARNINGS = 5  # the page folds the others
_PIXELS_PER_INCH = 132  # of a figure on the page


class OutputError(OSError):
    """The report cannot be written. The message says where, why, and what to do."""

    def __init__(self, out: Path, error: OSError) -> None:
        where = "" if error.filename is None else f": {error.filename}"
        reason = f"{error.strerror or error}{where}"
        if isinstance(error, FileExistsError | NotADirectoryError):
            reason = f"{error.filename} is no folder"
        super().__init__(f"--out: {out} cannot be written to ({reason}); choose another folder, or make room there")


def report(
    source: Path | str | Sequence[Path | str],
    out: Path | str,
    *,
    strict: bool = False,
    with_failed: bool = False,
    only: OptionValues = (),
    label: OptionValues = (),
    order: OptionValues = (),
    baseline: OptionValues = (),
    figure: OptionValues = (),
    panel: OptionValues = (),
    width: float | None = None,
    export: OptionValues = (),
    metric: str = "",
    x: str = "",
    reach: str | float | Sequence[str | float] = (),
    rows: OptionValues = (),
    columns: str = "",
    score: OptionValues = (),
    answer: str = "",
    options: Path | str | None = None,
) -> Path:
    """Write `index.html`, and beside it the tables, the figures and their provenance.

    The page needs no other file: figures and style are in it. The same records give the same bytes.

    Args:
        source: What `load` takes: a run folder, a record, a folder of run folders, a collected file, or several of
            these.
        out: The folder to write to; created if necessary, files of the same name are replaced.
        strict: Whether one unreadable run among many is an error.
        with_failed: Whether runs that are done, but have failed to learn, are averaged with the others.
        only: Conditions that a run must meet: `optimizer.name=sgd,adam`, `optimizer.lr<0.1`.
        label: Texts for keys and values: `KEY=TEXT`, `KEY:VALUE=TEXT`.
        order: What settings are sorted by: `KEY`, `KEY=FIRST,SECOND`, `best`.
        baseline: Conditions for the setting that the others are compared with; of several, the best by validation.
        figure: The figures to draw, in their order; by default all for which the runs have data.
        panel: The metrics of the learning curves, in their order.
        width: The width of figures in centimetres.
        export: Formats to write the chosen runs in, each to a folder of its name: tensorboard, wandb, csv.
        metric: The validation score that ranks the settings: `valid_f1`, or with a direction `valid_NAME=min`; by
            default the runs' monitor. For scripts, `NAME=last` compares last values, and `NAME=best` best epochs.
        x: What the curves are drawn against, and what `reach` counts: `steps`, `samples`, `tokens`, `compute`,
            `train_seconds`, `network_bytes`, `seconds` or `bytes_sent`.
        reach: A score to which the time is shown: a value of the one that ranks the settings, or `NAME=VALUE`. Give
            one, or one for each data set.
        rows: The keys whose values are compared, as in `paper.table`. Each row is its best setting by validation.
        columns: A key whose values are tasks, such as a script's environment. Each task is compared on its own.
        score: The scores of the results and of the differences, as in `paper.table`.
        answer: Shows the `last` or the `best` epoch of each run, in place of its selected one.
        options: A YAML file with any of the keywords above. Arguments take precedence.

    Returns:
        The page.

    Raises:
        RecordError: If there is nothing to read.
        OptionError: If an option is not understood, or asks for what the runs do not have.
        ExportError: If an export cannot be made.
        OutputError: If the folder cannot be written to.
    """
    chosen = read_options(
        options, strict=strict, with_failed=with_failed, only=only, label=label, order=order, baseline=baseline,
        figure=figure, panel=panel, width=width, export=export, metric=metric, x=x, reach=reach, rows=rows,
        columns=columns, score=score, answer=answer,
    )  # fmt: skip
    return write_report(source, out, chosen)["report"][0]


def write_report(
    source: Path | str | Sequence[Path | str],
    out: Path | str,
    options: ReportOptions,
    notify: Callable[[str], object] = lambda _: None,
) -> dict[str, list[Path]]:
    """Write the report like `report`; return the paths under the keys `report`, `figure` and `export`.

    `notify` gets lines for a terminal: the summary, warnings and notes, and whether another report was replaced.
    """
    for kind in options.export:
        exports.check_export_kind(kind)
    given = load(source, strict=options.strict)
    given = replace(given, problems=[_relative_to_source(problem, source) for problem in given.problems])
    comparison = read_comparison(given, options)
    study, loaded = ReportData.of(comparison), comparison.loaded
    compare, listed = _compares_runs(loaded, study), _with_trials(loaded, study)
    ready, notes = build_study_sections(study)
    claims = [claim for task in study.tasks for claim in study.claim_best(task)] if compare and study.results else []
    doubts = study.name_doubts(*claims) if claims else ""
    found = build_sections(study, ready, compare=compare)
    out = expand_user_path(out)
    page, before = out / "index.html", ReportFolder.read(out)
    context = template_context(study.records, study.names, listed, compare=compare, doubts=doubts)
    caveats, remarks = ([text for text in texts if text not in context["summary"]] for texts in split_warnings(notes))
    context |= {"caveats": caveats, "remarks": remarks}
    try:
        out.mkdir(parents=True, exist_ok=True)
        exported = [exports.write(select_records(loaded, options.only), kind, out) for kind in options.export]
        with tempfile.TemporaryDirectory() as temporary:
            draft = Path(temporary)
            if compare:
                _write_settings(study, draft, doubts)
            _write_tables(study, listed, draft, only_scripts=context["only_scripts"])
            write_provenance(listed, draft / PROVENANCE_FILE)
            shown = [_write_section(section, study.names, draft, name) for name, section in found.items()]
            text = _render_page(**context, sections=shown, only=options.only, loaded=len(loaded.runs))
            (draft / page.name).write_text(text, encoding="utf-8", newline="\n")
            files = {file.name: file.read_bytes() for file in sorted(draft.iterdir())}
        folder_notes = renew_files(out, files, "structlearn report")
    except OSError as error:
        raise OutputError(out, error) from error
    figures = [out / f"{name}.png" for name, section in found.items() if section.draw]
    messages = [*(f"warning: {text}" for text in caveats), *_first_messages(context["warnings"], "warning")]
    messages += [*_first_messages(context["notes"], "note"), *(f"note: {text}" for text in [*remarks, *folder_notes])]
    for line in filter(None, (context["summary"], *messages, describe_replacement(before, ReportFolder.read(out)))):
        notify("".join(each if each.isprintable() else " " for each in line))
    return {"report": [page], "figure": figures, "export": exported}


def _compares_runs(loaded: Records, study: ReportData) -> bool:
    """Return whether the arranged runs are to be compared. Trials are, if they were picked by folder, name or stage."""
    if not is_trial(study.records.runs).any() or not loaded.study.cells:
        return True
    return any(re.match(r"\s*(stage|run|run_id)\s*!?=", condition) for condition in study.options.only)


def _with_trials(loaded: Records, study: ReportData) -> Records:
    """Return the selected runs of both stages, with their tuned values, for the lists of single runs."""
    if not is_trial(loaded.runs).any():
        return study.records
    listed = select_best_scores(select_records(loaded, study.options.only))
    return replace(listed, runs=name_adamw(listed.runs))


def _first_messages(texts: Sequence[str], kind: str) -> list[str]:
    lines = [f"{kind} for {text}" for text in texts[:_SHOWN_WARNINGS]]
    if len(lines) < len(texts):
        lines.append(f"the page has all {len(texts)} {kind}s")
    return lines


def _relative_to_source(problem: RecordError, source: Path | str | Sequence[Path | str]) -> RecordError:
    """Make an error's path relative to the only source, so that it reads the same for a folder and a collected file."""
    first, *others = map(expand_user_path, [source] if isinstance(source, str | Path) else source)
    if others or not problem.path.is_relative_to(first):
        return problem
    return RecordError(problem.path.relative_to(first), problem.got, problem.allowed, problem.advice)


def _write_settings(study: ReportData, out: Path, doubts: str) -> None:
    records, runs = name_missing_runs(study.records, study.records, study.names), study.records.runs
    bold, note = best_rows_and_note(runs, study.columns)
    sentences = [note, doubts, *describe_irregular_runs(records, runs), *describe_evaluated_scores(records, runs)]
    note = " ".join(filter(None, sentences))
    if study.options.only:
        note += f" Only runs with {' and '.join(study.options.only)}."
    write_table(tables.settings_table(runs), out, "settings", names=study.names, bold=bold, note=note)


def _write_tables(study: ReportData, listed: Records, out: Path, *, only_scripts: bool) -> None:
    """Write each table in its three formats, and the epochs of all runs as csv for the user's own figures."""
    records, runs = study.records, study.records.runs
    frames = {
        "runs": tables.run_table(listed.runs),
        "config_shared": tables.shared_table(runs),
        "config_differing": tables.differing_table(runs),
    }
    if not only_scripts:  # scripts record none of this
        frames["profile"] = tables.profile_table(records.profile, runs)
        sums = tables.traffic_table(records)
        shown, note = format_traffic(records, sums)
        write_table(sums, out, "exchange_sums", shown=shown, names=study.names, note=note)
        ranks = tables.exchange_table(records.exchange, runs)
        write_table(ranks, out, "exchange", shown=format_rank_traffic(ranks, sums), names=study.names)
    for name, frame in frames.items():
        write_table(
            frame, out, name, names=study.names, note=describe_estimated_rates(listed) if name == "runs" else ""
        )
    text = csv_text(listed.epochs)
    (out / "epochs.csv").write_text(text, encoding="utf-8", newline="\n")
    if LOGGED in runs:
        (out / "steps.csv").write_text(csv_text(listed.steps), encoding="utf-8", newline="\n")
    if len(listed.structure):
        text = csv_text(listed.structure)
        (out / "widths.csv").write_text(text, encoding="utf-8", newline="\n")


def _write_section(section: Section, names: SettingLabels, out: Path, name: str) -> dict[str, Any]:
    """Save the figure and the table of a section; return its content for the template."""
    shown: dict[str, Any] = {
        "name": name,
        "title": section.title,
        "caption": section.caption,
        "details": section.details,
        "repeats": section.repeats,
        "data": "",
        "table": None,
        "files": [],
        "leads": section.text is not None,
    }
    if section.draw:
        figure = section.draw()
        png, _ = save(figure, out, name)
        shown["data"] = base64.b64encode(png.read_bytes()).decode("ascii")
        shown["files"] += ["pdf", "png"]
        shown["pixels"] = round(_PIXELS_PER_INCH * figure.get_figwidth())
    if section.numbers is None:
        return shown
    note = f"{section.title}. {section.caption}"
    if section.text is not None:
        section.text.write(section.numbers, out, name, note)
        shown["table"] = text_page_table(section.text, name)
    elif section.shown is None:
        (out / f"{name}.csv").write_text(csv_text(section.numbers), encoding="utf-8", newline="\n")
        shown["files"].append("csv")
    else:
        write_table(section.numbers, out, name, shown=section.shown, names=names, note=note)
        shown["table"] = make_page_table(section.shown, name, names=names)
    return shown


def _render_page(**content: Any) -> str:
    """Render the page's template."""
    template = (Path(__file__).parent / "html_report" / "template.html").read_text(encoding="utf-8")
    # Names and configs are untrusted input: always escape them.
    environment = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    return environment.from_string(template).render(**content, shown_warnings=_SHOWN_WARNINGS)

"""Read a folder as `paper` does, and check its rows against the closed form."""

import itertools
import json
import math
from collections import Counter, defaultdict

from structlearn.analysis import RecordError, load
from tests.support.histories.checkpoints import has_manifest
from tests.support.histories.courses import find_earning, follow_course, mean_score, trial_runs
from tests.support.histories.product import read_settings, read_table
from tests.support.histories.review import STALE
from tests.support.histories.study import FOLDER, Setting, result, scores


def check_study(world, *, as_paper=True):
    """Check the rows of the project; return those of the present file, by variant and point, without ids."""
    project = world.project
    code, output = world.command("collect", FOLDER) if world.runs_paper else (0, "")
    try:
        table = read_table(project.folder, as_paper=as_paper and world.runs_paper)
    except RecordError as error:
        if not project.cancelled:
            world.fail("dead end", str(error))
        return {}
    rows, known_faults = {}, len(world.faults)
    file = project.file
    for variant in sorted(file.variants, key=file.depth):
        for point in file.points:
            rows[variant.name, point] = _check_present_row(world, table, variant, point, rows)
        points = {run.setting.point for run in table.runs if run.variant == variant.name}
        points.update(cell.point for cell in table.cells if cell.variant == variant.name and cell.point)
        if not points.issubset(file.points):
            world.fail("wrong row", f"{variant.name} has the points {sorted(points)}, not {file.points}")
    _check_earlier_rows(world, table)
    lacks_winner = any(row["x"] is None for row in rows.values())
    if code and not lacks_winner and len(world.faults) == known_faults:
        world.fail("collect fails", output)
    return rows


def check_dropped_models(world):
    """Check that the trials of an undisturbed study have kept their models, or else that none has."""
    project = world.project
    for run, training in project.last.items():
        if training.setting.is_trial and has_manifest(project.folder / run) != project.file.keep_models:
            world.fail("keep_models is not followed", f"{run}, {training.setting}")


def _check_present_row(world, table, variant, point, rows):
    """Check that a variant has exactly the runs of the present file. `rows` has the one that it extends."""
    project, file, where = world.project, world.project.file, f"{variant.name} at point {point}"
    cells = [cell for cell in table.cells if cell.variant == variant.name and cell.point in {None, point}]
    cells = [cell for cell in cells if cell.trials]
    shown = [run for run in table.runs if run.variant == variant.name and run.setting.point == point]
    parent = rows[variant.extends, point] if variant.extends else {"x": variant.values[0]}
    source = rows[file.source_of(variant).name, point] if file.source_of(variant) else None
    if source and source["x"] is None:
        parent = {"x": None}
    has_trials = variant.is_tuned and not ((variant.climbs or source) and parent["x"] is None)
    if len(cells) != has_trials:
        world.fail("wrong row", f"{where} has {len(cells)} tuned cells")
        return {"x": None}
    row = _check_cell(world, cells[0], variant, point, parent["x"]) if has_trials else {"x": parent["x"]}
    row["left_out"] = row.get("left_out") or parent.get("left_out") or (source or {}).get("left_out") or []
    wanted = Setting(variant.method, row["x"], file.fixed, point, 0)
    if others := [run.setting for run in shown if run.setting[:4] != wanted[:4] or run.setting.seed >= file.seeds]:
        world.fail("wrong row", f"{where} shows {others[0]}, but has {file.seeds} seed(s) of {wanted}")
        return row
    seeds = sorted(run.setting.seed for run in shown)
    if wanted.x is not None and seeds != list(range(file.seeds)):
        world.fail("dead end", f"{where} has the seeds {seeds} of {file.seeds}")
    if len({run.row for run in shown}) > 1:
        world.fail("wrong row", f"the seeds of {where} are in several rows")
    for run in shown:
        if not _has_score(run, [_present_edition(project, run.run)], [file.rule]):
            world.fail("wrong score", f"{where}: {run.setting} has {_explain(project, run)}")
    # A run's seed gives the model of a final run, and its position that of a trial's run.
    places = [(run.run, run.setting.seed) for run in shown]
    places += [(run, index) for cell in cells for trial in cell.trials for index, run in enumerate(trial.runs)]
    counted = [(project.last[run], place % file.seeds) for run, place in places if run in project.last]
    for training, seed in counted:
        if training.start != (source.get("weights", {}).get(seed) if source else 0):
            world.fail(STALE, f"{where}: {training.run} has not started from the model that the table has")
    return row | {
        "scores": {run.setting.seed: run.test_loss for run in shown},
        "weights": {run.setting.seed: project.last[run.run].weights for run in shown},
        "takes": {(training.setting, training.start): training.take for training, _ in counted},
    }


def _present_edition(project, run):
    """Return the edition that a run must count with: the present code, and the last take."""
    return project.last[run]._replace(version=project.version).edition if run in project.last else project.version


def _check_cell(world, cell, variant, point, inherited):
    """Check the trials and the winner of a cell. A trial that the user has cancelled by its id may be left out."""
    project, file = world.project, world.project.file
    tried = sorted(trial.x for trial in cell.trials)
    left_out = [trial.x for trial in cell.trials if trial.state == "cancelled" and project.cancelled & {*trial.runs}]

    editions = {trial.x: [_present_edition(project, run) for run in trial.runs] for trial in cell.trials}

    def outcome(x):
        runs = trial_runs(file, variant, point, x)
        counted = editions.get(x, [project.version] * len(runs))
        return "cancelled" if x in left_out else mean_score(runs, counted, file.rule)

    competing = [trial for trial in cell.trials if trial.x not in left_out]
    course = follow_course(variant, inherited, file.rule, outcome)
    if not cell.is_decided or any(trial.state not in {"done", "diverged"} for trial in competing):
        world.fail("dead end", f"{cell.label} is left with the trials {[trial.state for trial in cell.trials]}")
    elif tried != sorted(course.tried):
        world.fail("wrong row", f"{cell.label} has tried {tried}, not {sorted(course.tried)}")
    elif cell.winner != course.winner:
        world.fail("wrong winner", f"{cell.label} has the winner {cell.winner}, not {course.winner}")
    else:
        for trial in competing:
            score = outcome(trial.x)
            if not (math.isclose(trial.score, score, rel_tol=1e-6) or (math.isnan(trial.score) and math.isnan(score))):
                world.fail("wrong score", f"{cell.label}: the trial {trial.x} has {trial.score}, not {score}")
    return {"x": course.winner, "trials": tried, "left_out": left_out}


def _has_score(run, versions, rules):
    """Return whether a run has the scores of one of these versions and rules. It may lack a metric."""
    shown = {f"test_{name}": value for name, value in {"loss": run.test_loss, **run.metrics}.items()}
    expected = (result(run.setting, version, rule) for version in versions for rule in rules)
    return any(all(math.isclose(shown[name], each[name], rel_tol=1e-6) for name in shown) for each in expected)


def _explain(project, run):
    for version, rule in itertools.product(
        project.versions.get(run.setting, ()), [project.file.rule, *project.file.rules]
    ):
        if _has_score(run, [version], [rule]):
            return f"the score of version {version} and {rule}, not of {project.version} and {project.file.rule}"
    return "a score that it has never logged"


def _check_earlier_rows(world, table):
    """Check the rows of deleted variants: they may stay, if they are what an earlier file would have given."""
    project, file = world.project, world.project.file
    rules = {earlier.rule for earlier in project.files}
    present = {variant.name for variant in file.variants}
    rows = defaultdict(list)
    for run in table.runs:
        if run.variant not in present:
            rows[run.variant, run.setting._replace(seed=0)].append(run)
    for (name, setting), runs in rows.items():
        for run in runs:
            if not _has_score(run, project.versions[run.setting], rules):
                world.fail("wrong score", f"{name}: {run.setting} has {_explain(project, run)}")
        earning = list(find_earning(project, setting))
        if any(earlier.is_plain(variant) for earlier, variant in earning):
            continue
        won = [earlier for earlier, _ in earning]
        is_disturbed = any(other[:4] == setting[:4] for other in project.purged | project.ever_cancelled)
        if not won:
            world.fail("winner from part of the trials", f"{name} shows {setting}")
        elif len(runs) < min(earlier.seeds for earlier in won) and not is_disturbed:
            world.fail("incomplete earlier row", f"{name} shows {len(runs)} seed(s) of {setting}")


def check_search(world):
    """Check that halving or TPE has ended, with each setting once and each result that was trained."""
    project, file = world.project, world.project.file
    code, output = world.command("collect", FOLDER)
    status = json.loads(world.command("status", FOLDER, "--json")[1])
    cancelled = {run["id"] for run in status["runs"] if run["cancelled"] and run["id"] in project.cancelled}
    open_runs = {run["id"]: run["kind"] for run in status["runs"] if run["kind"] not in {"done", "paused"}}
    if open_runs.keys() - cancelled or (code and not cancelled):
        world.fail("dead end", f"the search has not ended: {open_runs} {output}")
        return
    records = load(project.folder)
    settings = read_settings(records)
    counts = Counter(settings.values())
    if len(status["runs"]) != file.settings or max(counts.values()) > 1:
        world.fail("run lost or counted twice", f"{len(status['runs'])} runs for {file.settings} settings")
    if lost := {each.run for each in project.results} - settings.keys():
        world.fail("run lost or counted twice", f"the results of {sorted(lost)} are gone")
    for row in records.epochs.to_dict("records"):
        setting = settings[row["run"]]
        logged = [scores(setting, each, row["epoch"])["valid_loss"] for each in {1, *project.versions.get(setting, ())}]
        if not any(math.isclose(row["valid_loss"], loss, rel_tol=1e-6) for loss in logged):
            world.fail("wrong score", f"{row['run']} in epoch {row['epoch']}")
    if records.epochs.duplicated(["run", "epoch"]).any():
        world.fail("run lost or counted twice", "an epoch is in a record twice")
    if not cancelled:
        _check_rungs(world, records, status)


def _check_rungs(world, records, status):
    project = world.project
    if not any(training.is_complete for training in project.results):
        world.fail("dead end", "no run has reached the last epoch")
    for rung in status.get("halving", {}).get("rungs", ()):
        reached = set(records.epochs["run"][records.epochs["epoch"] == rung["epochs"]])
        remembered = {run for run, _, epoch in project.endings if epoch >= rung["epochs"]}
        remembered |= project.begun if rung["epochs"] == 1 else set()  # a stopped run has that epoch in its record
        if not len(reached) <= rung["reached"] <= len(reached | remembered):
            world.fail("run lost or counted twice", f"{len(reached)} runs have reached the rung {rung}")

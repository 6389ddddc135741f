"""``structlearn evaluate``: score and time the final model of a run, or of every run of a sweep."""

import json
import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich import box
from rich.console import Console
from rich.table import Table

from structlearn.hpc.code_copy.activation import group_by_trained_code, using_trained_code
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.overrides import parse_overrides
from structlearn.hpc.config.sections.metrics import RESERVED_NAMES
from structlearn.hpc.run_folder import has_finished, is_resumable
from structlearn.hpc.runtime.console import (
    SafeOutput,
    format_count,
    format_metric,
    message_stream,
    print_line,
    print_notice,
)
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.commands.selected_runs import select_runs
from structlearn.jobs.commands.trained_run import (
    check_ensemble_options,
    check_run_and_packages,
    format_inference_time,
    scores_by_split,
)
from structlearn.jobs.sweep.state.evaluated_metrics import note_evaluated
from structlearn.jobs.sweep.state.sweep_folder import METADATA_DIR, RUNS_FILE, PlannedRun, SweepFolder

if TYPE_CHECKING:
    from structlearn.hpc.trained.run_evaluator import RunEvaluator


def evaluate_command(
    run_dir: Path,
    overrides: Sequence[str],
    *,
    as_json: bool,
    size: str | None = None,
    ensemble: bool = False,
    others: Sequence[Path] = (),
    last_epoch: bool = False,
    only: Sequence[str] = (),
) -> int:
    """Print scores and inference time. Return 0, or 1 if a finished run of a sweep cannot be evaluated.

    Args:
        run_dir: the folder of a run or of a sweep.
        overrides: ``--data PATH`` or ``--data.KEY VALUE``, to evaluate on other data than the run's, and
            ``--metrics LIST``.
        as_json: print one JSON object.
        size: one of the run's `pruning.sizes`; None: the last.
        ensemble: average the seeds of each setting of a sweep, or of this run's setting.
        others: runs to average with this one.
        last_epoch: take the model of each run's last epoch.
        only: conditions that select among the runs of a sweep.

    Raises:
        ConfigError: the folder does not exist, or an override is neither `metrics` nor a key of `data`.
        RunError: torch is missing, or the evaluation fails.
    """
    check_run_and_packages(run_dir, "evaluate", "train")
    given = dict(parse_overrides(overrides))
    metrics = given.pop("metrics", ())
    if "data" in given:
        data = given.pop("data")
        section = data if isinstance(data, dict) else {"root": data}
        given = {f"data.{key}": value for key, value in section.items()} | given
    if unknown := [key for key in given if not key.startswith("data.")]:
        raise ConfigError(
            f"--{unknown[0]}: only the data can differ from the run's: --data.KEY VALUE; --metrics adds scores"
        )
    keys = {key.removeprefix("data."): value for key, value in given.items()}
    check_ensemble_options(others, ensemble=ensemble)
    if last_epoch and (ensemble or others or size):
        raise ConfigError("--answer last takes each run's last model; leave out --ensemble, --with and --size")
    is_sweep = (run_dir / METADATA_DIR / RUNS_FILE).exists()
    if only and (others or not is_sweep):
        raise ConfigError("--only selects among the runs of a sweep; give the sweep's folder, and no --with")
    sweep = SweepFolder(run_dir)
    runs = _select_runs_with_models(sweep, only) if is_sweep else []
    if ensemble and is_sweep:
        return _evaluate_settings(run_dir, {run.id for run in runs}, keys, size, metrics, as_json=as_json)
    if ensemble or others:
        from structlearn.hpc.trained.score_samples import evaluate

        found = evaluate([run_dir, *others] if others else run_dir, keys, size=size, ensemble=True, metrics=metrics)
        if as_json:
            print_line(json.dumps(found), sys.stdout)
        else:
            _print_ensemble(found, "")
        return 0
    from structlearn.hpc.trained.run_evaluator import RunEvaluator

    run_dirs = [sweep.run_dir(run.id) for run in runs] if is_sweep else [run_dir]
    evaluator = RunEvaluator(run_dirs, keys, size, metrics, last_epoch=last_epoch)
    exit_code = 0
    if is_sweep:
        exit_code = _evaluate_sweep(sweep, runs, evaluator, as_json=as_json)
    else:
        _evaluate_run(run_dir, evaluator, as_json=as_json)
    for sentence in evaluator.describe(only_problems=as_json):
        print_notice(sentence)
    return exit_code


def _select_runs_with_models(folder: SweepFolder, only: Sequence[str]) -> list[PlannedRun]:
    """Return the selected runs, except the trials that have no model any more. Raises RunError if none is left."""
    selected, _ = select_runs(folder, only)
    trials = [run.id for run in selected if all(row.variant and row.variant.stage == "tuning" for row in run.rows)]
    dropped = {run for run in trials if has_finished(folder.run_dir(run)) and not is_resumable(folder.run_dir(run))}
    runs = [run for run in selected if run.id not in dropped]
    if len(runs) < len(selected):
        trial_count = format_count(len(selected) - len(runs), "trial")
        reason = f"no model is left of {trial_count}, as after clean --all or with sweep.tuning.keep_models: false"
        if not runs:
            raise RunError(f"{folder.path}: {reason}; evaluate the final runs once they are done")
        print_notice(f"left out: {reason}")
    return runs


def _evaluate_run(run_dir: Path, evaluator: "RunEvaluator", *, as_json: bool) -> None:
    with using_trained_code(run_dir):
        found = evaluator.evaluate(run_dir)
    if as_json:
        print_line(json.dumps(found), sys.stdout)
    else:
        _print_table(scores_table(found))
        if found["inference"]:
            print_line(format_inference_time(found["inference"]), sys.stdout)


def _have_same_data(run_dirs: Iterable[Path]) -> bool:
    """Return whether runs share their data set, so that a metric or other data suit either all of them or none."""
    datasets = set()
    for run_dir in run_dirs:
        with suppress(ConfigError):  # a script's run, or a damaged one
            config = load_frozen_config(run_dir)
            if config is not None:
                datasets.add(repr([getattr(config.data, key, None) for key in ("name", "root", "task")]))
    return len(datasets) <= 1


def _evaluate_sweep(
    folder: SweepFolder, runs: Sequence[PlannedRun], evaluator: "RunEvaluator", *, as_json: bool
) -> int:
    """Evaluate the finished runs sequentially, so that their inference times are comparable."""
    done = {folder.run_dir(run.id): run for run in runs if has_finished(folder.run_dir(run.id))}
    if not done:
        raise RunError(f"{folder.path}: none of its runs is done; see structlearn status")
    scored, errors = _score_runs(done, evaluator, as_json=as_json)
    results = {run.id for run in folder.runs().values() if not (run.is_trial or run.obsolete)}
    if scored and evaluator.metrics and not evaluator.has_other_data and results <= {run.id for run in runs}:
        note_evaluated(folder, evaluator.metrics)
    print_line(
        f"evaluated {len(scored):,} of {format_count(len(runs), 'run')}; {len(runs) - len(done):,} not done",
        message_stream(as_json),
    )
    if as_json:
        print_line(json.dumps({"folder": str(folder.path), "runs": scored, "errors": errors}), sys.stdout)
    return 1 if errors else 0


def _score_runs(
    done: Mapping[Path, PlannedRun], evaluator: "RunEvaluator", *, as_json: bool
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the scores and the errors by run. Raises ConfigError if the metrics or data suit none of them."""
    scored, errors = dict[str, Any](), dict[str, str]()
    refusal = None
    for group in group_by_trained_code(done):
        with using_trained_code(group[0]):
            for run_dir in group:
                run = done[run_dir]
                try:
                    scored[run.id] = evaluator.evaluate(run_dir)
                except RunError as error:
                    is_refused = (evaluator.data or evaluator.metrics) and isinstance(error, ConfigError)
                    if is_refused and not (scored or refusal):
                        if _have_same_data(done):
                            raise
                        refusal = error
                    errors[run.id] = str(error)
                    print_notice(f"{run.id}: {error}")
                else:
                    print_line(f"{run.id}  {_format_scores(scored[run.id])}  {run.label}", message_stream(as_json))
    if refusal and not scored:
        raise refusal
    return scored, errors


def _evaluate_settings(
    sweep: Path, runs: Collection[str], data: dict[str, Any], size: str | None, metrics: Any, *, as_json: bool
) -> int:
    """Evaluate one ensemble for each setting of these runs. Return 1 if one of several cannot be evaluated."""
    from structlearn.hpc.trained.ensemble import group_seeds
    from structlearn.hpc.trained.score_samples import evaluate

    settings = [each._replace(runs=[run for run in each.runs if run.name in runs]) for each in group_seeds(sweep)]
    settings, scored, errors = [setting for setting in settings if setting.runs], [], []
    for setting in settings:
        try:
            found = evaluate(setting.members(), data, size=size, metrics=metrics)
        except RunError as error:
            if len(settings) == 1:
                raise
            errors.append({"setting": setting.label, "error": str(error)})
            print_notice(f"{setting.label}: {error}")
        else:
            scored.append({"setting": setting.label, **found})
            if not as_json:
                _print_ensemble(found, setting.label)
    if as_json:
        print_line(json.dumps({"folder": str(sweep), "ensembles": scored, "errors": errors}), sys.stdout)
    return 1 if errors else 0


def _print_ensemble(found: dict[str, Any], label: str) -> None:
    print_line(f"ensemble of {len(found['members']):,} runs{f': {label}' * bool(label)}", sys.stdout)
    _print_table(scores_table(found, {"ensemble": found, "members' mean": found["members_mean"]}))


def _print_table(table: Table) -> None:
    if sys.stdout is not None:
        Console(file=SafeOutput(sys.stdout), highlight=False).print(table)  # type: ignore[arg-type]


def _format_scores(found: dict[str, Any]) -> str:
    """Return one line with the accuracy (or else the loss) and the metrics of each split, and the inference time."""
    words = []
    for name, scores in scores_by_split(found).items():
        if (accuracy := scores.get("accuracy")) is not None:
            words.append(f"{name} {accuracy:.2%}")
        elif (loss := scores.get("loss")) is not None:
            words.append(f"{name} loss {loss:.4g}")
        for key, value in scores.items():
            if key not in RESERVED_NAMES and value is not None:
                words.append(f"{key} {format_metric(value)}")
    return "  ".join([*words, f"{found['inference']['ms']:7.3f} ms" if found["inference"] else "not timed"])


def scores_table(found: dict[str, Any], models: Mapping[str, Mapping[str, Any]] | None = None) -> Table:
    """Return the scores as a table, omitting empty columns. A split has one row, or one for each of `models`."""
    forms: dict[str, Callable[[Any], str]] = {
        "samples": "{:,}".format,
        "loss": "{:.4g}".format,
        "accuracy": "{:.2%}".format,
        "top5_accuracy": "{:.2%}".format,
    }
    splits = scores_by_split(found)
    forms |= {key: format_metric for scores in splits.values() for key in scores if key not in RESERVED_NAMES}
    shown = {key: form for key, form in forms.items() if any(each.get(key) is not None for each in splits.values())}
    table = Table("", *(key.replace("top5_accuracy", "top 5") for key in shown), box=box.SIMPLE, pad_edge=False)
    for name in splits:
        for model, scores in (models or {"": found}).items():
            cells = [(form, scores_by_split(scores)[name].get(key)) for key, form in shown.items()]
            table.add_row(
                f"{name}, {model}" if model else name,
                *("" if value is None else form(value) for form, value in cells),
            )
    return table

"""Start or resume a run, and train it. ``rank.py`` is the caller, ``building/`` makes the parts, and the engine loops.

`build_components` is also offered here, for those who drive an engine themselves.
"""

import sys
from collections.abc import Callable
from contextlib import closing, nullcontext
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Final

from structlearn.hpc.building.agreement import check_configs_equal
from structlearn.hpc.building.components import build_components as build_components  # noqa: PLC0414
from structlearn.hpc.building.opening_messages import (
    keep_earlier_result,
    opening_line,
    show_changes_and_warnings,
    show_opening_lines,
)
from structlearn.hpc.building.rank_components import rebuild_for_survivors
from structlearn.hpc.code_copy.activation import note_imported_modules
from structlearn.hpc.code_copy.names import names_in_values
from structlearn.hpc.code_copy.run_code import RunCode, begin_run_code
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.shard_groups import reporting_lost_ranks
from structlearn.hpc.config.data_files.locations import data_locations, option_texts
from structlearn.hpc.config.frozen_config import (
    check_can_resume,
    check_no_complete_record,
    check_same_experiment,
    freeze_config,
)
from structlearn.hpc.config.halving_rung import ENDED_BY_RUNG
from structlearn.hpc.config.input_paths import user_input_paths
from structlearn.hpc.config.rehearsal_log import is_rehearsal
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import tokens_per_step
from structlearn.hpc.engine import Engine
from structlearn.hpc.files.stored_results import with_stored_results
from structlearn.hpc.library_warnings import keeping_library_warnings
from structlearn.hpc.methods.used_values.attribute import UsedValues
from structlearn.hpc.recovery.fault_tolerance import FaultTolerantRun
from structlearn.hpc.recovery.resume import reason_not_resumable, restore_checkpoint
from structlearn.hpc.recovery.shorter_runs import find_beginning_key, resume_shorter_run
from structlearn.hpc.rehearsal import build_rehearsal_engine
from structlearn.hpc.reporting.final_table import print_final_report, print_final_tables
from structlearn.hpc.reporting.loggers import RunLoggers
from structlearn.hpc.reporting.progress_display import ProgressDisplay, SilentDisplay, TeeDisplay, open_display
from structlearn.hpc.reporting.reporter import Reporter
from structlearn.hpc.run_folder import (
    RECORD_FILE,
    OutputLog,
    has_results,
    is_resumable,
    last_saved_epoch,
)
from structlearn.hpc.run_warnings import clear_warnings
from structlearn.hpc.runtime.console import message_stream, print_line
from structlearn.hpc.runtime.errors import EXIT_STOPPED
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.state.training_state import LAZY_PARTS
from structlearn.hpc.task.metrics.score_code import find_score_code

EXIT_DONE: Final = 0


def train_run(
    config: Config,
    comm: Communicator,
    stop: StopRequest,
    *,
    progress: str = "auto",
    as_json: bool = False,
    score_result: Callable[[Reporter], bool] | None = None,
) -> int:
    """Train one run on connected ranks. Collective. The caller has locked the run's folder.

    Args:
        config: the run; a folder with checkpoints is resumed.
        comm: the ranks.
        stop: set by signals.
        progress: auto, bar, plain or none.
        as_json: end with one JSON object on standard output; everything else goes to standard error.
        score_result: scores the selected model once more, as `Engine.score_result`.

    Returns:
        The exit code: 0 done or paused at a rung, 75 stopped and resumable.
    """
    with keeping_library_warnings(Path(config.run_dir).absolute(), comm.rank):
        return _train_run(config, comm, stop, progress, as_json, score_result)


def _train_run(
    config: Config,
    comm: Communicator,
    stop: StopRequest,
    progress: str,
    as_json: bool,
    score_result: Callable[[Reporter], bool] | None,
) -> int:
    engine, display = _start_engine(config, comm, stop, progress, as_json)
    fault_tolerance = FaultTolerantRun(engine, rebuild_for_survivors)
    run_dir = Path(config.run_dir).absolute()
    engine.score_result = None if is_rehearsal(run_dir) else score_result
    timeout_s = config.compute.deadline_s / 2  # the other ranks wait for rank 0 meanwhile
    loggers = RunLoggers(
        map(asdict, config.loggers),
        run_dir,
        lambda: {"epoch": last_saved_epoch(run_dir)},
        lambda: stop.requested,
        timeout_s,
    )
    with closing(engine.components.loader), closing(fault_tolerance), loggers:
        while True:
            if engine.components.comm.rank == 0:  # another process, if rank 0 was lost
                loggers.start({"epoch": engine.state.progress.epoch})
            with closing(display), reporting_lost_ranks() if config.compute.shard > 1 else nullcontext():
                if (summary := fault_tolerance.attempt(display)) is not None:
                    break
            fault_tolerance.shrink()
            display = _open_display(engine, progress, as_json)
        if engine.components.comm.rank == 0:
            summary = with_stored_results(run_dir, summary)
            print_final_report(summary, config, progress=progress, as_json=as_json)
            print_final_tables(summary, config, OutputLog.unless_captured(Path(config.run_dir)))
    return EXIT_DONE if summary["state"] == "done" or summary["ended_by"] == ENDED_BY_RUNG else EXIT_STOPPED


def _start_engine(
    config: Config, comm: Communicator, stop: StopRequest, progress: str, as_json: bool
) -> tuple[Engine, ProgressDisplay]:
    """Build the engine and the display, ready for the first step."""
    check_configs_equal(config, comm)
    if comm.rank == 0:
        _prepare_run_folder(config)
    comm.barrier("make the run folder")

    def notify(text: str) -> None:
        if comm.rank == 0:  # at once, for a copy of the data may take long; and even if progress is "none"
            print_line(f"structlearn: {text}", sys.stderr)
            print_line(f"structlearn: {text}", OutputLog.unless_captured(Path(config.run_dir)))

    components = build_components(config, comm, stop, notify)
    engine = build_rehearsal_engine(components) if is_rehearsal(Path(config.run_dir)) else Engine(components)
    engine.state.beginning_key = find_beginning_key(components)
    loaded = components.checkpoints.load(partial(reason_not_resumable, config), LAZY_PARTS)
    changed = []
    if loaded is not None:
        changed = restore_checkpoint(engine, loaded)
        for text in loaded.skipped:
            notify(text)
    elif not resume_shorter_run(engine, notify):
        engine.prepare_to_train()  # before a rank can be lost, and before the model's size is shown
    display = _open_display(engine, progress, as_json)
    engine.state.progress.seconds += 0.0 if engine.state.progress.ended_by else components.measuring_s
    if comm.rank == 0:
        show_opening_lines(display, opening_line(config, comm, components, engine, loaded), engine)
        show_changes_and_warnings(display, changed, engine)
        keep_earlier_result(display, Path(config.run_dir), loaded)
        _resume_used_values(engine, components.used_values, resumes=loaded is not None)
        _note_code(engine, resumes=loaded is not None)
    return engine, display


def _prepare_run_folder(config: Config) -> None:
    run_dir = Path(config.run_dir)
    if has_results(run_dir):  # checked again under the lock: another process may have come first
        check_same_experiment(config)
        check_can_resume(config)
    if not is_resumable(run_dir):
        check_no_complete_record(run_dir)
    freeze_config(config)
    if not is_resumable(run_dir):
        clear_warnings(run_dir, "run")
        clear_warnings(run_dir, "notes")


def _resume_used_values(engine: Engine, used_values: UsedValues, *, resumes: bool) -> None:
    if resumes:
        record_file = Path(engine.components.config.run_dir) / RECORD_FILE
        used_values.resume(record_file, trains=not engine.state.progress.ended_by)


def _note_code(engine: Engine, *, resumes: bool) -> None:
    """Store which code and data train from here on. A finished run keeps the code that has trained it."""
    config = engine.components.given_config
    if not engine.state.progress.ended_by:
        names = names_in_values(config)
        note_imported_modules(names)
        scores = find_score_code(config, engine.components.metrics.origins)
        begin_run_code(
            Path(config.run_dir),
            names,
            resumes=resumes,
            scores=scores,
            locations=data_locations(config.data),
            options=[*option_texts(config.data), *user_input_paths(config)],
        )
    if code := RunCode.read(Path(config.run_dir)):
        engine.components.heartbeat.set_fact("code_checksum", code.checksum)


def _open_display(engine: Engine, progress: str, as_json: bool) -> ProgressDisplay:
    """Return the display for the rest of the run; ranks other than 0 show nothing."""
    components = engine.components
    if components.comm.rank > 0:
        return SilentDisplay()
    epochs, steps = None if components.config.steps else components.length.total_epochs, components.length.total_steps
    open_on = partial(
        open_display, epochs=epochs, steps=steps, first_step=engine.state.progress.step,
        samples_per_step=components.samples_per_step,
        tokens_per_step=tokens_per_step(components.config, components.comm.size),
    )  # fmt: skip
    log = OutputLog.unless_captured(Path(components.config.run_dir))
    return TeeDisplay(open_on(progress, out=message_stream(as_json)), open_on("plain", out=log))

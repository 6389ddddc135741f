"""Make a run's folder from that of its twin, which differs only in the monitor. It needs no torch.

The folder is built aside and then renamed, so it is whole or absent. Until the sweep lists the run, it counts as
replaced, and no table shows it. The checkpoints are hard links, and have the model that the twin has selected.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from structlearn.arguments.score_names import mode_by_name
from structlearn.arguments.selected_epoch import Rule
from structlearn.hpc import run_folder
from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.hpc.config.identity import added_key_defaults, compute_run_id
from structlearn.hpc.config.input_paths import with_original_paths
from structlearn.hpc.config.loading import config_to_yaml
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.fence import confirm_ownership
from structlearn.hpc.reporting.live_scores import live_scores
from structlearn.jobs.sweep.planning.outdated_runs import OUTDATED_DIR
from structlearn.jobs.sweep.state.reselection import Status, read_record, read_stored_epoch, select_for_training
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder, mark_replaced

if TYPE_CHECKING:
    from pathlib import Path

    from structlearn.hpc.config.run_config import Config
    from structlearn.hpc.files.record_file import RecordContents
    from structlearn.jobs.sweep.file.training_runs import SweepRun

_SHARED_FILES: Final = (
    run_folder.CODE_FILE,
    run_folder.EXCHANGE_FILE,
    run_folder.INHERITED_FILE,
    run_folder.INPUTS_FILE,
    run_folder.SAMPLES_FILE,
    run_folder.SCORES_FILE,
    run_folder.WARNINGS_FILE,
    run_folder.WIDTHS_FILE,
    run_folder.ZCA_FILE,
)
"""Files that do not depend on the selected epoch. Like checkpoints and masks, they are never changed in place."""
_UNFINISHED_DIR: Final = "unfinished-copy"


class RunCopy:
    """The results of a run, selected from the record of its twin. Raises what a damaged folder raises.

    Attributes:
        has_accuracy: whether the task has one, so that it is the default monitor.
    """

    def __init__(self, folder: SweepFolder, run: SweepRun, twin: str, twin_config: Config) -> None:
        self._folder, self._run, self._twin_config = folder, run, twin_config
        self._twin_dir = folder.run_dir(twin)
        self._status = run_folder.read_status(self._twin_dir)
        self._record = read_record(self._twin_dir / run_folder.RECORD_FILE)
        self.has_accuracy = self._has_values("valid_accuracy")

    def _has_values(self, column: str) -> bool:
        table = self._record.groups["epochs"]
        return column in table and not np.isnan(table[column]).all()

    def find_obstacle(self, *, needs_model: bool) -> str:
        """Return why the twin's folder does not have the run's results; nothing if it has."""
        monitor, earlier = self._run.config.monitor, self._twin_config.monitor
        if self._record.attributes["run_id"] != compute_run_id(self._twin_config):
            return "their folders were trained on with other values"
        if monitor and self._has_values("valid_loss") and not self._has_values(monitor.name):
            return f"their records have no {monitor.name}"
        if monitor and not monitor.mode:
            is_overridden = earlier and earlier.name == monitor.name and monitor.score in self._modes()
            if is_overridden or not (self._modes().get(monitor.score) or mode_by_name(monitor.score)):
                return f"their records do not have the direction of {monitor.name}; monitor.mode gives it"
        if needs_model and not _has_selected_model(self._twin_dir, self._select()[1]):
            return "another variant starts from their models, and those of the newly selected epochs were not kept"
        return ""

    def _modes(self) -> dict[str, str]:
        """Return the record's attribute `metrics` under the new monitor."""
        modes: dict[str, str] = json.loads(self._record.attributes.get("metrics", "{}"))
        monitor, earlier = self._run.config.monitor, self._twin_config.monitor
        if earlier and earlier.mode and earlier.score in modes:
            modes[earlier.score] = mode_by_name(earlier.score) or ""
        if monitor and monitor.mode and monitor.score in modes:
            modes[monitor.score] = monitor.mode
        return modes

    def _select(self) -> tuple[RecordContents, Status]:
        """Return the record and the status that the run would have written."""
        config, modes = self._run.config, self._modes()
        monitor = config.monitor.name if config.monitor else ""
        attributes = {key: value for key, value in self._record.attributes.items() if key not in {"metrics", "monitor"}}
        attributes |= {
            "run_id": compute_run_id(config),
            "config": config_to_yaml(with_original_paths(config)),
            "added_keys": json.dumps(added_key_defaults(config), separators=(",", ":")),
        }
        if modes or monitor:
            attributes |= {"metrics": json.dumps(modes), "monitor": monitor}
        status = {key: value for key, value in self._status.items() if key != "monitor"}
        status |= {"run_id": attributes["run_id"], "copied_from": self._twin_dir.name}
        status |= _live_scores(self._record.groups["epochs"], monitor)
        if monitor:
            status |= {"monitor": monitor, monitor: None}  # the selection fills in the value
        record = self._record._replace(attributes=attributes)
        return select_for_training(record, status, config.answer, self._twin_dir)

    def write(self) -> None:
        """Create the run's folder. One that it has already is set aside."""
        run, unfinished = self._run, self._folder.metadata / OUTDATED_DIR / _UNFINISHED_DIR
        confirm_ownership()
        if unfinished.exists():
            shutil.rmtree(unfinished)
        (unfinished / run_folder.LOGS_DIR).mkdir(parents=True)
        self._link_files(unfinished)
        record, status = self._select()
        rule = asdict(Rule(run.config.answer))
        record.write(unfinished / run_folder.RECORD_FILE)
        texts = {
            run_folder.CONFIG_FILE: config_to_yaml(run.config),
            # The checkpoints name the configuration that has written them.
            f"{run_folder.CHECKPOINTS_DIR}/{compute_run_id(self._twin_config)}.yaml": config_to_yaml(self._twin_config),
            # With this file, loading compares the stored model's epoch with the record's.
            run_folder.RULE_FILE: json.dumps(rule) + "\n",
            run_folder.VARIANT_FILE: json.dumps(mark_replaced(run.variant).to_dict()) + "\n",
            run_folder.STATUS_FILE: json.dumps(status | {"rule": rule}, indent=1) + "\n",
        }
        for name, text in texts.items():
            write_atomically(unfinished / name, text)
        run_folder.OutputLog(unfinished).write(f"copied from the run {self._twin_dir.name}, which has the log\n")
        store = CodeStore(self._folder.path)
        store.assign(store.index().get(self._twin_dir.name, ""), [run.id])  # a paused run resumes with its own code
        if self._folder.run_dir(run.id).exists():
            set_aside(self._folder, run.id)
        confirm_ownership()
        unfinished.rename(self._folder.run_dir(run.id))

    def _link_files(self, target: Path) -> None:
        (target / run_folder.CHECKPOINTS_DIR).mkdir()
        checkpoints = list(run_folder.complete_checkpoints(self._twin_dir))
        earlier_configs = (self._twin_dir / run_folder.CHECKPOINTS_DIR).glob("*.yaml")
        named = [self._twin_dir / name for name in (*_SHARED_FILES, run_folder.MASKS_DIR)]
        for path in (*checkpoints, *earlier_configs, *named):
            if path.is_dir():
                shutil.copytree(path, target / path.relative_to(self._twin_dir), copy_function=_link_or_copy)
            elif path.exists():
                _link_or_copy(path, target / path.relative_to(self._twin_dir))


def _link_or_copy(source: str | Path, target: str | Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # some file systems have no hard links
        shutil.copy2(source, target)


def _live_scores(table: dict[str, Any], monitor: str) -> dict[str, Any]:
    """Return the status entries `latest` and `curves`, as `summarize_learning` does."""
    series = {"train_loss": table["train_loss"].tolist()}
    error = "valid_rmse" if "valid_rmse" in table else "valid_loss"
    for name in [monitor] if monitor else ["valid_accuracy", error]:
        series[name] = [float(value) for value in table.get(name, ()) if not math.isnan(value)]
    return live_scores(series, monitor)


def _has_selected_model(run_dir: Path, status: Status) -> bool:
    """Return whether a folder's checkpoint stores the model of the epoch that a finished run's status reports."""
    return status["state"] == "done" and read_stored_epoch(run_dir) == status.get("answer_epoch", status["epoch"])


def is_unfit_copy(run_dir: Path, *, needs_model: bool) -> bool:
    """Return whether a run is a copy that lacks a needed model, or its record. Its checkpoint cannot restore that."""
    status = run_folder.read_status(run_dir)
    if "copied_from" not in status:
        return False
    return status.get("error") == run_folder.RECORD_LOST or (needs_model and not _has_selected_model(run_dir, status))


def set_aside(folder: SweepFolder, run: str) -> None:
    """Move a run's folder to the outdated ones. Raises OSError."""
    outdated = folder.metadata / OUTDATED_DIR
    outdated.mkdir(exist_ok=True)
    aside = outdated / time.strftime("%Y%m%d-%H%M%S")
    while (aside / run).exists():
        aside = aside.with_name(f"{aside.name}-1")
    aside.mkdir(exist_ok=True)
    confirm_ownership()
    folder.run_dir(run).rename(aside / run)

"""What the task and the metrics have chosen for `loss`, `metrics` and `monitor`."""

from structlearn.arguments.used_values import UsedValue
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.lr_schedule import PlateauSchedule
from structlearn.hpc.config.sections.metrics import ClassMetric, recorded_name
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.files.record import Record
from structlearn.hpc.task.metrics.accumulators import TorchMetric
from structlearn.hpc.task.metrics.metric_set import MetricSet
from structlearn.hpc.task.score import Score
from structlearn.hpc.task.task import Task
from structlearn.tasks.target_kinds import TARGET_KINDS


def score_choices(config: Config, task: Task, metrics: MetricSet, comm: Communicator) -> dict[str, UsedValue]:
    """Return the entries of the loss, and of the metrics after their trial. Collective."""
    entries: dict[str, UsedValue] = {}
    if config.task is None and task.kind in TARGET_KINDS:
        loss = TARGET_KINDS[task.kind].loss_name
        entries["loss"] = {"value": loss}
        if isinstance(config.model, CustomModel):
            entries["loss"] = {"rule": f"{loss}, unless the model returns a loss"}
    if config.monitor is not None:
        entries["monitor.mode"] = {"value": metrics.mode(config.monitor.score)}
    for number, section in enumerate(config.metrics):
        mode = metrics.modes.get(recorded_name(section))
        if mode is not None:
            entries[f"metrics.{number}.mode"] = {"value": mode}
    if any(isinstance(section, ClassMetric) for section in config.metrics):
        # A rank without samples, such as a parameter server, has built no metric.
        for of_rank in comm.all_gather(_class_metric_choices(config, metrics), "hear the options of the metrics"):
            entries |= of_rank
    return entries


def _class_metric_choices(config: Config, metrics: MetricSet) -> dict[str, UsedValue]:
    entries: dict[str, UsedValue] = {}
    for entry, accumulator in zip(metrics.entries, metrics.accumulators, strict=False):
        key = entry.title.partition(":")[0]
        if not isinstance(accumulator, TorchMetric) or not key.startswith("metrics."):
            continue
        if not isinstance(config.metrics[int(key.removeprefix("metrics."))], ClassMetric):
            continue
        outer = accumulator.metric
        metric = getattr(outer, "by_class", outer)
        average = getattr(metric, "average", None)
        if type(metric).__name__.startswith("Binary"):
            average = "binary"
        elif metric is not outer:
            average = "weighted" if outer.weighted else "macro"
        values = {"average": average, "threshold": getattr(metric, "threshold", None)}
        entries |= {f"{key}.{option}": {"value": value} for option, value in values.items() if value is not None}
    return entries


def monitor_choice(config: Config, record: Record) -> dict[str, UsedValue]:
    """Return the score that selects the model, once there is one."""
    row = record["epochs"].last()
    if config.monitor is not None or not row:
        return {}
    score = Score.from_columns(record.selected_row(), "valid")
    if score.merit == score.accuracy:
        entry: UsedValue = {"value": "valid_accuracy"}
    elif score.merit == -score.loss:
        entry = {"value": "valid_loss"}
    else:
        return {}
    watches_loss = config.early_stopping is not None or isinstance(config.schedule, PlateauSchedule)
    if watches_loss and entry["value"] != "valid_loss":
        entry["rule"] = "valid_accuracy (valid_loss for early stopping and plateaus)"
    return {"monitor": entry}

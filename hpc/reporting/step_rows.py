"""Fill the record's /steps. Without `record.every_steps`, nothing here is called."""

import math

from torch import Tensor

from structlearn.hpc.config.run_length import tokens_per_step
from structlearn.hpc.reporting.method_series import MethodSeries
from structlearn.hpc.state.components import Components
from structlearn.hpc.state.run_state import RunState
from structlearn.hpc.state.step_series import StepSeries, merge_rows
from structlearn.torch_utils.optimizer_traits import optimizer_traits


class StepRows:
    """Samples the rate and the methods' series in the steps, and adds the rows at a pause."""

    def __init__(self, state: RunState, series: StepSeries, methods: MethodSeries) -> None:
        self._state, self._series, self._methods = state, series, methods
        self._lr: float | Tensor = math.nan

    def note_rate(self, components: Components) -> None:
        """Note `Components.lr` before a callback can set the next one. A rate on the device is not read."""
        optimizer, pruner = components.optimizer, components.training.pruner
        lr = optimizer.param_groups[0].get("lr")
        if lr is not None:
            lr = lr.detach() if isinstance(lr, Tensor) else lr
            self._lr = lr * optimizer_traits(optimizer).scale * (1.0 if pruner is None else pruner.factor)

    def after_step(self, components: Components) -> None:
        """Take a sample if the step has completed a row."""
        if self._series.ends_row:
            self._sample(components)

    def _sample(self, components: Components) -> None:
        self._series.sample({"lr": self._lr, **self._methods.sample(components)})

    def record(self, components: Components, *, ends_epoch: bool = False) -> None:
        """Bring the current epoch's rows up to date. Collective, at a pause."""
        series, record, config = self._series, self._state.record, components.config
        if ends_epoch and not series.ends_row:
            self._sample(components)
        own = series.read(self._state.losses.tolist()) if components.exchange.is_worker else None
        workers = [rank for rank in components.comm.all_gather(own, "gather the series by step") if rank is not None]
        rows = merge_rows(workers, series.every, ends_epoch=ends_epoch)
        start = self._epoch_start(components) if series.start is None else series.start
        tokens = None if config.tokens is None else tokens_per_step(config, components.comm.size)
        record["steps"].drop_last(series.open_rows)
        for row, sampled in rows:
            row["step"] += start
            row["tokens"] = row["step"] * tokens if tokens else math.nan
            row["lr"] = sampled.pop("lr", math.nan)
            of_methods = self._methods.declare(sampled, record) if sampled else {}
            ours = {name: value for name, value in row.items() if name not in record.series}  # a series keeps its name
            record["steps"].append(**ours, **of_methods)
        series.open_rows = len(rows)
        if ends_epoch:
            series.reset()

    def _epoch_start(self, components: Components) -> int:
        ends = self._state.record["epochs"].columns["step"]
        if components.config.steps and ends:
            return int(ends[-1])  # in an extended run, an epoch may start between two multiples of its length
        return self._state.length.epoch_start(self._state.progress.epoch)

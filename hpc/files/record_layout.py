"""The attributes, groups and datasets of a record, with the descriptions that the reference shows.

To add a table, add it to `TABLES` and to the copy of the schema in `analysis`.

A value that belongs to one method needs no column here: return it from the method's `metrics()`
(``hpc/reporting/method_series.py``). To add a column to /epochs for all runs:

1. Add a float `Field` with ``optional=True``, so that older checkpoints resume without it.
2. Give its value in `Engine._record_epoch`, which all ranks run. Count a total in ``hpc/state/run_costs.py`` instead,
   and name it in `COST_COLUMNS` there, so that checkpoints keep it.
3. Give it a heading, a role, a unit and a direction in ``analysis/records/column_table.py``. It then reaches `Records`,
   the loggers, `--score` and, if it is a cost, `--x`. ``tests/contract/test_record_contract.py`` fails until then.
4. Name a cost in the help of `--x`, in ``jobs/cli/analysis_commands.py``. Run `make reference`.

## Record

`record.h5` holds what a run has measured. This is schema 1. A later release may add groups, columns and attributes
under the same number, so a reader must ignore what it does not know.

```python
import h5py

with h5py.File("runs/example/record.h5", "r") as record:
    print(record.attrs["state"].decode(), record.attrs["ended_by"].decode())
    epoch = record.attrs["answer_epoch"]
    accuracy = record["epochs/test_accuracy"][epoch - 1]
print(f"{100 * accuracy:.2f} %, with the model of epoch {epoch}")
```

`structlearn.analysis.load` reads many records into data frames:

```python
from structlearn.analysis import load

records = load("runs")
best = records.runs.loc[records.runs["valid_accuracy"].idxmax()]
print(best["run"], best["config.exchange.name"], best["test_accuracy"])
```

- The file is HDF5 1.10. Checksums cover its data and its structure, so reading a damaged file is an error.
- It is replaced atomically after an epoch (at most every 2 s), and at the end. With `loggers` and `record.every_steps`,
  it is also replaced every 30 s within an epoch. After a crash it still says `running`;
  `status.json` says what happened.
- Text is fixed-length UTF-8, which h5py returns as `bytes`. Times are wall-clock seconds.
- A missing value is NaN, such as the accuracy of a regression or the scores of an epoch without an evaluation.
- Unless a shape is given, the datasets of a group are the columns of one table.
"""

from typing import Final, NamedTuple


class Field(NamedTuple):
    """An attribute or a dataset."""

    type: type
    """int (int64), float (float64) or str."""
    description: str
    shape: str = ""
    """The axes of a dataset that is not a plain column."""
    optional: bool = False
    """Whether rows and checkpoints may omit this column of floats. Files lack it while it is all NaN."""


class Group(NamedTuple):
    """A group of datasets."""

    description: str
    fields: dict[str, Field]
    notes: str = ""


ATTRIBUTES: Final = {
    "schema_version": Field(int, "1."),
    "run_id": Field(str, "12 hexadecimal digits: a hash of the keys that affect the result."),
    "config": Field(str, "The resolved configuration, as YAML. After `/changes`, the latest one."),
    "added_keys": Field(
        str,
        "JSON: the keys that older records may lack, each with the value to assume. They are grouped by a condition "
        "such as `optimizer.name=adam`. Older records lack it.",
    ),
    "versions": Field(
        str,
        "JSON: `python`, `machine`, `mpi`, `structlearn`, `torch`, `numpy`, `h5py` and `mpi4py`. Newer records add "
        "`transport`, the backend that has carried tensors since the last start, and `hardware`, the model of the "
        "writing rank's GPU or CPU. For a script, that has the CPU and the NVIDIA GPUs of its first node.",
    ),
    "devices": Field(
        str,
        "JSON: the list of each kind of device on which a rank has trained, in any attempt. Older records lack it.",
    ),
    "used_values": Field(
        str,
        "JSON: an entry for each dotted key that the configuration left open, that was off, or that had no effect. "
        "`value` is what the run chose, and `rule` says it in words where one value does not. `reason` says why there "
        "is no value or no effect; that of a section holds for all its keys. `earlier` lists other values of earlier "
        "attempts. All other keys were used as given. Scripts and older records lack it.",
    ),
    "split_sizes": Field(
        str,
        "JSON: the samples in `train`, `valid` and `test`; null for a stream. `valid_scored` and `test_scored` are "
        "there if `evaluation.samples` limits them, and `test/NAME` for each named test set. Scripts and older "
        "records lack it.",
    ),
    "scored_samples": Field(
        str,
        "JSON: for `valid` and `test`, `KIND:CHECKSUM` of the samples that are scored. Checksums of one kind are equal "
        "for the same samples in any order. That of a table covers its file and the row numbers, and all others cover "
        "the inputs. Scripts and older records lack it.",
    ),
    "flops_positions": Field(
        str,
        "JSON: the positions of the sample for which `flops` were counted; 0 if it is no sequence. Only runs whose "
        "samples can differ in their length have it, from version 0.6.0 on.",
    ),
    "has_user_root": Field(
        int, "1 if `data.root` names your own files, and not a copy of a published data set. Other records lack it."
    ),
    "score_code": Field(
        str,
        "Only if your own files compute a metric or the loss. JSON: for each such score, the import path as `name`, "
        "and under `files` the name and checksum of its module and of your modules that this imports, as of the last "
        "start. Scripts and older records lack it.",
    ),
    "code_checksum": Field(
        str, "12 hexadecimal digits: a hash of `code_files` and `data_files`. Older records lack it."
    ),
    "code_files": Field(
        str, "JSON: for each file of your own code, its checksums. It has several if the run resumed after an edit."
    ),
    "data_files": Field(
        str,
        "JSON: like `code_files`, for the run's data files and the weights that it has started from. A checksum of "
        "large data covers a part of them. Older records lack it.",
    ),
    "samples_checksum": Field(
        str,
        "`KIND:CHECKSUM` of all samples before the split: of the files of images, or of the inputs and targets that "
        "a data function returns, unless that is a stream or the run leaves some out. Of a large Dataset, it "
        "covers at most one input, and none of a Dataset with its own random generator. Other records lack it.",
    ),
    "last_correction": Field(
        int,
        "The set of defaults that came with the last correction of structlearn that certainly changes the run; 1 if "
        "none does. A record without it has had the corrections up to its `defaults_version`.",
    ),
    "git_commit": Field(str, "The commit of your project, as of the submission or the last start; empty without git."),
    "git_dirty": Field(int, "1 if the project had uncommitted changes, or code that git does not track; else 0."),
    "axis": Field(
        str,
        "What the run's curves are drawn against: `tokens`, `steps` or `epochs`, as its length was given. Scripts and "
        "older records lack it; `analysis.load` gives it for every run, in `sources`.",
    ),
    "world_size": Field(int, "Number of ranks."),
    "state": Field(str, "`running`, `done` or `stopped`, as of the last write."),
    "ended_by": Field(
        str,
        "If done: `epochs`, `steps`, `early_stopping`, `diverged`, `pruned` or `callback`. If stopped: `signal`, or "
        "`rung` under successive halving. Empty while running.",
    ),
    "failed": Field(
        str, "`diverged` or `chance` if a finished run has not learned, else empty. Older records lack it."
    ),
    "outputs": Field(int, "Number of model outputs: classes, characters or targets. Older records lack it."),
    "answer_epoch": Field(int, "Epoch of the selected model (see the key `answer`); 0 before the first epoch."),
    "metrics": Field(str, "Only with metrics or a monitor. JSON: `min`, `max` or an empty string for each metric."),
    "monitor": Field(str, "Only with metrics or a monitor. The column that selects the model, or empty."),
    "series": Field(
        str, "Only if a method has `metrics()`. JSON: the list of the columns that it adds to `/epochs` and `/steps`."
    ),
    "custom_methods": Field(
        str,
        "Only with a custom optimizer, regularizer, pruner, criterion or exchange. JSON: for each one's key, its "
        "`name` and its `options`, including the defaults in its signature as of the last start.",
    ),
    "optimizer_account": Field(
        str, "Only with `optimizer.name: auto`. The text of `optimizer.explain()`: each parameter's rate, and why."
    ),
    "shared_beginning": Field(
        str,
        "Only if the run has resumed from the checkpoint of a shorter one. JSON: that one's folder name as `run`, the "
        "`step`, and the `costs` until then, by the names of their columns. The columns include these costs. "
        "`other_evaluations` says whether the run alone would have been evaluated at other steps.",
    ),
    "exchange_choice": Field(
        str,
        "Only if `exchange.name: auto` has chosen. JSON: `exchange` (the section), `label`, `reason`, and `measured` "
        "with `ranks`, `step_s`, `slowest`, `latency_s`, `bandwidth` (bytes per second), `codec_s`, `cost` (relative "
        "to a step) and the `seconds` that measuring took.",
    ),
}

TABLES: Final = {
    "epochs": Group(
        "One row per epoch. Scores are those of the consensus model, on `evaluation.samples` samples if that is set. "
        "Each name in the attribute `metrics` adds the columns `valid_NAME` and `test_NAME`. Each name in `series` "
        "adds a column with the mean of that value over the training ranks.",
        {
            "epoch": Field(int, "Epochs finished, from 1."),
            "step": Field(int, "Steps since the start of the run."),
            "seconds": Field(float, "Training time over all attempts, with evaluation and checkpoints, not start-up."),
            "train_loss": Field(
                float,
                "Mean task loss of the epoch's batches on all ranks, without penalties and regularizers. It uses the "
                "targets after `label_noise` and `label_smoothing`.",
            ),
            "valid_loss": Field(float, "Mean loss on the validation samples."),
            "valid_accuracy": Field(float, "Accuracy on the validation samples, from 0 to 1."),
            "test_loss": Field(float, "Mean loss on the test samples."),
            "test_accuracy": Field(float, "Accuracy on the test samples."),
            "parameters": Field(
                int, "Number of parameters, trained or not, including variational deviations. A complex one counts two."
            ),
            "lr": Field(float, "Learning rate of the first parameter group in the last step; `auto`'s chosen one."),
            "valid_top5_accuracy": Field(float, "Top-5 accuracy, with more than 5 classes. Older records lack it."),
            "test_top5_accuracy": Field(float, "The same on the test samples."),
            "valid_task_loss": Field(
                float,
                "Only with a custom `loss`, which the other losses then are: the cross-entropy or mean squared error. "
                "A regression has it only if its loss is 0 for outputs equal to the targets.",
                optional=True,
            ),
            "test_task_loss": Field(float, "The same on the test samples.", optional=True),
            "flops": Field(
                float, "Forward FLOPs per sample. Absent in older records, or if they cannot be counted.", optional=True
            ),
            "samples": Field(
                float,
                "Training samples that all ranks have taken so far. A batch from your own `collate` has as many as its "
                "first input or its targets have rows, whichever are fewer.",
                optional=True,
            ),
            "tokens": Field(
                float,
                "Only for sequences: the tokens of these samples. They are the entries of a batch's `input_ids`, or of "
                "its first input if that is a matrix of integers. With `data.task: sequence`, they are the positions "
                "of any input. Padding is left out if an `attention_mask` marks it, or if `collate: pad` has added it.",
                optional=True,
            ),
            "network_bytes": Field(
                float, "Bytes that all ranks have sent to each other for training so far; 0 on one rank.", optional=True
            ),
            "train_seconds": Field(
                float, "Time of training so far, without evaluation, checkpoints and compilation.", optional=True
            ),
            "regularizer_loss": Field(
                float,
                "Only if regularizers or distillation add terms to the loss: their sum, with their strengths, averaged "
                "over the epoch's batches on all ranks. Batches in which it is not finite are left out.",
                optional=True,
            ),
            "penalty": Field(
                float,
                "Only with `penalties`, or a pruner that has one: their sum, with their strengths, for the weights "
                "after the epoch's last step. It is the mean over the training ranks. Weight decay is not included.",
                optional=True,
            ),
            "shade_strength": Field(
                float, "Only with `strength: auto`: SHADE's strength during the epoch.", optional=True
            ),
            "dropout_rate": Field(float, "The same for dropout with `rate: auto`.", optional=True),
            "penalty_strength": Field(float, "The same for a penalty.", optional=True),
            "weight_decay": Field(float, "The same for `optimizer.weight_decay: auto`.", optional=True),
        },
        "Losses are cross-entropy in nats (per token in a sequence), or the mean squared error in the targets' own "
        "units, even if training standardizes them. Several targets are averaged, so the largest in scale dominates."
        "\n\n`torch.utils.flop_counter` counts the FLOPs of matrix products, convolutions and attention; a "
        "multiply-add is two, and eight in a product of complex matrices. An FFT of N points is 5 N log2(N), or half "
        "of that for a real signal. A complex convolution counts as three real ones, as torch computes it. "
        "Derivatives that the forward pass takes count too. With a task, the count is that "
        "of its first call of the model. "
        "Masked weights and all of Alrao's heads count. A run that prunes to a size counts FLOPs "
        "and parameters as its budget does: one head, no switches and no deviations. The count is made at the start "
        "and after cuts, on a copy in evaluation mode without your forward hooks. For dicts and streams it uses the "
        "first two training samples, so their length matters."
        "\n\n`samples`, `tokens`, `network_bytes` and `train_seconds` are totals from the run's start, over all its "
        "attempts. Steps that a crash has undone count once, and so does a batch that a closure evaluates several "
        "times. Of a rank that is lost under `fault_tolerance: shrink`, the work since the last row or checkpoint is "
        "missing. A run that began before version 0.5.0 has none of the four."
        "\n\n`network_bytes` counts the tensors that ranks send between two evaluations, also within a node: those "
        "of the exchange, of FSDP, and of methods that share their work. A message counts with its size. An all-reduce "
        "of n bytes among W ranks counts as the 2 (W - 1) n bytes that a ring sends. Headers, evaluation, checkpoints, "
        "resuming and the measurement of `/consensus` are left out, and so is what your code sends past structlearn."
        "\n\n`train_seconds` is the wall-clock time in which the ranks train side by side. It includes waiting for "
        "data and for other ranks, pruning, and your callbacks within an epoch. Compiling is left out: that of the C "
        "loops, and what `torch.compile` reports, also for your own compiled functions. So are the start of the "
        "exchange in each attempt, and a resumed run's wait for its first batch. The clock waits for a GPU only before "
        "an evaluation or a checkpoint.",
    ),
    "marks": Group(
        "One row per epoch: whether its model can be the result. Scripts and older records lack it.",
        {
            "epoch": Field(int, "From 1."),
            "level": Field(int, "The level of a lottery ticket, or the index of a size; 0 in all other runs."),
            "tier": Field(
                int,
                "0 while pruning has yet to reach its size or its fine-tuning, and then 1. It rises with each cut of a "
                "custom pruner without a stopping rule, and with the first SWA average that has a finite loss.",
            ),
            "loss_counts": Field(int, "0 where a pruner's stopping rule compares epochs by the monitor alone; else 1."),
        },
        "Under `answer: best`, the result of a level is its first row with the highest tier, then the best monitor, "
        "then the lowest `valid_loss`. If no row above tier 0 has a score, it is the last row.",
    ),
    "exchange": Group(
        "One row per rank, with totals up to the last finished epoch.",
        {
            "rank": Field(int, "From 0."),
            "sent": Field(int, "Gossip messages pushed, requests to a parameter server, or averages contributed to."),
            "received": Field(int, "Gossip messages mixed in, replies of a parameter server, or averages received."),
            "skipped": Field(int, "Asynchronous messages not sent because an earlier one was still in flight."),
            "bytes_sent": Field(
                int,
                "Bytes sent, including rank 0's replies as a parameter server. An all-reduce, as under `sync` and "
                "local SGD, counts its values once, though up to twice as many travel. Other messages count in full.",
            ),
            "mass": Field(float, "Weight in the consensus model; they sum to 1. A parameter server has all of it."),
            "seconds_blocked": Field(float, "Time spent waiting for other ranks, in averages and at pauses."),
            "steps_per_round": Field(
                float,
                "Only with an asynchronous exchange: the mean number of this rank's steps from a message until its "
                "reply is applied or, if it gets none, until MPI has sent it. At least 1. Older records lack it.",
                optional=True,
            ),
            "steps": Field(
                float,
                "Only with an asynchronous exchange: the steps that this rank has taken. A resume on another number of "
                "ranks divides the earlier steps equally. Older records lack it.",
                optional=True,
            ),
        },
    ),
    "profile": Group(
        "One row per epoch: seconds on rank 0.",
        {
            "data": Field(float, "Waiting for batches."),
            "forward": Field(float, "Forward pass and loss."),
            "backward": Field(float, "Backward pass."),
            "optimizer": Field(float, "Clipping and the optimizer step."),
            "exchange": Field(float, "The exchange, before and after the optimizer step."),
            "evaluate": Field(float, "Pruning at the end of the epoch, validation and test."),
            "checkpoint": Field(float, "Waiting for checkpoints, during the epoch and after it."),
        },
        "With CUDA the first five are device times. After a resume within an epoch, its row covers only the rest.",
    ),
    "steps": Group(
        "With `record.every_steps: N`, one row per N steps within an epoch, and one for a shorter remainder. Each name "
        "in the attribute `series` may add a column: its mean over the training ranks after the row's last step.",
        {
            "step": Field(int, "The last of the row's steps, from 1."),
            "loss": Field(float, "Their mean training loss over all ranks."),
            "loss_max": Field(float, "The largest loss of one of these steps.", optional=True),
            "gradient_norm": Field(
                float, "The largest 2-norm of the whole gradient in one of these steps, before clipping.", optional=True
            ),
            "lr": Field(float, "The learning rate of the last step, as in `/epochs`.", optional=True),
            "tokens": Field(
                float, "Only with the key `tokens`: `step` times the tokens of all ranks in a step.", optional=True
            ),
        },
        "The gradient is the one that clipping sees: accumulated, averaged over synchronous ranks, of all shards, "
        "without the loss scale, and with the gradients of regularizers and penalties. It includes Alrao's heads. With "
        "a closure, it is that of the first pass. A step that `float16` skips has no norm."
        "\n\nUnder gossip, local SGD and a parameter server, there is no common gradient. `gradient_norm` is then the "
        "largest of the ranks' own, each from a rank's batch and weights. Asynchronous ranks count their own steps "
        "from the epoch's start, so the rows of a fast rank may go beyond its end."
        "\n\nA loss or a norm that is not finite makes its maximum infinite. Both maxima keep the steps that `auto` "
        "has undone, while `loss` counts them with the loss from before. Records from before version 0.6.0 have only "
        "`step` and `loss`, and no row for a remainder.",
    ),
    "consensus": Group(
        "If the ranks hold different models, one row per `record.consensus_every` steps.",
        {
            "step": Field(int, "Mean of the steps at which the ranks measured, before any exchange in that step."),
            "error": Field(
                float,
                "Sum over the training ranks of the squared distance between their weights and the mean. It is "
                "estimated from a sketch of 1,024 numbers, with a relative standard deviation of about 4 %.",
            ),
        },
    ),
    "ranks": Group(
        "At the end of a run whose ranks hold different models: the scores of each rank's last model, on the "
        "samples that `/epochs` scores, whatever `answer` says. A dedicated parameter server has nan.",
        {
            "rank": Field(int, "From 0."),
            "valid_loss": Field(float, "As in `/epochs`."),
            "valid_accuracy": Field(float, "As in `/epochs`."),
            "test_loss": Field(float, "As in `/epochs`."),
            "test_accuracy": Field(float, "As in `/epochs`."),
        },
    ),
    "resized": Group(
        "One row each time the run resumed with another number of ranks.",
        {
            "step": Field(int, "The step at which it resumed."),
            "ranks_before": Field(int, "Number of ranks before."),
            "ranks": Field(int, "Number of ranks after."),
        },
        "After a restart, all ranks begin with the same state:\n\n"
        "| `exchange.name` | weights and BatchNorm statistics | optimizer state |\n|---|---|---|\n"
        "| `none` | rank 0's | rank 0's |\n"
        "| `sync` | unchanged; the mean of the statistics | unchanged |\n"
        "| `persyn`, `async_mean` | the mean | the mean |\n"
        "| `module:Class` | the mean, weighted by `consensus_weight` | the mean |\n"
        "| `gossip` | the mean, weighted by `mass` | the mean |\n"
        "| `easgd`, `downpour` | the center variable; unsent updates are lost | the mean over training ranks |\n\n"
        "The run resumes at the same fraction of the epoch, rounded down to whole steps, so some of its samples may be "
        "repeated or skipped. Steps are counted as if the run had always had the new number of ranks, so `step` drops "
        "when ranks are added. That epoch's `train_loss` covers only its rest, and `/steps` keeps its complete rows. "
        "The counters of `/exchange` restart.",
    ),
    "lost": Group(
        "With `compute.fault_tolerance: shrink`, one row per rank that died while the others continued.",
        {
            "step": Field(int, "The step at which the others continued. `/resized` also has a row for it."),
            "rank": Field(int, "The rank's number at launch."),
            "survivors": Field(int, "Number of ranks that continued."),
            "mass": Field(
                float,
                "Fraction of the mass that was lost, including messages in flight. Ranks that are lost together share "
                "it equally. The survivors' masses are scaled to sum to 1 again.",
            ),
            "seconds": Field(float, "Time from detecting the loss to continuing."),
        },
        "The survivors keep their weights, optimizer state and counters. Other tables renumber them, in their order.",
    ),
    "noise": Group(
        "With `sync` (not `powersgd`), one row per `record.noise_every` steps. Both estimates are unbiased, so a "
        "single one may be negative.",
        {
            "step": Field(int, "The step whose gradient was measured, from 1."),
            "batch": Field(int, "Samples of all ranks in that step."),
            "signal": Field(float, "Squared norm of the true gradient."),
            "variance": Field(float, "Trace of the covariance of one sample's gradient."),
        },
    ),
    "smoothness": Group(
        "One row per `record.smoothness_every` steps. With the batch's gradient g at the weights w, the run tries "
        "w - r g for r of 0.5, 1, 2 and 4 times the learning rate.",
        {
            "step": Field(int, "The step that was measured."),
            "lr": Field(float, "Its learning rate."),
            "loss": Field(float, "The batch's loss at w."),
            "loss_low": Field(float, "The lowest loss at the four points."),
            "loss_high": Field(float, "The highest."),
            "change_low": Field(float, "The smallest distance between g and the gradient at these points."),
            "change_high": Field(float, "The largest."),
            "smoothness": Field(float, "The largest such distance over r ‖g‖. For a quadratic loss it is ‖Hg‖ / ‖g‖."),
        },
    ),
    "sizes": Group(
        "With several `pruning.sizes`, one row per size that has begun.",
        {
            "size": Field(float, "As configured: a fraction of the unpruned model, or FLOPs, parameters or seconds."),
            "answer_epoch": Field(int, "Epoch of this size's selected model; 0 while it has none."),
        },
        "`structlearn.analysis.compare.run_sizes.size_scores` joins it with the counts and scores in `/epochs`.",
    ),
    "shares": Group(
        "With `exchange.balance` on several ranks, one row per rank at the start, and each time the shares change.",
        {
            "step": Field(int, "The first step with these shares, from 1."),
            "rank": Field(int, "From 0."),
            "batches": Field(int, "The batches that this rank takes in each step."),
            "seconds_per_batch": Field(float, "Its measured time, which led to the change; NaN at a start."),
        },
        "A resume without `balance` or on one rank adds no rows here; `/changes` or `/resized` has it.",
    ),
    "partition": Group(
        "With `data.partition`, one row per rank and class of which that rank has training samples.",
        {
            "rank": Field(int, "From 0. A dedicated parameter server has no rows."),
            "label": Field(
                int, "The class, as the number of the model's output; -1 for samples without one known class."
            ),
            "samples": Field(int, "The samples of this class in the rank's share."),
        },
    ),
}
"""The groups whose datasets are columns of numbers, in order."""

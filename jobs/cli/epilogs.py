"""The text below the options in each command's ``--help``, and in the reference of the commands.

Write plain paragraphs. Some versions of Typer join single lines, and Rich takes square brackets for markup.
"""

from typing import Final

from structlearn.arguments.figure_table import describe_outputs


def unwrap(text: str) -> str:
    """Put each paragraph on one line, so that it is wrapped to the width of the terminal."""
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in text.split("\n\n"))


INIT: Final = unwrap("""
Images (class folders, tar shards, a table of paths or a packed file): it finds the classes, the splits and the sizes of
up to 1,000 images. `size` is at most 224. The model is `cnn` up to 64 pixels, and `resnet18` above.
For up to 5,000 training images above 64 pixels, it also proposes pretrained weights, with the commands that download
and fine-tune them. It downloads nothing itself.

A table, or a folder with one for each split: it finds the target, the task, a column that only counts rows, and rows
without a target. The target is the column that the test file lacks; else one called target, label, class, outcome or y;
else the last. Only the first 8 MB of a text table are read, so `train` may still find a bad cell. The model is `mlp`,
or `cnn` for an npz file of images.

A text (.txt or .md), or a folder with one for each split: the model is `gpt`, on characters.

Token ids (a .bin, .npy or .ds file, a folder of shards, or a pattern in quotes): the model is a small `llama`, and the
length is the `tokens` of at most 3,000 steps. Give `--data.dtype uint32` for bare ids of that type.

Files for data use `optimizer: auto` and `exchange: auto`. Except for token ids, they have 10 to 100 epochs, for about
3,000 steps, and fewer epochs if those would exceed 300,000 steps.

A Python script: it reads the options for argparse or click, and writes a `command` with a sweep over three learning
rates, or else three seeds. A number with a default becomes a key and a placeholder. Options such as `--num-epochs` and
`--random-seed` become the keys `epochs` and `seed`. One such as `--output-dir` gets `{run_dir}`, so that runs do not
overwrite each other. A required option gets its first choice, a usual number, or a comment that you must fill in.
Others are listed in comments. Of several subcommands it takes `train`, or else the first.

Options from another module, a loop or another library are not found: add them yourself. A shell script or any other
program gets a `command` without arguments.

--study writes NAME.yaml, and beside it NAME.csv with the published values, if the source prints any.
""")

TRAIN: Final = unwrap("""
Exit codes: 0, done, even if the run failed to learn. 1, failed. 2, bad usage or configuration. 75, stopped early; the
same command resumes. 130, a second Ctrl-C, which writes no checkpoint. 142, other ranks did not start in time.

Stopping: SIGTERM, SIGUSR1, SIGUSR2 and Ctrl-C stop the run at a checkpoint, except in the first quarter of a second.
Open MPI's mpiexec turns a SIGTERM into exit code 1, so send it SIGUSR1. A resume is refused if the data have changed,
or if ranks read different data.

Under srun: give `--kill-on-bad-exit`. Otherwise, if one rank cannot load torch or MPI, the others wait for
`compute.deadline_s`. If MPI finds another number of ranks than the launcher started, that is an error.

Under torchrun, or any launcher that sets `RANK`, `WORLD_SIZE`, `MASTER_ADDR` and `MASTER_PORT`: MPI is not loaded, so
asynchronous exchanges are refused. torchrun kills its processes 30 s after a SIGTERM, and turns every nonzero
exit code into 1. mpiexec and srun take precedence over these variables. A run resumes under any launcher.

Cores: a rank uses all those that its launcher has given it. `OMP_PLACES`, `OMP_PROC_BIND`, `GOMP_CPU_AFFINITY` and
`KMP_AFFINITY` would bind its threads to the first, so they are unset, also for the scripts of a sweep.

Locks: one process at a time trains in a folder or submits a sweep, even where flock does not work between nodes. After
a kill, the next process takes over when the flock is released, or else after 30 s without a heartbeat. A suspended
owner whose flock is not seen also loses the folder after 30 s, and exits with 1 when it wakes.

A finished run prints its result without loading torch if its files are untouched. Under a launcher, with custom code,
or with over 1,000 data files, it starts and checks its checkpoint.

Hyphens and underscores are alike in options and keys. `structlearn --install-completion` sets up shell completion.
""")

SUBMIT: Final = unwrap("""
Clusters: `slurm` submits job arrays. `local` trains in the background on this machine, as many runs at once as it has
cores and GPUs for. `debug` trains them one after the other, in the foreground. It ends with their states, and exits
with 1 if one that it has started is neither done nor paused, or if a run of the file has failed before.

`debug` prints the plan, and then a line whenever a run ends or pauses. A terminal also shows the progress of the
current run. Notes, warnings and errors go to standard error, and those that differ only in their numbers appear once.
All output is in each run's log, which `structlearn logs` prints. A debugger's prompt brings it to the terminal.

Each run's folder is named by a hash of every setting that affects its result. Resubmitting also resumes the runs that
are stopped, lost or cancelled.

A job restarts a crashed run from its newest checkpoint. After three identical failures without progress, the run stays
failed. A wrong configuration fails at once.

After an edit: with --outdated, a tuned variant searches again. If all runs import the edited file, add --only to keep
some. If a script keeps checkpoints outside its run's folder, move them away yourself. To withdraw --harmless, delete
`sweep/harmless.json`.

With `local`, runs of one rank are forks of one process that has loaded torch. They share a command line in `ps`; each
run's `status.json` has its `pid`. They start as new processes with ROCm, outside Linux, and if the installed code has
changed.

Custom code of new runs is checked first, also by --dry-run. One child process imports it, for at most 90 s, and
compares each set of options with its parameters. What is sure to fail is refused: a syntax error, a missing name, or an
unknown option. Only optimizers and classes with declared options are constructed. If the code cannot be imported here,
or `resources.python` is set, `submit` says that it was not checked, and continues.

--rehearse trains each kind of run for 40 steps, with pruning, two evaluations, checkpoints and a resume, and waits for
the result. Runs are of one kind if they differ only in seed, length, rates and strengths; --dry-run lists the kinds.
Where a search draws other numbers from ranges, such as widths, the smallest, the median and the largest stand for all.
The jobs have the file's resources for at most about an hour, on SLURM if there is `sbatch`, and otherwise on `local`.
They write into a hidden folder beside `run_dir`, which is kept only after a failure (exit code 1). Not for scripts.
Loggers are off. Your callbacks do run: if they write outside the run's folder, add `--callbacks '[]'`.

A kind with a custom method, task, loss or callback is also trained without the interruption, and a warning says if the
weights then differ. With --json, its `resume` is `same`, `different` or `unknown`. It is `unknown` if the exchange is
asynchronous or has `balance: true`, or if the two runs differ even before the interruption.

The expected hours leave out the queue, and what halving, early stopping, `data.grow` and pruning without a size save.
They assume the default `until_step`, and miss work that is rarer than every 20 steps, such as averaging with a large
`tau`. GPU memory counts tensors, without CUDA's context and torch's cache. With `debug`, a peak may be that of an
earlier kind. RAM leaves out `data.workers`. If a kind waits for its batches for more than a fifth of its steps' time,
the report names the key that helps, with --json in `data_advice`.

The hours count each climb at its limit, and the disk space with a typical number of trials. With --json, `disk_bytes`
and `disk_files` are what the sweep leaves, `peak_bytes` and `peak_files` the most that it holds, and `limit_bytes` and
`limit_files` that peak if all climbs reach their limit. With `tune` it adds `expected_trial_runs`, and the
`trial_model_bytes` that `sweep.tuning.keep_models: false` would save.
""")

STATUS: Final = unwrap("""
Columns: `train_loss` is the mean of the last epoch, or a recent step's within a long epoch. The next column is the
monitor, or else the validation accuracy or loss: the latest one, and that of the selected model once the run is done.
A script shows its last logged values. `epoch` counts finished epochs. `step` counts within the epoch that is under way,
or within the run if its length is given in steps. `stops` counts preemptions and full disks. A narrow terminal omits
some columns. The test score is that of the monitor, such as `test_loss` for a language model, or else the accuracy.
Losses from 0.1 up have three decimals.

Final runs come before trials. If there are more than 40 runs, those that have failed, stopped or are training get a row
first, and `--all` shows every run.

Below the table come each distinct error, the runs that failed to learn, the rungs of halving, and the state of a
search. `--json` has these keys among others: `step`, `epoch_steps`, `latest`, `selected`, `curves`, `last_lines`,
`halving`, `search`, and `disk_full` if a lack of room holds up the sweep. With `--disk`, the list `disk` has the
`bytes` and `files` of each `stage` and `kind` of file. Folders count as files, and hard links count once.

The stages of --disk are `tuning` and `final` in a study, and otherwise `runs`; `obsolete` for runs that have left the
file or its search; `sweep` for the folder of that name; and `unlisted` for all else.

Following: a terminal is updated every 2 s, or less often with hundreds of running runs. Each curve spans its own
minimum to its maximum; losses are on a logarithmic scale, and `!` is not finite. A pipe or a file gets occasional plain
lines, and `--json` one object at the end. It exits with 0 when all runs have ended, even if some failed. Ctrl-C exits
with 130, and the runs continue.

SLURM is asked every 30 s, so a killed job may show as running for that long. If SLURM does not respond, `--follow`
waits up to ten minutes for runs that may have been requeued. A run's heartbeat counts as stale after 120 s by this
machine's clock.
""")

LOGS: Final = unwrap("""
It prints `logs/output.log`, which holds all attempts. In a sweep, that is everything that the ranks print. Under
`structlearn train` it is only structlearn's own lines, whatever `--progress` says.
""")

RETRY: Final = unwrap("""
It also resumes cancelled and promoted runs, and continues a TPE search that has no job left. Under halving, a run that
was cancelled or failed after a rung resumes only if it is still among the best there.

After a full disk, `retry` and `submit` refuse until there is room for the checkpoint that could not be written, and
queued jobs end with exit code 74. If the remaining runs have smaller checkpoints, delete `sweep/disk-full`.

After a purge, only `submit` restores a run's `config.yaml`, or a search's state in `sweep/`. Halving and TPE remember
their scores, so only the best setting's runs train again, and tables list the others as missing. If a model trains
again and ends with other weights, as on a GPU, all runs that descend from it start over.
""")

CANCEL: Final = unwrap("""
Running jobs get `resources.signal_s` plus 60 seconds to save. A plain `scancel` allows only SLURM's KillWait, often 30
s; such a job is not requeued either.

Without run ids, it also suspends promotions and new draws until `retry` or `submit`. With ids, it takes those runs out,
even paused ones, and the next best setting or a new draw takes their place.
""")

CLEAN: Final = unwrap("""
Records and states always stay. Even with `--all`, a run keeps its last checkpoint if halving has paused it, if another
variant has yet to start from its model, if the file of the unfinished sweep names its folder, or if it is shared with a
row that `--only` leaves out. The checkpoint of a shared beginning stays while a longer run waits for it. `clean` skips
runs that are unfinished or in use, anything behind a link, and runs whose newest checkpoint is damaged.

A trial counts as finished once it is obsolete or cancelled by its id. With `sweep.tuning.keep_models: false`, finished
trials lose their models without `--all`.

The exit code is 1 if something could not be removed. `--json` prints `bytes` (freed), `not_done` (a count) and `runs`,
each with `removed`, `kept`, `bytes`, `problem`, and `needed`: why `--all` would keep that checkpoint too.
""")

COLLECT: Final = unwrap("""
`report` and `structlearn.analysis.load` read the file as they read the folder. An earlier collected file is replaced
atomically.

Exit codes: 0, every run is done or paused, and its record is in the file. Runs that a search no longer needs, and
trials that you have cancelled by their ids, do not count. 1, a run or a record is missing, a TPE search has settings
left to draw, a tuned variant lacks a winner, or the file cannot be written. 2, bad usage.

`--json` prints `file`, `bytes`, the counts `runs` and `records`, `missing` (each with `id`, `label`, `state`, `record`
and `reason`), and `unknown`: folders that the sweep does not list, which are left out. With TPE it adds `undrawn`, and
with `tune`, `without_winner` and `given_up`.

With `--artifact` it adds `own_files`, their `code_bytes`, `possible_data` (those that may be data),
`left_out` (a reason for each file), `mentions` (the recorded
names in each file) and `gaps`: code or configurations that are lost, for which the exit code is 1 too.
""")

DOCTOR: Final = unwrap("""
The test job asks for two ranks, on two nodes where there are two. It checks that the ranks find each other, that
compute nodes see this folder, and whether flock holds between them. It measures latency and bandwidth for
`structlearn forecast`, and sends messages as the asynchronous exchanges do. Ctrl-C cancels it.

With GPUs, it has two ranks on each node if the sweep's ranks share nodes or, without a sweep, if the nodes have room.
It runs a small kernel on each GPU, and checks that each rank gets its own, and sees no more than the job holds.
""")

FORECAST: Final = unwrap("""
Throughput is not accuracy: more ranks make a larger global batch, and ranks that seldom exchange drift apart. The
advice is the column `auto`, which is what `exchange.name: auto` would choose under MPI, if no other key forbids it.

The other columns show runs that name their exchange. Each has a run's defaults, and those of
`--tau`, `--compress` and `--bucket-mb` that it accepts. As in a run, `--tau` alone turns compression off. With
`--accumulate` of 2 or more, the column `balance` shows sync with `balance: true`.

The model: sync waits for the last rank, and all-reduces each bucket. balance first shares out whole batches, at least
one for each rank. local_sgd all-reduces every tau steps, and also waits every fourth step to agree on stopping.
async_mean and gossip never wait, but send less often on a slow link. Compression sends fewer bytes, and adds the time
to encode and decode them.

It leaves out congested switches, faster links within a node, evaluations and checkpoints. It has been compared with up
to eight CPU ranks on one machine, and for the default compressions with two. The times of NCCL, of compression on a GPU
and of async_mean's rounds are estimates.

In the JSON, `exchanges` has the options of the columns. A row has the advice as a section in `auto_exchange`, its
`auto_reason`, and async_mean's `round_steps`. Its `take` is only the first of sync, persyn and gossip with 80 % of
their best throughput. The JSON calls local_sgd by its stored name, persyn.

The run should be one of a single rank on a compute node. With six epochs or more it also gives the spread. Options
override its values.
""")

REPORT: Final = unwrap(f"""
Settings: runs that differ only in their seed are one setting, shown as the mean ± the sample standard deviation of its
finished runs. On a logarithmic axis, bands span the seeds instead. Paused runs appear only in curves, `rungs` and
`effects`.

Ranking: by the runs' shared monitor, or else validation accuracy (in a regression, loss); ties go to the lower loss.
Without validation samples the test score decides. If `loss` differs between runs, the cross-entropy or mean squared
error is compared. A metric without a known direction needs `--metric NAME=min` or `NAME=max`.

In a study of several model sizes and training lengths, each of them has its own ranking and differences.
Each data set has its own ranking and figures, and each device its own front of times. Data files of the same name count
as one data set. An option of custom data separates data sets only if each of its values has several settings.

Files: `index.html` is self-contained. Beside it are tables (csv, md, tex) and figures (png, pdf), at most eight figures
of a kind. Earlier files are replaced, or named if they are outdated, but never removed. One that you have edited is
first copied to `replaced/`. In csv files, text that a spreadsheet would take for a formula gets a leading apostrophe.
All records are held in memory.

Sections: beside its lists of settings and runs, the page has each of these for which the records have data.

{describe_outputs("report")}

Studies: `structlearn paper --help` explains the results, the speed-ups and the sections on tuning. Trials are in those
on tuning, and in the list of runs, but in no other table or figure. `--only stage=tuning` compares the trials instead,
and `effects` then shows which tuned key matters.

Differences: the baseline's test score is subtracted seed by seed, with
Student's 95 % interval. `better` and `worse` stand where `paper` has a star: the difference is significant after Holm's
correction. Exactly equal differences are `unclear`, as is the lead of a setting that alone failed to learn at a seed;
only the csv file has that word, and the page gives the reason. The interval covers only the variation between seeds,
assumes that it is roughly normal, and is not corrected for multiple comparisons.
Without `--baseline`, settings are compared with the best one by validation. `--rows` and `--score` shape only the
results, the differences and the speed-ups.

Effects: each is the share of the variance of the settings' ranks that a key explains alone (a
first-order Sobol index). `matters` means that the share exceeds
a margin of about two jackknife standard errors, and with it reaches 5 %; `little`, that both together stay below 5 %.
Shares have no interval, and hold only for the searched range. They miss a key that acts only together with another, and
a cliff that fewer than two settings have met. Keys that always rise together are listed as `a & b`.

Fronts: size counts all parameters in training, with Alrao's heads. Inference times come from `evaluate` or `export`.
Fronts are chosen by
validation, so their test scores may step down. Each variant has its own line.
The page folds `pareto_size` if its front is that by FLOPs.

Keys: any key of the configuration, also in a list (`regularizers.0.strength`), `variant` or `ranks`.
`optimizer` is short for `optimizer.name`, and `lr` for the
one varying key that ends so. Conditions may also name `run`, `state` and results such as `parameters`, and may use
wildcards: `'model=vgg*'`. A value that no run has is an error. `--panel` also takes any name that a script has
logged.

A script counts with its best epoch if it is ranked by a validation score, and otherwise with its last values.
`--metric NAME=last` or `NAME=best` chooses, also after a direction, as in `reward=max,best`.

The file of `--options` has the flags as keys, such as `baseline: {{optimizer: sgd}}`. A flag replaces the file's entry,
but labels add up. `structlearn.analysis.report.report` takes the same keywords.
""")

PAPER: Final = unwrap(f"""
Files: `table.tex` and `figure.tex` are floats with captions, to input into a document that loads booktabs and graphicx.
`figure.pdf` is the drawing, and `table.csv` has the numbers. LaTeX must run in the current folder, or beside the folder
of an absolute `--out`. A table or figure that is too wide for a column spans both. `structlearn_files.json` lists the
files. Those that a later call does not renew are removed, or only named if you have edited them. An edited or unknown
file is copied to `replaced/` before it is replaced. These are the tables and figures:

{describe_outputs("paper")}

Cells: the mean ± the sample standard deviation over the finished seeds of one setting. If `--rows` and `--columns`
leave several settings for a cell, it has the best by validation, which the appendix names. It is an error if none has a
score to choose by. Each data set has its own columns. The figure has a line for each row, and a panel for each data set
and each value of `--columns`. A script's key such as `dataset`, `task` or `env` separates data sets; for another key,
give `--columns`.
Keys that change the data, such as `data.partition`, are never chosen by validation: each value gets a column. A list
such as `regularizers` stands for the names of its entries, as in `--only regularizers=dropout`.

Baseline: with `--baseline variant=AdamW`, `differences.tex` has each row's scores minus the baseline's, paired by seed,
with 95 % intervals. A star is significant after Holm's correction for the whole table. `speedup.tex` has the baseline's
cost to its own final validation score, over each row's cost to that score. It compares rising fits of the curves, and
stops short of their noise. `--x` chooses the cost, by default steps. With several columns, the last is their geometric
mean. Both have a csv file. If several rows match, the best by validation is the baseline of its column.

CSV files: `differences.csv` and `speedup.csv` have a line for each `setting` and `column`, with the `score`, the
`baseline`, and the interval from `low` to `high`. The first adds `difference`, in which accuracies are fractions,
`seeds`, `p`, `p_holm`, `leader_failed` and `significant`, which is the star. The second adds `speedup`, its `cost`, the
mean `target`, the number of `runs`, and how many of them `never` arrived or were compared `at_first_evaluation`.

Tuning: of a sweep with `tune`, only final runs are in cells and curves. `tuning.tex` has the chosen values, the trials
that have ended, and their training hours. `tuned_values.tex` draws each trial's validation score against its values.
`expected_best.tex` draws the mean of the best validation score among n trials that are drawn with replacement
(Dodge 2019). A diverged trial uses up a draw, and counts as the worst score of its method on that data set. Open,
failed and cancelled trials are left out. For a climb, it draws the best score so far after each round instead.
Each has a csv file, in which an untuned method has 0 trials. Beside trials on a proxy, untuned methods are left out.
By default, these figures are 17 cm wide if they have more than two panels. More than 12 panels make several figures.
If runs start from another variant's models, each cost is shown again as a total that includes that first training.

Ladders: if a sweep lists several values of `tokens`, each size and length is compared on its own, also by `report`. A
table has a row for each variant, a column for each length, and a block for each size, without a geometric mean. Runs
with `tokens` and a single length have a column for each size. A size is a value of the `model` keys that the sweep
lists for a variant. `compute.tex` draws the first score against the training FLOPs, for all sizes. Curves of runs with
`tokens` are drawn against tokens. Sizes and lengths that share their trials share a row of `tuning.tex`.
A key that `--rows`, `--baseline` or `--against` names stays in the rows, and `--columns` replaces
the layout; `--against tokens` or `steps` keeps it. `--rows variant` takes the best of other keys, such as the rate, in
each cell. Lengths in `steps` or `epochs`, and a script's, make a ladder if the baseline has several and there is no
`--rows`, with `--baseline` and `--against tokens` or `steps`, or if `--against` names one of these two that is not
their key. A script's sizes are the other listed keys that all variants have, except usual ones of a method, such as
`lr`. Runs of several sweeps, or from before version 0.6.0, have no record of their ladder. Their sizes are inferred
from the keys that vary, their `epochs` are no lengths, and only `tokens` make a ladder without `--against`.

Finished runs: in a ladder, `--baseline variant=AdamW --against tokens` adds `speedup_finished.tex`: the tokens that the
baseline needs for a run's first score of the table, over the tokens that this run took (Wen et al. 2025). The terminal
then shows only this table. `--against steps` counts steps, and `tokens.per_parameter` tokens. Costs are counted; a
script's key stands in for those that it has not logged. The baseline's score is interpolated on a monotone cubic in the
logarithm of its cost, between its finished runs of the same size and seed. That needs three lengths; with two, the
speed-up is too high, and its interval is wider. Nothing is extrapolated: beyond the baseline's runs, a cell has a bound
such as `> 1.00`, without an interval, and a dash if its seeds lie beyond both ends. The csv file has the columns of
`speedup.csv`. A bound has no `speedup`, and is its `low` or `high`. `never` counts the seeds that failed to learn,
`at_first_evaluation` those that end worse than the baseline's shortest run, and `target` is the row's mean score.

Size: if variants differ in size, `size.tex` draws the first score of `--score`, or else the test score, against the
parameters, or against `flops` or `units` if `--score` names those first. `flops` are those of one forward pass of one
sample. A line joins each variant's Pareto front, which validation chooses.

Units: a run that prunes has the scores `widths`, with a column for each prunable layer of its selected model; `units`,
their sum; and `unit_epochs`, the units that were left after each epoch, summed over the whole training.

Against: with `--against KEY`, `against.tex` draws each score of the table against that key, in at most 24 panels. Rows
that differ only in it make a line. Lists such as [64, N] or [N, N] count as N. A row without a number is horizontal.

Costs: `--x` and `--score` take `samples`, `tokens`, `network_bytes` and `train_seconds`, which a run counts over all
its ranks and attempts. `train_seconds` omits evaluations, checkpoints and compilation, and `seconds` includes them.
`network_bytes` is what travels under any exchange, while `bytes_sent` counts the values of an all-reduce once. A script
must log the first four with its scores. For a run that began before version 0.5.0 they are estimated or unknown, and
the caption says so. With one of them as `--x`, `tuning.tex` gives that cost of the trials, too.

Compute: `--x compute` and `--score compute` are the FLOPs of training, on a logarithmic axis: 3 times the recorded
forward FLOPs for each training sample, as a backward pass costs two forward passes. A multiply-add is two FLOPs. Matrix
products, FFTs and convolutions count, also the output layer's, and attention as if it had no mask. The optimizer,
second passes, recomputation, a teacher and evaluations are left out. Frozen and masked weights count in full. Your own
sequences count by their tokens, without padding, each with the FLOPs of a position of the first samples; before version
0.6.0, all count as long as those. In a run that prunes, samples count with the model's size at the evaluation before
them, or at the first one. A script must log `compute` itself.

Reach: `--reach` adds the cost of `--x`, by default seconds, until the first evaluation that is at least as good as the
value. Without NAME, the score is the one that ranks settings. A run that failed to learn never reaches it.
Only a model that could be the run's result counts: one after its last cut, at its last size, or within the average of
`swa`. With `pruning.fine_tuning: false`, the models during pruning count too. A cell such as
`12.3 ± 0.4 (2 of 3)` has the mean of the seeds that got there.

Bold: the best mean of a column as it is printed, with ties. That is no test of significance; `report` has intervals.
Nothing is bold if a score's direction is unknown, or if the runs minimize different losses and the score is that loss.

Labels: names are plain text, and no LaTeX. For symbols, write Unicode, as in `--label 'variant:Adam=Adam-β₂'`. Greek
letters, subscripts and superscripts compile with pdflatex.

Scores: in `--score` and `--curve`, `DATA=NAME` is for one data set, as in `mnist=test_accuracy,text=test_perplexity`.
DATA is its name, its label or its file's name. The other data sets get the scores without DATA, or else their default.

Curves by step: `--curve` takes each column of the record's /steps, which `record.every_steps` or a script fills. If a
script has logged NAME by epoch too, `steps/NAME` is the one by step. A faint line behind `loss` and `gradient_norm` has
the largest value of any step and seed. A line of more than 2,000 points is smoothed, and its faint line keeps the
extremes.

Ranks: `--curve consensus` draws the distance between the ranks' models, and writes its points to `figure.csv`. If a
value of your own has that name, give `ranks/consensus`. `--score` takes `test_accuracy_rank_mean` and
`test_accuracy_rank_worst` for the ranks' own last models, and likewise for `valid_accuracy` and the two losses.

A caption says what the numbers and marks are, which seeds they have, and at most two reasons to doubt a row's lead,
such as a longer training. `appendix.tex` is a section with the rest: fixed values, searches, winners, seeds, hardware,
versions, compute, omissions and assumptions. Standard error has a `warning:` for each fact that can change a
conclusion, and then a `note:` for other facts and for advice. Keys, conditions and the ranking are those of `report`.

Appendix: it omits secrets, users, hosts and options without effect, and keeps only the last part of a path. Its total
compute includes the runs that `--only` leaves out, but not those that were replaced or started over. For a search
without `tune`, state the sampler yourself, since no record has it. If the folder has your own `appendix.tex`, it is
written as `appendix_generated.tex`.

`--answer last` changes no winner, and keeps a run in the mean that has fallen back to chance. To choose by the last
epoch too, submit the file with `answer: last`.
""")

SIGNAL: Final = unwrap("""
It passes 8 to 256 training samples through the initial model on the CPU, and does not touch the run's folder. It uses
`seed`, `data`, `model`, `pruning` and `sparsity`, but no regularizers. In a sweep file it ignores `sweep`.

Columns: `q` is the mean square of a layer's outputs, and should be similar in all hidden layers. `chi` is the squared
gradient at these outputs over that at the next layer's, and should be about 1 except in the last layer. Beside
shortcuts, only its product over a block matters. `correlation` is the mean cosine between the outputs of two samples,
and should stay below 1. `gradient` is the norm of the weights' gradient, and should not drift by orders of magnitude.

It warns if `q` or the squared gradient changes more than 100-fold from the first hidden layer to the last, if the
correlation ends above 0.99, or if a layer has no gradient. If at least half of the layers are normalized, the initial
scale hardly matters, and gradients may change a millionfold. Warnings do not change the exit code.
""")

LANDSCAPE: Final = unwrap("""
A point costs a pass over the samples, so try `--points 11 --samples 500` first. `--points` takes 2 to 501. It writes
landscape.h5, .png and .pdf. The folder's name hashes the options and the runs' configurations.

Slices: around one run, two Gaussian directions, scaled so that each unit's part is as long as its weights (Li 2018).
Biases, normalizations and zero weights do not move. Two runs are at 0 and 1 of a line. With three, the first is at
(0, 0) and the second at (1, 0), and the axes are orthogonal with one scale. `--bend` trains the middle point of two
straight segments (Garipov 2018), on the first run's batches, with a rate that decays to 0.

Runs: each needs its checkpoint, its data and any custom code. The model is the one that `export` writes. The loss and
the samples are the first run's, without penalties or augmentation. Runs must have the same layers, widths, code and
kind of data; their methods may differ. Other seeds have other splits, so use `--part test` if the test split is fixed.

BatchNorm: `anew` recomputes statistics on training samples, except in layers that train in evaluation mode. Between
runs, `kept` interpolates them, which fits no point but the runs themselves.

Ranks: faster ranks take more points. Rank 0 writes the file, and trains a bent path alone. `--compute.deadline_s` must
exceed the time of one point. Samples stay on the GPU if they fit, and otherwise in up to a quarter of the host's
memory. On one kind of CPU with the same threads per rank, results are bit-identical for any number of ranks.

Stopping: SIGTERM, SIGUSR1 and Ctrl-C stop it after the current batch, with exit code 75. A killed rank ends the others,
and loses about ten points per rank, or 30 s of a path's training. It resumes with any number of ranks.

`--json` has `state`, `folder`, `file`, `figures`, the options, `runs` (each with `place`, `loss` and `accuracy`), and
the grid's `lowest`, `highest` and `not_finite`. With points between two runs, it adds `barrier` and `bent_barrier`: the
highest loss between the runs minus the higher of theirs.
""")

ABLATE: Final = unwrap("""
This is algorithm 2 of Wolinski 2020. One hidden layer at a time keeps only the units whose rates lie in an interval.
The interval shrinks by a factor of two in each step, from the end that costs less validation accuracy. The other units
get one of three fillings: zeros, noise, or their initial weights. Nothing is retrained, and the run is not changed.
Unless `optimizer.clip_units` is null, the rates are upper limits.

With the default rates, each layer takes up to 120 evaluations, on a GPU if there is one. The model must be a built-in
classifier, trained from scratch and without pruning. Its initial weights are drawn again from the run's seed, so use
the installation that trained it.

The csv file has a row for each `layer` (numbered in `place`), `filling` and `step`: the interval from `low` to `high`,
the `units` in it, the `accuracy`, and the percentage points that are `lost`.
""")

SPECTRUM: Final = unwrap("""
For each layer it prints the features, how many are dead (constant), the sample's rank, the largest eigenvalue before
and after correction, the trace, and the number of directions that hold 90 % of it. The reference of
`structlearn.spectrum` says when to distrust the estimates. The run's folder is not changed.

It uses the run's final model in evaluation mode and float32, on a GPU if there is one. Samples are not augmented.
Gradients are those of the run's loss, without penalties and regularizers. `--layer all` is the whole model.

In a sparse run, zero weights count as dead, and stay fixed for the Hessian. With Alrao, gradients include all heads,
and `head` has no activations. A regression uses standardized targets. In a text, a sample is one sequence, from a zero
state.

`--numbers` writes the columns `layer`, `index`, `count`, `sample` and `estimate`. Equal eigenvalues beyond the rank
share a row, and `count` is their number. In `--json`, `layers` has the printed numbers, `warnings`, and these lists.

`--hessian` draws no figure. Its largest eigenvalue is the sharpness: near these weights, gradient descent is stable for
learning rates below 2 divided by it.
""")

EVALUATE: Final = unwrap("""
The scores are the run's loss and metrics, on all held-out samples, whatever `evaluation.samples` says; of a stream, on
those that the run read. A task that draws random numbers gets a fixed seed, so its scores differ a little from the
run's. For a sweep, all finished runs are evaluated in turn, or those that --only selects. Trials without a model
are left out.

Further metrics: --metrics takes names between commas, or a list as the key `metrics` does, with options and your own
functions. One with the name of a metric of the run replaces it in the output.

Stored scores: with --metrics, other data or --answer last, each run's `scores.json` gets the scores that its record
lacks, for `paper`, `report` and `collect`. Those on other data have names of their own, such as
`test_accuracy_on_sketch`. If `evaluation.samples` has limited a run's scores, the file always gets those of the whole
splits, for each of its sizes, and tables and `status` then show these. The record stays as it is, and
the scores of ensembles are only printed.
A stored score belongs to one model, so repeat `evaluate`, and any `collect`, after you add seeds or train a run again.
To correct a metric that the training has recorded, give it an `alias`. --answer last needs the last weights, which some
runs, such as those of local SGD, have not kept.

Other data: --data PATH is short for --data.root PATH. They are normalized as in training. Classes and columns are
matched by name, and an unknown class is an error. Their validation and test splits are scored; without such splits, all
samples are the test.

Inference time: the model is timed as it is exported, in torch and float32, on a GPU if there is one, else on one
thread. Set `CUDA_VISIBLE_DEVICES=` to time the CPU. The time is that of the fastest call within 0.2 s, for one sample
and for 256. A CPU gets no batch if a sample takes more than 20 ms or has over 65,536 inputs or outputs. Compare tiny
models by the batch, and time a whole sweep at once on an idle machine. The result replaces `inference.json` in the
run's folder, except with --data or an earlier --size.

Ensembles average probabilities, or the outputs of a regression. No sample is scored that a member was trained on. If
the seed splits the data, only the shared test samples remain: of a 20 % split, 4 % of the data for two seeds and 0.8 %
for three. With --data, edited copies of training samples are not recognized, nor samples of data whose inputs often
repeat.

Members may differ in model, pruning and optimizer. They must agree in task, loss, classes, columns and input shape;
with padded batches also in batch size. Custom tasks are refused. For a model with its own loss, the cross-entropy or
the squared error is reported. If one member has no `data.carry`, none carries its state. Members run one at a time, and
their sum is kept in `TMPDIR`: 4 bytes per class and sample, or 8 per label or regression target. An ensemble is not
timed or exported.
""")

PREDICT: Final = unwrap("""
Inputs are like the run's data: a table, an .npz file with the array `x`, an image, a folder of images, a table of their
paths, or a packed file. A run on dicts, streams or collated batches takes a .jsonl file with a sample on each line, or
an .npz file with an array for each key. These go through `data.collate`, with placeholders if it needs targets.

The output has a row for each sample, in order, and is written batch by batch. Its columns are `sample`; `target`, for
the run's own samples; and by task:

classification, sequence: `class` and `probability`. A causal language model predicts the next token.

regression: `prediction`, in the units of the targets.

multilabel: `prediction` (0 or 1) and `probability`, for each label.

segmentation: `mask`, only in .npz.

A custom task: the result of its `predict`, else of the model. A tensor is `prediction`, a tuple `prediction_0` and so
on, and a dict keeps its keys.

Shorter rows, and positions where `attention_mask` is 0, are padded with empty text, nan or -100. In a .csv file, text
that a spreadsheet would take for a formula gets an apostrophe.

In a table, columns are matched by name and unknown ones ignored. Empty rows, repeated rows and totals are predicted,
too. Titles, units and comments are skipped, and so are blank lines if there are several columns. Text in a numeric
column is an error, unless `data.missing` listed it in training.

For ensembles, see `structlearn evaluate --help`.
""")

EXPORT: Final = unwrap("""
Pruned units are removed, and BatchNorms and the methods' scalings are folded into the weights. The file takes batches
of any size, and loads without structlearn. Inputs must be normalized by the mean and std in its metadata. Writing it
needs the extra "export".

A model with several inputs keeps their names, and returns only its logits; without logits, all its tensors. Lengths are
dynamic for text, recurrent models, segmentation, dicts, streams and collated batches, if the trace allows it. The file
is also tried on other lengths and on one sample, and its inputs are printed. Packed sequences need onnx. A custom task
exports its first call of the model; if it calls only parts of the model, only safetensors works.

The file is written only if, on the CPU, its outputs are within 0.1 % of the model's largest output (more for 16-bit
weights). ONNX values cannot be compared for a model that draws random numbers in evaluation. Autocast is not exported,
so under bfloat16 a nearly tied prediction may differ from evaluate's. Of Alrao, only the best head is kept.
Of variational, only the mean weights are kept, and custom regularizers are removed. A note says what that changes.
An export to safetensors does not time a model of 256 tokens or more; evaluate does.

A BatchNorm stays if it or its layer has a hook, a parametrization, its own forward, 16-bit weights or other uses.
ShrinkNets' switches on such layers stay in pt2 and onnx, and safetensors is refused.
All BatchNorms stay in a custom model on dicts, streams or collated batches, with a custom task, or for multilabel or
segmentation, and in models of transformers and peft, so that `load_state_dict` works.

--format transformers --out FOLDER writes `llama` as `LlamaForCausalLM`, `gpt` as `GPT2LMHeadModel`, and a model of
transformers as itself. It needs that package, and gives an error unless `from_pretrained` reproduces the outputs. The
activations elu, selu and maxmin are refused, and so are blocks that pruning has left unequal. An earlier export in the
folder is replaced, another model or `config.json` there is an error, and other files stay.

`llama` and `gpt` get no tokenizer, special tokens or dropout. GPT-2 has no bias in its output layer, so that of `gpt`
is folded into this layer and the last LayerNorm. That keeps the logits, but unties the layer from the embedding, and
turns 16-bit weights into float32.

For a model of transformers, --out FOLDER/model.safetensors also writes `config.json`, with the data's class names, if
`from_pretrained` then gives the same outputs. A wrapper that only forwards to it is removed, and the adapters of peft
are merged; --out FOLDER/adapter_model.safetensors writes them for peft instead. The tokenizer or processor that the
model came with goes into the folder, unless you have saved one there; for a single file, into `FILE.preprocessor`.
`structlearn.load_pruned` loads other pruned models whose BatchNorms stay. ONNX weights of about 2 GiB or more go to
`FILE.onnx.data`, which must stay beside the file.

Prompts that peft has learned cannot be merged, so they always need peft. If an adapter's original base model has other
weights or class names than the run's, the run's base model is written to `FOLDER/adapter_base`.

--int8 quantizes statically with ONNX Runtime (QDQ format); inputs and outputs stay float32. Weights of linear and
convolutional layers get 7 bits and a scale per channel, so that sums do not overflow without VNNI. Activations get 8
bits over their range on 512 training samples. All inputs share one scale, so a column with outliers coarsens the
others. Outputs of linear layers, embeddings, normalizations, softmax and recurrent layers stay float32. Both files are
scored, without `data.carry`, and timed on one thread. The int8 file is written even if it is worse. Custom tasks and
weights of 2 GiB or more are refused. Embedding tables with at least 4 columns get 8 bits and a scale per row.
""")

DATA_PACK: Final = unwrap("""
A cluster's file system reads one large file much faster than many small ones. The file gives the same samples as its
source: use it as `data.root`, and see `data.stage`. Packing uses all cores, writes `FILE.part` until it is done, and
leaves out and lists unreadable images. A packed file can be packed again.

--size and --quality write JPEG, upright, at quality 90 by default. With --size, a JPEG that is small enough is kept.
With --quality alone, a JPEG is kept if it would grow. Images of more than 8 bits keep their depth, as PNG or TIFF.
""")

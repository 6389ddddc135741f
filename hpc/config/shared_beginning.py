"""Which runs have the same beginning, and where it ends. It needs no torch, so that a sweep's plan can ask, too.

## Shared beginnings

Runs of a sweep that differ only in `epochs`, `steps` or `tokens` train their common beginning once. Under the
schedule `wsd`, that is all before the shorter run's decay. Under `constant`, and so with `auto`, it is the whole
shorter run, or all but its last step if it ends between two regular evaluations. The shorter run keeps a checkpoint of
that step, and the next longer one resumes from there. On CPUs it ends with the same weights and the same result, bit
for bit, as if it had trained alone. Its costs are those of a whole run, and its attribute `shared_beginning` has the
part that it has not spent itself. A longer length can be added later.

**Sharing saves compute, and can cost time.** A run waits for the end of the next shorter one, even on an idle cluster.
If it asks for other resources, its job enters the queue only then. `submit --dry-run` gives the saving and the delay,
and `status` names the run that a pending one waits for. With `sweep.share_beginnings: false`, all lengths train
separately, and keep their ids.

The longer run takes over the evaluations of the shorter one. The default of `evaluation.every_steps` follows the
length, so give that key if the length is in `steps` or `tokens`:

| the lengths have | `answer: best` | `answer: last` |
|---|---|---|
| `epochs`, or equal `evaluation.every_steps` | shared, with the curves of separate runs | the same |
| different `evaluation.every_steps` | not shared | shared, but the curves begin with the shorter runs' evaluations |

In the last case, what is read from the curves, such as `speedup.tex`, depends on the shorter runs. A run with such
evaluations trains again if you change its `answer` to `best`. It takes no beginning that reaches into its last epoch.

Runs also train separately if anything else that changes the weights may depend on the length, or on the steps at which
they are evaluated. `submit --dry-run` names the key. It can be:

- another schedule, or a warm-up that is a share of the length;
- with `steps` or `tokens`, a key that counts epochs: `warmup_epochs`, `drop_heads_after` or `binarize_after`;
- a `pruning` that removes units, `sparsity`, `swa`, `early_stopping` or an automatic strength;
- a callback, or a regularizer or exchange of your own, since these can read the length;
- an exchange other than `sync` and `local_sgd`, `balance: true`, or `compute.fault_tolerance`;
- halving or TPE.

An optimizer of your own shares, unless it is an `OptimizerMethod`, which can read the length. Only the ranks see that
class, so its runs still wait for each other, unless you switch sharing off.

The checkpoint only saves time. A run takes that of an even shorter run, or begins at its first step, if the checkpoint
is gone or damaged, or if the shorter run had other data, starting weights, ranks or code of yours. The same holds if
that run has diverged, was resumed with other keys, has trained before a correction of structlearn, or has drawn from
torch's random generator in an evaluation. A custom model or task must not change its own state in an evaluation in any
other way. As for any resume, all state that its training depends on, such as a counter of steps, must be in its
`state_dict`.

A checkpoint from before the run's end is kept in addition to `checkpoint.keep`. `clean` keeps it only while a longer
run waits.
"""

import json
import math
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from structlearn.arguments.selected_epoch import Table
from structlearn.hpc.config.checks.training_checks import auto_strength_keys
from structlearn.hpc.config.run_config import LENGTH_KEYS, Config
from structlearn.hpc.config.run_length import RunLength, with_known_steps
from structlearn.hpc.config.sections.evaluation import EVERY_STEPS_KEY
from structlearn.hpc.config.sections.lr_schedule import WsdSchedule
from structlearn.hpc.config.sections.model import BuiltinModel
from structlearn.hpc.config.sections.tokens import TokensPerParameter
from structlearn.hpc.run_folder import MANIFEST_FILE, complete_checkpoints
from structlearn.methods.facts import LengthFacts

SHORTER_RUNS_VARIABLE: Final = "STRUCTLEARN_SHORTER_RUNS"
"""A job sets this for a run that may share its beginning: the folder names of its shorter runs, separated by spaces."""
MANIFEST_KEY: Final = "beginning"
"""The entry of a manifest that marks its checkpoint as a beginning. Runs with the same value have the same one."""
OTHER_EVALUATIONS: Final = "other_evaluations"
"""The entry of a record's `shared_beginning` that says whether the run alone would have had other rows."""


class Beginning(NamedTuple):
    """A checkpoint from which longer runs with the same `key` can resume."""

    step: int
    key: str
    folder: Path


def find_length_dependence(config: Config) -> Iterator[str]:
    """Yield each key by which the first steps may depend on the run's length, on its evaluations, or on timing."""
    counts_steps = config.length_key != "epochs"
    sections: dict[str, object] = {"schedule": config.schedule, **config.method_sections}
    sections |= {"ema": config.ema, "swa": config.swa, "early_stopping": config.early_stopping}
    sections |= {f"callbacks.{number}": callback for number, callback in enumerate(config.callbacks)}
    for key, section in sections.items():
        # The class is asked, because a custom section has the user's options as attributes.
        if isinstance(section, LengthFacts) and not type(section).depends_on_length:
            yield from (f"{key}.{option}" for option in section.length_dependent_options(counts_steps=counts_steps))
        elif section is not None:
            name = getattr(section, "name", "")
            yield f"{key}.name: {name}" if name else key
    yield from auto_strength_keys(config)
    if counts_steps and isinstance(config.model, BuiltinModel) and config.model.binarize_after:
        yield "model.binarize_after"
    if config.compute.fault_tolerance != "none":
        yield "compute.fault_tolerance"


def given_length(config: Config) -> tuple[str, float]:
    """Return the dotted key that gives a run's length, and its value."""
    if isinstance(config.tokens, TokensPerParameter):
        return "tokens.per_parameter", config.tokens.per_parameter
    return config.length_key, getattr(config, config.length_key)


def identity_without_length(config: Config, identity: Mapping[str, Any]) -> dict[str, Any]:
    """Return what runs must agree in to have the same beginning. Its checkpoint also has the selected model."""
    values = {key: value for key, value in identity.items() if key.partition(".")[0] not in LENGTH_KEYS}
    values.pop(EVERY_STEPS_KEY, None)
    return values | {"length": given_length(config)[0], "answer": config.answer}


def evaluation_interval(config: Config, ranks: int) -> str:
    """Return a text that is equal for lengths that are sure to be evaluated at the same steps."""
    if config.length_key == "epochs":
        return "epoch"
    every_steps = with_known_steps(config, ranks).evaluation.every_steps
    return str(every_steps or given_length(config))  # with tokens.per_parameter, only the ranks know the default


def last_shared_step(config: Config, steps: int) -> int:
    """Return how many of its `steps` a run has in common with all longer ones. Its `tokens` must have become steps."""
    evaluation, schedule = config.evaluation, config.schedule
    # A run is always evaluated at its end, but a longer one only if that step is a regular one.
    ends_regularly = steps % (evaluation.every_steps or 1) == 0 and config.epochs % evaluation.every_epochs == 0
    last = steps if ends_regularly else steps - 1
    return max(0, min(last, schedule.decay_start(steps))) if isinstance(schedule, WsdSchedule) else last


def has_own_evaluations(config: Config, length: RunLength, step: int, epochs: Table) -> bool:
    """Return whether a run would itself have these rows of /epochs after `step` steps, which are not all it has."""
    if list(epochs["step"]) != list(range(length.steps_per_epoch, step + 1, length.steps_per_epoch)):
        return False
    losses = enumerate(zip(epochs["valid_loss"], epochs["test_loss"], strict=True), 1)
    return all(all(map(math.isnan, pair)) for epoch, pair in losses if epoch % config.evaluation.every_epochs)


def gives_same_result(config: Config, length: RunLength, step: int, epochs: Table) -> bool:
    """Return whether a run that resumes at `step` with these rows of /epochs gets the result that it would alone."""
    if has_own_evaluations(config, length, step, epochs):
        return True
    # The last row's training loss is the mean over its epoch, which must therefore begin at the right step.
    start = length.epoch_start(length.epochs - 1)
    return config.answer == "last" and (step < start or list(epochs["step"][-1:]) == [start])


def requested_shorter_runs(run_dir: Path) -> list[Path] | None:
    """Return the folders of the shorter runs that a job has named; None if this run is not to share its beginning."""
    names = os.environ.get(SHORTER_RUNS_VARIABLE)
    return None if names is None else [run_dir.absolute().with_name(name) for name in names.split()]


def list_beginnings(run_dir: Path) -> list[Beginning]:
    """Return the checkpoints that a run keeps for longer ones. They are not checked for damage."""
    found = []
    for folder in complete_checkpoints(run_dir):
        with suppress(OSError, ValueError, LookupError, TypeError):
            manifest = json.loads((folder / MANIFEST_FILE).read_bytes())["manifest"]
            found.append(Beginning(int(manifest["step"]), manifest[MANIFEST_KEY], folder))
    return found

"""Which runs have the same beginning, and where it ends. It needs no torch, so that a sweep's plan can ask, too.

## Shared beginnings

Runs of a sweep that differ only in `epochs`, `steps` or `tokens` train their common beginning once. Under the
schedule `wsd`, that is all before the shorter run's decay. Under `constant`, and so with `auto`, it is the whole
shorter run. The shorter run keeps a checkpoint of that step, and the next longer one waits for it and resumes from
there. On CPUs it ends with the same weights, bit for bit, as if it had trained alone. A longer length can be added
later.

The longer run's record has the evaluations of the shorter ones, and then its own; `answer: best` selects among all of
them. Its costs are those of a whole run, and its attribute `shared_beginning` has the part that it has not spent
itself.

Runs train separately if anything else that changes the weights may depend on the length, or on the steps at which
they are evaluated. `submit --dry-run` names the key. It can be:

- another schedule, or a warm-up that is a share of the length;
- with `steps` or `tokens`, a key that counts epochs: `warmup_epochs`, `drop_heads_after` or `binarize_after`;
- `pruning`, `sparsity`, `swa`, `early_stopping` or an automatic strength;
- a callback, or a regularizer or exchange of your own, since these can read the length;
- an exchange or a `balance` that depends on timing, or `compute.fault_tolerance`;
- halving or TPE.

The checkpoint only saves time. A run takes that of an even shorter run, or begins at its first step, if the checkpoint
is gone or damaged, or if the shorter run had other data, starting weights, ranks or code of yours. The same holds if
that run has diverged, was resumed with other keys, or has drawn from torch's random generator in an evaluation. A
custom model or task must not change its own state in an evaluation in any other way. As for any resume, all state that
its training depends on, such as a counter of steps, must be in its `state_dict`.

Under `wsd`, the checkpoint is kept in addition to `checkpoint.keep`. `clean` keeps it only while a longer run waits.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from structlearn.hpc.config.checks.training_checks import auto_strength_keys
from structlearn.hpc.config.run_config import LENGTH_KEYS, Config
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


def last_shared_step(config: Config, steps: int) -> int:
    """Return how many of its `steps` a run has in common with all longer ones."""
    schedule = config.schedule
    return max(0, schedule.decay_start(steps)) if isinstance(schedule, WsdSchedule) else steps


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

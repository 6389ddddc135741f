"""What ``submit --dry-run`` says of runs that differ only in their length: what they save, or why they cannot."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.run_length import known_steps
from structlearn.hpc.config.sections.lr_schedule import WsdSchedule
from structlearn.hpc.config.shared_beginning import (
    find_length_dependence,
    given_length,
    identity_without_length,
    last_shared_step,
)
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.search.proposed import Submitted


def describe_shared_beginnings(file: Submitted) -> Iterator[str]:
    """Yield a sentence for each set of lengths among the file's results."""
    sweep = file.source.file.sweep
    results = [run for run in file.runs if not (run.variant and run.variant.stage == "tuning")]
    searched = {id(run) for run in file.finals}
    groups = defaultdict[str, dict[float, SweepRun]](dict)
    for run in (*results, *file.finals):
        if isinstance(run, SweepRun):
            identity = identity_without_length(run.config, run.identity()) | {"ranks": run.resources.ranks}
            groups[hash_identity(identity)][given_length(run.config)[1]] = run
    sentences = []
    for by_length in groups.values():
        if len(by_length) < 2:
            continue
        runs = [by_length[length] for length in sorted(by_length)]
        subject = f"runs that differ only in {given_length(runs[0].config)[0]}"
        if sweep.halving or sweep.sampler == "tpe":
            sentence = f"{subject} train separately, because of sweep.{'halving' if sweep.halving else 'sampler'}"
        elif key := next(find_length_dependence(runs[0].config), ""):
            sentence = f"{subject} train separately, because of {key}"
        else:
            condition = ", if their tuned values agree" if id(runs[0]) in searched else ""
            sentence = f"{subject} share their beginning{condition}{_describe_saving(runs)}"
        sentences.append(sentence)
    yield from dict.fromkeys(sentences)


def _describe_saving(runs: Sequence[SweepRun]) -> str:
    """Return what these runs, from the shortest to the longest, cost together; nothing if only their ranks can tell."""
    lengths = [given_length(run.config)[1] for run in runs]
    saved = 0.0
    for shorter in runs[:-1]:
        share = _shared_fraction(shorter)
        if share is None:
            return ""
        saved += share * given_length(shorter.config)[1]
    return f": {len(runs)} lengths take {1 - saved / sum(lengths):.2f} of the steps of separate runs"


def _shared_fraction(run: SweepRun) -> float | None:
    schedule, steps = run.config.schedule, known_steps(run.config, run.resources.ranks)
    if steps is not None:
        return last_shared_step(run.config, steps) / steps
    if not isinstance(schedule, WsdSchedule):
        return 1.0
    return None if schedule.decay_steps else 1 - schedule.decay_fraction

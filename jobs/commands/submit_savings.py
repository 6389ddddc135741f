"""What ``submit --dry-run`` says of runs that differ only in their length: what sharing saves and costs."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.run_length import known_steps
from structlearn.hpc.config.sections.evaluation import EVERY_STEPS_KEY
from structlearn.hpc.config.sections.lr_schedule import WsdSchedule
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.shared_beginning import (
    evaluation_interval,
    find_length_dependence,
    given_length,
    identity_without_length,
    last_shared_step,
)
from structlearn.jobs.sweep.file.sweep_section import Sweep
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.search.proposed import Submitted


def describe_shared_beginnings(file: Submitted) -> Iterator[str]:
    """Yield sentences about each set of lengths among the file's results."""
    sweep = file.source.file.sweep
    results = [run for run in file.runs if not (run.variant and run.variant.stage == "tuning")]
    searched = {id(run) for run in file.finals}
    groups = defaultdict[str, dict[float, SweepRun]](dict)
    for run in (*results, *file.finals):
        if isinstance(run, SweepRun):
            identity = identity_without_length(run.config, run.identity()) | {"ranks": run.resources.ranks}
            groups[hash_identity(identity)][given_length(run.config)[1]] = run
    sentences: list[str] = []
    for by_length in groups.values():
        if len(by_length) > 1:
            runs = [by_length[length] for length in sorted(by_length)]
            sentences += _describe_lengths(runs, sweep, is_searched=id(runs[0]) in searched)
    yield from dict.fromkeys(sentences)


def _describe_lengths(runs: Sequence[SweepRun], sweep: Sweep, *, is_searched: bool) -> Iterator[str]:
    """Yield the sentences about the lengths of one setting, which are given from the shortest to the longest."""
    config = runs[0].config
    subject = f"runs that differ only in {given_length(config)[0]}"
    of_sweep = {
        "sweep.share_beginnings: false": not sweep.share_beginnings,
        "sweep.halving": bool(sweep.halving),
        "sweep.sampler": sweep.sampler == "tpe",
    }
    obstacles = [key for key, is_set in of_sweep.items() if is_set] + list(find_length_dependence(config))
    if obstacles:
        yield f"{subject} train separately, because of {obstacles[0]}"
        return
    chains = defaultdict[str, list[SweepRun]](list)
    for run in runs:
        chains[run.training.beginning].append(run)
    if len(chains) < len(runs):
        condition = ", if their tuned values agree" if is_searched else ""
        if isinstance(config.optimizer, CustomOptimizer) and not config.optimizer.name.startswith("torch."):
            condition += f", unless optimizer.name: {config.optimizer.name} is an OptimizerMethod"
        saving, delay = _describe_trade(list(chains.values()))
        yield f"{subject} share their beginning{condition}{saving}"
        yield (
            f"lengths that share train one after the other, which on an idle cluster {delay}; "
            f"sweep.share_beginnings: false trains them side by side"
        )
    if len(chains) > 1:
        yield (
            f"{subject} train separately where their {EVERY_STEPS_KEY} differs, because of answer: best; to share "
            f"their beginning, give all the same {EVERY_STEPS_KEY}"
        )
    elif len({evaluation_interval(run.config, run.resources.ranks) for run in runs}) > 1:
        yield (
            f"a longer run's curves begin with the evaluations of the shorter ones; for the curves of separate runs, "
            f"give all the same {EVERY_STEPS_KEY}"
        )


def _describe_trade(chains: Sequence[Sequence[SweepRun]]) -> tuple[str, str]:
    """Return the saved steps and the added time as clauses. In each chain, a run resumes from the one before it."""
    lengths = [given_length(run.config)[1] for chain in chains for run in chain]
    costs = []
    for chain in chains:
        cost = given_length(chain[-1].config)[1]
        for shorter in chain[:-1]:
            share = _shared_fraction(shorter)
            if share is None:  # only the ranks know its steps
                return "", "takes longer than the longest alone, by the schedule.decay_steps of each shorter one"
            cost += (1 - share) * given_length(shorter.config)[1]
        costs.append(cost)
    saving = f": {len(lengths)} lengths take {sum(costs) / sum(lengths):.2f} of the steps of separate runs"
    delay = f"takes {max(costs) / max(lengths):.2f} times as long"
    if any(run.resources != chain[0].resources for chain in chains for run in chain):
        delay += ", plus a wait in the queue for each length with other resources"
    return saving, delay


def _shared_fraction(run: SweepRun) -> float | None:
    schedule, steps = run.config.schedule, known_steps(run.config, run.resources.ranks)
    if steps is not None:
        return last_shared_step(run.config_with_steps, steps) / steps
    if not isinstance(schedule, WsdSchedule):
        return 1.0
    return None if schedule.decay_steps else 1 - schedule.decay_fraction

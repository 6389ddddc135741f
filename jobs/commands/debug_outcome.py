"""How ``submit`` and ``retry`` end with ``--cluster debug``, where the runs have ended before the command does."""

from pathlib import Path
from typing import NamedTuple

from structlearn.hpc.runtime.console import format_count
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.commands.status_summary import error_messages, status_headline, sweep_advice
from structlearn.jobs.commands.status_tuning import render_study
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.state.run_states import newest_jobs
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


class DebugOutcome(NamedTuple):
    """What a command prints last, and its exit code."""

    text: str
    exit_code: int


def read_debug_outcome(path: Path, earlier_submissions: int) -> DebugOutcome:
    """Return the states and errors of a sweep's runs, with advice.

    The exit code is 0 if every run that the command took is done or paused at a rung, no search has settings left,
    and each tuned cell has its winner.

    Args:
        path: the sweep's folder, as the user has given it.
        earlier_submissions: the number of submissions before the command. The later ones also have the runs that
            halving has promoted or a search has drawn.
    """
    folder = SweepFolder(path)
    plan, states = Plan(folder), query_run_states(folder)
    taken, outstanding = newest_jobs(folder.submissions()[earlier_submissions:]), plan.outstanding()
    unfinished = any(state.id in taken and state.is_needed and state.kind not in {"done", "paused"} for state in states)
    text = f"{status_headline(path, states).plain}\n{error_messages(states).plain}"
    if outstanding.undrawn:
        text += f"not drawn yet: {format_count(outstanding.undrawn, 'setting')} of the search\n"
    if outstanding.without_winner is not None:
        text += render_study(plan.summarize(states)["tuning"], path, has_jobs=False).plain + "\n"
    return DebugOutcome((text + sweep_advice(path, states)).rstrip(), 1 if unfinished or outstanding else 0)

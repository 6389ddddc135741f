"""The table of ``exchange.py``, whose docstring explains the columns."""

from collections.abc import Mapping, Sequence
from statistics import harmonic_mean
from typing import NamedTuple

from benchmarks.distributed.sides import EXCHANGES, Totals
from benchmarks.measure import format_median


class StepCost(NamedTuple):
    """The mean step of all ranks in one turn."""

    wall_s: float
    cpu_s: float
    own_work_s: float
    background_s: float
    waiting_s: float
    messages: float
    link_bytes: float


def mean_step(ranks: Sequence[Totals]) -> StepCost:
    """Return the mean step. Its wall time is that which gives equally fast ranks the same throughput."""
    total = Totals(*(sum(values) for values in zip(*ranks, strict=True)))
    return StepCost(
        wall_s=harmonic_mean([rank.wall_s / rank.steps for rank in ranks]),
        cpu_s=total.cpu_s / total.steps,
        own_work_s=(total.work_s + total.background_s) / total.steps,
        background_s=total.background_s / total.steps,
        waiting_s=total.waiting_s / total.steps,
        messages=total.messages / total.steps,
        link_bytes=total.loopback_bytes / total.steps,
    )


def round_figures(name: str, costs: Mapping[str, StepCost], *, has_own_link: bool) -> dict[str, float | None]:
    """Return a side's figures by column, from the costs of all sides in one round. None leaves a cell empty."""
    cost, plain_s = costs[name], costs["plain"].cpu_s
    figures: dict[str, float | None] = {"ms a step": 1e3 * cost.wall_s}
    for baseline in ("plain", "ddp", "sync"):
        if baseline in costs:
            figures[f"over {baseline}"] = None if name == baseline else cost.wall_s / costs[baseline].wall_s
    of_exchange = {
        "own work": cost.own_work_s / plain_s,
        "in the background": cost.background_s / plain_s,
        "messages a step": cost.messages,
        "own work a message": cost.own_work_s / plain_s / cost.messages if cost.messages else None,
        "waiting": cost.waiting_s / plain_s,
    }
    for column, value in of_exchange.items():
        figures[column] = value if name in EXCHANGES else None
    if has_own_link:  # any other loopback also counts the traffic of other processes
        figures["MB a step"] = cost.link_bytes / 1e6
    return figures


def format_rows(rounds: Sequence[Mapping[str, Sequence[Sequence[float]]]], *, has_own_link: bool) -> list[str]:
    """Return the table's lines. Each round gives, for each side, the `Totals` of each rank."""
    rows: dict[str, dict[str, list[float]]] = {name: {} for name in rounds[0]}
    for turns in rounds:
        costs = {name: mean_step([Totals(*rank) for rank in ranks]) for name, ranks in turns.items()}
        for name, row in rows.items():
            for column, value in round_figures(name, costs, has_own_link=has_own_link).items():
                values = row.setdefault(column, [])
                if value is not None:
                    values.append(value)
    lines = [f"| side | {' | '.join(rows['plain'])} |", "|---" * (1 + len(rows["plain"])) + "|"]
    for name, row in rows.items():
        cells = [format_median(values, "z.2f") if values else "" for values in row.values()]
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return lines

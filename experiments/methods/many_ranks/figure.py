"""The tables and the figure of this experiment, from what ``tune.py`` and ``run.py`` wrote.

python experiments/methods/many_ranks/figure.py [--results DIR] [--out DIR]
"""

import json
import sys
from pathlib import Path
from typing import Final

sys.path.append(str(Path(__file__).resolve().parents[3]))

import pandas as pd
from matplotlib.figure import Figure

from experiments.methods.many_ranks.plan import LONG_STEPS, SLOWDOWN, STEPS
from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import PAGE_WIDTH, PALETTE, figure_style

SETTING: Final = ["task", "ranks", "mode", "side", "delay", "steps", "rate", "lookahead"]
TITLES: Final = {"cnn": "CNN, SGD", "transformer": "Transformer, auto", "mlp": "MLP, AdamW (unseen)"}
SIDES: Final = {"all_reduce": "all-reduce", "local_sgd": "local SGD"}


def spread(values: pd.Series, form: str) -> str:
    """Return the mean over the seeds, and their standard deviation if there are several."""
    values = values.dropna()
    if values.empty:
        return ""
    mean = format(values.mean(), form)
    return mean if len(values) == 1 else f"{mean} ± {values.std():{form.lstrip('+')}}"


def label(run: pd.Series) -> str:
    name = "one rank" if run.ranks == 1 else SIDES.get(run.side, run.side)
    if run["mode"] == "simulated":
        name += f", simulated, delay {run.delay:g}"
    if run.lookahead:
        name += ", look-ahead"
    if run.steps != STEPS:
        name += f", {run.steps} steps"
    return name


def tuned_runs(baselines: pd.DataFrame) -> pd.DataFrame:
    """Return all seeds of the baselines that have the lowest validation loss at seed 0."""
    best = baselines[baselines.seed == 0].sort_values("valid_loss", kind="stable").drop_duplicates(["task", "ranks"])
    return baselines.merge(best[SETTING])


def by_seed(runs: pd.DataFrame, task: str, ranks: int) -> pd.DataFrame:
    return runs[(runs.task == task) & (runs.ranks == ranks)].set_index("seed")


def gain_kept(seeds: pd.DataFrame, baselines: pd.DataFrame) -> str:
    """Return the percentage of the way from one rank's test loss to all-reduce's."""
    run = seeds.iloc[0]
    if run.ranks == 1:
        return ""
    alone, together = (by_seed(baselines, run.task, ranks).test_loss for ranks in (1, run.ranks))
    return spread(100 * (alone - seeds.test_loss) / (alone - together), ".0f")


def score_table(exchanges: pd.DataFrame, baselines: pd.DataFrame) -> pd.DataFrame:
    """Return the results of equally fast ranks. Differences are taken seed by seed."""
    tuned = tuned_runs(baselines)
    no_lookahead = tuned_runs(baselines[baselines.lookahead == 0])
    rows = []
    for _, found in pd.concat([tuned, no_lookahead, exchanges]).drop_duplicates().groupby(SETTING):
        run, seeds = found.iloc[0], found.set_index("seed")
        points = seeds.test_accuracy - by_seed(tuned, run.task, run.ranks).test_accuracy
        rows.append(
            {
                "task": TITLES[run.task],
                "ranks": run.ranks,
                "side": label(run),
                "rate": f"{run.rate:g}",
                "seeds": len(seeds),
                "test loss": spread(seeds.test_loss, ".3f"),
                "accuracy, %": spread(seeds.test_accuracy, ".2f"),
                "points against tuned all-reduce": spread(points, "+.2f") if points.any() else "",
                "gain kept, %": gain_kept(seeds, tuned),
                "bytes, of all-reduce's": "" if run["mode"] == "baseline" else f"{seeds.bytes_fraction.mean():.4f}",
                "overruns, %": f"{100 * seeds.overrun_fraction.mean():.1f}" if run["mode"] == "mpi" else "",
            }
        )
    return pd.DataFrame(rows)


def tuning_table(baselines: pd.DataFrame) -> pd.DataFrame:
    rows = []
    for (task, ranks, lookahead), found in baselines[baselines.seed == 0].groupby(["task", "ranks", "lookahead"]):
        tried = "; ".join(f"{run.rate:g}: {run.valid_loss:.3f}" for run in found.sort_values("rate").itertuples())
        rows.append({"task": TITLES[task], "ranks": ranks, "look-ahead": lookahead, "rate: validation loss": tried})
    return pd.DataFrame(rows)


def with_time_unit(slow: pd.DataFrame) -> pd.DataFrame:
    """Return the runs with slow ranks, with the factor `unit` from their times to fractions of all-reduce's."""
    is_timing = (slow.side == "all_reduce") & (slow["mode"] != "baseline")
    timed = slow[is_timing & (slow["mode"] == "mpi")]
    measured = (timed.time / timed.steps).groupby([timed.task, timed.ranks]).mean().rename("measured_step")
    runs = slow[~is_timing].join(measured, on=["task", "ranks"])
    step = runs.measured_step.fillna(SLOWDOWN).where(runs["mode"] != "baseline", 1)
    return runs.assign(unit=1 / (STEPS * step))


def mean_curve(seeds: pd.DataFrame) -> pd.DataFrame:
    """Return the mean over the seeds of the snapshots that all have, and then of the final results."""
    columns = ["time", "test_loss", "test_accuracy"]
    curves = [pd.DataFrame(json.loads(text), columns=columns, dtype=float) for text in seeds.curve]
    curve = (sum(curves) / len(curves)).dropna()
    curve.loc[len(curve)] = seeds[columns].mean()
    return curve.assign(time=curve.time * seeds.unit.iloc[0])


def time_table(runs: pd.DataFrame, tuned: pd.DataFrame) -> pd.DataFrame:
    """Return each side's result with slow ranks, and the time from which it stays at or above all-reduce's."""
    rows = []
    for _, found in runs.groupby(SETTING):
        run, seeds, curve = found.iloc[0], found.set_index("seed"), mean_curve(found)
        target = by_seed(tuned, run.task, run.ranks).test_accuracy.reindex(seeds.index)
        lowest_from_here = curve.test_accuracy[::-1].cummin()[::-1]
        reached = curve.time[lowest_from_here.round(6) >= round(target.mean(), 6)]
        step = f"{run.measured_step:.2f}" if pd.notna(run.measured_step) else f"{SLOWDOWN}, not measured"
        rows.append(
            {
                "task": TITLES[run.task],
                "ranks": run.ranks,
                "side": label(run),
                "seeds": len(seeds),
                "test loss": spread(seeds.test_loss, ".3f"),
                "accuracy, %": spread(seeds.test_accuracy, ".2f"),
                "points against tuned all-reduce": spread(seeds.test_accuracy - target, "+.2f"),
                "time, of all-reduce's": f"{curve.time.iloc[-1]:.3f}",
                "has its final accuracy at": "never" if reached.empty else f"{reached.iloc[0]:.3f}",
                "all-reduce's step, paces": step,
                "bytes, of all-reduce's": "" if run["mode"] == "baseline" else f"{seeds.bytes_fraction.mean():.4f}",
                "overruns, %": f"{100 * seeds.overrun_fraction.mean():.1f}" if run["mode"] == "mpi" else "",
            }
        )
    return pd.DataFrame(rows)


def figure(runs: pd.DataFrame) -> Figure:
    """Return accuracy against time with slow ranks, in a panel for each task."""
    compared = runs[runs["mode"] != "baseline"]
    tasks = [task for task in TITLES if task in set(compared.task if len(compared) else runs.task)]
    names = sorted({label(run) for _, run in compared.iterrows()})
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 2.6), layout="constrained")
        for axes, task in zip(made.subplots(1, len(tasks), squeeze=False)[0], tasks, strict=True):
            for _, found in runs[runs.task == task].groupby(SETTING):
                name, curve = label(found.iloc[0]), mean_curve(found)
                color = PALETTE[names.index(name) % len(PALETTE)] if name in names else "black"
                axes.plot(curve.time, curve.test_accuracy, "o-", markevery=[-1], markersize=3, color=color, label=name)
                if name not in names:
                    axes.axhline(curve.test_accuracy.iloc[-1], color=color, linestyle=":", linewidth=0.7)
            axes.set(title=TITLES[task], xlim=(0, 1.03))
            axes.legend(loc="lower right", fontsize=6)
        made.axes[0].set_ylabel("Test accuracy, %")
        made.supxlabel("Time, as a fraction of all-reduce's. Every fourth rank is four times slower", fontsize=8.5)
    return made


def host_lead_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the results of ``host_lead.py``. Differences are taken seed by seed."""
    rows = []
    for (side, lead, bounded, share), found in runs.groupby(["side", "lead", "bounded", "optimizer_share"]):
        accuracy = found.set_index("seed").test_accuracy
        level = runs[(runs.side == side) & (runs.lead == 0)].set_index("seed").test_accuracy
        host = f"bounded, {100 * share:.0f} % of the step after the event" if bounded else "one step"
        rows.append(
            {
                "Side": side,
                "Host's lead": host if lead else "none",
                "Seeds": len(found),
                "Accuracy, %": spread(accuracy, ".2f"),
                "Against no lead": spread(accuracy - level, "+.2f") if lead else "",
                "Steps per round": spread(found.steps_per_round, ".2f"),
                "Runs that warn": found.warns.sum(),
            }
        )
    return pd.DataFrame(rows)


def balance_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the means and deviations over the seeds. Each time is divided by that of plain sync with its seed."""
    rows = []
    for (batch_norm, slowdown), setting in runs.groupby(["batch_norm", "slowdown"], sort=False):
        plain = setting[~setting["balance"]].set_index("seed")
        for balance, side in setting.set_index("seed").groupby("balance"):
            rows.append(
                {
                    "ranks": "equal" if slowdown == 1 else f"every fourth {slowdown:g} times slower",
                    "BatchNorm": "yes" if batch_norm else "no",
                    "steps": str(side["steps"].max()),
                    "side": "balance" if balance else "all-reduce",
                    "test accuracy, %": spread(100 * side["test_accuracy"], ".2f"),
                    "time, s": spread(side["seconds"], ".1f"),
                    "time, of all-reduce's": spread(side["seconds"] / plain["seconds"], ".3f") if balance else "",
                    "changes of shares": ", ".join(map(str, side["changes"])) if balance else "",
                    "largest difference of weights": spread(side["weight_difference"], ".1e"),
                }
            )
    return pd.DataFrame(rows)


def main() -> None:
    """Write the tables and the figure."""
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    runs = pd.read_csv(results / "runs.csv")
    long, runs = runs[runs.steps == LONG_STEPS], runs[runs.steps != LONG_STEPS]
    even, slow = runs[~runs.slow], with_time_unit(runs[runs.slow])
    baselines = even[even["mode"] == "baseline"]
    tables = {
        "table": score_table(even[even["mode"] != "baseline"], baselines),
        "table-slow-ranks": time_table(slow, tuned_runs(baselines)),
        "table-tuning": tuning_table(baselines),
    }
    if len(long):
        baselines = long[long["mode"] == "baseline"]
        scores = score_table(long[long["mode"] != "baseline"], baselines)
        tables["table-long"] = scores.loc[:, (scores != "").any()]
        tables["table-long-tuning"] = tuning_table(baselines)
    if (results / "balance.csv").exists():
        tables["table-balance"] = balance_table(pd.read_csv(results / "balance.csv"))
    if (results / "host-lead.csv").exists():
        tables["table-host-lead"] = host_lead_table(pd.read_csv(results / "host-lead.csv"))
    publish_results(tables, {"figure": figure(slow)}, out)


if __name__ == "__main__":
    main()

"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python experiments/methods/public_scripts/figure.py
"""

import json
from collections import Counter
from pathlib import Path
from typing import Any, Final

import matplotlib.pyplot as plt
import pandas as pd
import yaml
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results

HERE: Final = Path(__file__).parent
SIDES: Final = ("unchanged", "edited")


def verdict(unchanged: pd.Series, edited: pd.Series, higher_is_better: bool) -> str:
    """Compare the means. They are level within one standard deviation of the unchanged script's seeds."""
    if unchanged.isna().any() or edited.isna().any():
        return "fails"
    gain = edited.mean() - unchanged.mean()
    margin = unchanged.std() if len(unchanged) > 1 else 0
    if abs(gain) <= margin:
        return "level"
    return "better" if (gain > 0) == higher_is_better else "worse"


def summarize(scores: pd.Series) -> str:
    if len(scores) == 1:
        return f"{scores.mean():.4g}"
    return f"{scores.mean():.4g} ({scores.min():.4g} to {scores.max():.4g})"


def scores_table(runs: pd.DataFrame, settings: dict[str, Any]) -> pd.DataFrame:
    """Return a row for each script that has run on both sides."""
    rows = []
    for name, script in settings.items():
        own = runs[runs.script == name]
        unchanged, edited = (own[own.side == side] for side in SIDES)
        if unchanged.empty or edited.empty:
            continue
        higher_is_better = script.get("higher_is_better", False)
        rows.append({
            "script": name,
            "lines": f"+{edited.added.max()} -{edited.removed.max()}",
            "score": f"{script['metric']} {'↑' if higher_is_better else '↓'}",
            "seeds": f"{len(unchanged)}, {len(edited)}",
            "unchanged": summarize(unchanged.score),
            "edited": summarize(edited.score),
            "verdict": verdict(unchanged.score, edited.score, higher_is_better),
            "CPU seconds": f"{unchanged.seconds.median():.0f} → {edited.seconds.median():.0f}",
        })  # fmt: skip
    return pd.DataFrame(rows)


def checks_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return what inference loaded, and the scores before and after resuming."""
    checked = runs[runs.inference.notna()].sort_values(["script", "side"], ascending=[True, False])
    scores = checked[["score", "resumed"]].map("{:.4g}".format, na_action="ignore").fillna("")
    return checked[["script", "side", "inference"]].join(scores)


def without_repeats(messages: list[str]) -> list[str]:
    """Drop the second copy of a notice: without logging, watch.py sees it as it is logged, and as it is printed."""
    printed = {message.replace(": ", ": structlearn: ", 1) for message in messages}
    return [message for message in messages if message not in printed]


def messages_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return structlearn's messages and all errors, and how often each was printed over all seeds."""
    counts: Counter[tuple[str, str]] = Counter()
    for run in runs.sort_values(["script", "seed"]).to_dict("records"):
        for message in without_repeats(json.loads(run["messages"])) + json.loads(run["errors"]):
            counts[run["script"], message] += 1
    return pd.DataFrame([(*key, count) for key, count in counts.items()], columns=["script", "message", "times"])


def samples_figure(folder: Path) -> Figure:
    """Show the images of each saved generator."""
    files = [file for side in SIDES for file in sorted(folder.glob(f"{side}-*.png"))]
    figure, axes = plt.subplots(len(files), squeeze=False, figsize=(9, 0.55 * len(files)))
    figure.subplots_adjust(left=0.18, right=0.99, bottom=0.01, top=0.99)
    for axis, file in zip(axes[:, 0], files, strict=True):
        axis.imshow(plt.imread(file), cmap="gray", vmin=0, vmax=1, interpolation="nearest")
        axis.set(xticks=[], yticks=[])
        axis.set_ylabel(file.stem.replace("-", ", seed "), rotation=0, ha="right", va="center")
    plt.close(figure)
    return figure


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    runs = pd.read_csv(results / "runs.csv")
    settings = yaml.safe_load((HERE / "small.yaml").read_text(encoding="utf-8"))
    tables = {"scores": scores_table(runs, settings), "checks": checks_table(runs), "messages": messages_table(runs)}
    publish_results(tables, {"dcgan": samples_figure(results / "samples")}, out)


if __name__ == "__main__":
    main()

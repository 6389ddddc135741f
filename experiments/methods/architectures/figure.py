"""Make the table from the stored results.

python experiments/methods/architectures/figure.py [--results FOLDER] [--out FOLDER]
"""

from pathlib import Path

import pandas as pd

from structlearn.analysis.experiment import parse_figure_folders, publish_results


def describe_share(row: pd.Series) -> str:
    return "fails" if pd.isna(row["removed"]) else f"{row['removed']:.1f}"


def describe_checks(row: pd.Series) -> str:
    problems = {
        "error": pd.notna(row["error"]),
        "wrong sets": row["wrong_sets"] > 0,
        "does not train": str(row["trains"]) == "False",
        "does not train without blocks": str(row["trains_without_blocks"]) == "False",
    }
    return ", ".join(name for name, found in problems.items() if found) or "pass"


def make_table(results: Path) -> pd.DataFrame:
    ours, first, peer = (
        pd.read_csv(results / f"{name}.csv", index_col="model")
        for name in ("structlearn", "first_attempt", "torch_pruning")
    )
    running = peer[peer["removed"] > 0].sort_values("removed", ascending=False, kind="stable")
    best = running[~running.index.duplicated()]
    rows = []
    for name, row in ours.iterrows():
        attempt = ""
        if name in first.index:
            checks = describe_checks(first.loc[name])
            attempt = describe_share(first.loc[name]) + ("" if checks == "pass" else f" ({checks})")
        recipe = best["recipe"].get(name, "none runs")
        rows.append({
            "model": name,
            "embeddings, %": row["embeddings"],
            "held out, first attempt, %": attempt,
            "structlearn, %": describe_share(row),
            "Torch-Pruning, %": f"{best['removed'].get(name, 0):.1f}",
            "its recipe": recipe if recipe in {"no glue", "none runs"} else f"glue: {recipe}",
            "removable blocks": "" if pd.isna(row["blocks"]) else f"{row['blocks']:.0f}",
            "Structure, s": "" if pd.isna(row["seconds"]) else f"{row['seconds']:.1f}",
            "checks": describe_checks(row),
        })  # fmt: skip
    return pd.DataFrame(rows)


if __name__ == "__main__":
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    publish_results({"table": make_table(results)}, {}, out)

"""The table and the figure of all collected records, by the functions of the example's analyze.py.

python experiments/methods/imagenet/figure.py [--results DIR] [--out DIR]
"""

import runpy
from pathlib import Path

import pandas as pd

from structlearn.analysis import load
from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import figure_style

HERE = Path(__file__).parent
EXAMPLE = runpy.run_path(str(HERE.parents[2] / "examples" / "imagenet" / "analyze.py"))
EXCHANGES = {
    ("sync", "none"): "all-reduce",
    ("persyn", "sign"): "local SGD",
    ("async_mean", "int4"): "asynchronous mean",
    ("persyn", "none"): "local SGD, tau 8",
    ("gossip", "none"): "GoSGD, rho 1/8",
}
"""Labels by the exchange's name and compression."""


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    records = load(sorted(results.glob("*.h5")), strict=True)
    runs = records.runs[records.runs["state"] == "done"]
    exchanges = zip(runs["config.exchange.name"], runs["config.exchange.compress"], strict=True)
    runs = runs.assign(
        method=pd.Categorical(runs.apply(EXAMPLE["method_name"], axis=1), EXAMPLE["METHODS"]),
        exchange=pd.Categorical([EXCHANGES[exchange] for exchange in exchanges], list(EXCHANGES.values())),
    )
    table = EXAMPLE["make_table"](runs).drop(columns="minutes")  # the files may come from different machines
    with figure_style():
        publish_results({"accuracy": table}, {"curves": EXAMPLE["make_figure"](runs, records.epochs)}, out)


if __name__ == "__main__":
    main()

"""Train an epoch on each table of tables.csv, and compare what was read with what pandas reads when told the form.

    python tests/stress/tables/run.py FOLDER [--out FILE.csv]

FOLDER holds the files as OWNER/REPOSITORY/PATH. An attempt gives root, target and task; if it is refused, a second one
adds the keys that the message advises, which are in the list.
"""

import argparse
import contextlib
import io
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import yaml

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.sections.data import Tabular
from structlearn.hpc.data.tables.frame_converter import TableOptions
from structlearn.hpc.data.tables.table_file import read_table
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest

HERE = Path(__file__).parent


def attempt(data: dict[str, Any]) -> tuple[bool, str]:
    """Return whether an epoch is trained, and the first line of the run or its error."""
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()) as said:
        try:
            config = resolve_config({"run_dir": folder, "epochs": 1, "data": data, "optimizer": {"name": "sgd"}})
            trained = train_run(config, SingleProcess(), StopRequest(), progress="none", as_json=False) == 0
        except (ConfigError, RunError) as error:
            return False, str(error)
    return trained, said.getvalue().splitlines()[0].removeprefix("structlearn: ")


def differences(data: dict[str, Any], form: dict[str, Any]) -> str:
    """Return where rows, numbers or categories are not those that pandas reads."""
    config = resolve_config({"data": data}).data
    assert isinstance(config, Tabular)
    targets = (data["target"],) if data["target"] else None
    options = TableOptions.from_config(config)
    ours = read_table(Path(config.root), targets, numeric=config.task == "regression", options=options)
    theirs = pd.read_csv(config.root, na_values=["?"], skipinitialspace=True, **form).dropna(how="all")
    theirs = theirs.rename(columns=lambda name: str(name).strip())
    if config.unlabelled == "drop":
        theirs = theirs.dropna(subset=list(ours.target_names))
    if len(theirs) != len(ours.inputs):
        return f"{len(ours.inputs)} rows for {len(theirs)}"
    numbers = dict(theirs.select_dtypes("number").dropna(axis=1, how="all").items())
    wrong = []
    for column, values in zip(ours.columns, ours.inputs.T, strict=True):
        if (right := numbers.pop(column.name, None)) is not None:
            alike = np.allclose(values.astype(float) + column.minus, right, rtol=1e-6, equal_nan=True)
        elif column.kind == "category":
            there = theirs[column.name].notna().to_numpy()
            texts = np.array(column.to_dict()["values"])[values[there].astype(int)].tolist()
            alike = texts == theirs[column.name][there].str.strip().tolist()
        else:
            continue
        wrong += [] if alike else [column.name]
    right = numbers.pop(ours.target_names[0], None)
    if right is not None and isinstance(ours.targets, np.ndarray) and not np.allclose(ours.targets[:, 0], right):
        wrong.append("the target")
    return ", ".join([*wrong, *map(str, numbers)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--out", type=Path, default=HERE / "results" / "attempts.csv")
    parser.add_argument("--skip-missing", action="store_true", help="try only the tables that FOLDER has")
    given = parser.parse_args()
    found = []
    for table in pd.read_csv(HERE / "tables.csv", dtype=str, keep_default_na=False).to_dict("records"):
        path = given.folder / table["repository"] / table["path"]
        if not path.is_file():
            if not given.skip_missing:
                parser.error(f"{path} does not exist; add it, or give --skip-missing")
            continue
        data = {"name": "tabular", "root": str(path), "target": table["target"] or None, "task": table["task"]}
        trained, said = attempt(data)
        row = {"name": table["name"], "trains": "at once" if trained else "no", "refusal": "" if trained else said}
        if not trained and table["advice"]:
            data |= yaml.safe_load(f"{{{table['advice']}}}")
            trained, said = attempt(data)
            row["trains"] = "with the advice" if trained else "no"
        if trained:
            row |= {"understood": said, "differs": differences(data, yaml.safe_load(f"{{{table['pandas']}}}"))}
        found.append({key: text.replace(f"{path.parent}/", "") for key, text in row.items()})
        print(" | ".join(found[-1].values()), flush=True)
    given.out.parent.mkdir(parents=True, exist_ok=True)
    frame = pd.DataFrame(found)
    frame.to_csv(given.out, index=False, lineterminator="\n")
    print(frame["trains"].value_counts().to_string())


if __name__ == "__main__":
    main()

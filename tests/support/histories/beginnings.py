"""The shared beginning of a simulated run. The product decides which one it may take, and the rows are then copied.

A run's last checkpoint also stands for that of its beginning.
"""

from typing import NamedTuple

from structlearn.hpc.config import shared_beginning as product
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import hash_identity, run_identity
from structlearn.hpc.config.run_length import RunLength
from tests.support.histories.checkpoints import is_whole, load_checkpoint


class Curve(NamedTuple):
    """All rows of a run, its record's `shared_beginning`, and the entries that mark its own beginning in a manifest."""

    rows: list
    taken: dict
    marks: dict


def plan_curve(run_dir, own_rows, resumed):
    """Return the curve of a run that would have `own_rows` alone. `resumed` is its checkpoint, if it has one."""
    config, shorter_runs = load_frozen_config(run_dir), product.requested_shorter_runs(run_dir)
    key = hash_identity(product.identity_without_length(config, run_identity(config)))
    last_step, length = product.last_shared_step(config, config.steps), RunLength.of(config, 1)
    marks = {} if shorter_runs is None else {"step": last_step, product.MANIFEST_KEY: key}
    if resumed:
        curve = Curve(**resumed.curve)
        return curve if curve.marks == marks else curve._replace(marks={})
    offered = [beginning for shorter in shorter_runs or () for beginning in product.list_beginnings(shorter)]
    for step, other_key, folder in sorted(offered, reverse=True):
        if other_key != key or step > last_step or not is_whole(folder):
            continue
        shorter = folder.parent.parent
        rows = [row for row in load_checkpoint(shorter).curve["rows"] if row["step"] <= step]
        table = {name: [row[name] for row in rows] for name in own_rows[0]}
        if product.gives_same_result(config, length, step, table):
            are_own = product.has_own_evaluations(config, length, step, table)
            taken = {"run": shorter.name, "step": step, "costs": {}, product.OTHER_EVALUATIONS: not are_own}
            rows += [row for row in own_rows if row["step"] > step]
            return Curve([row | {"epoch": epoch} for epoch, row in enumerate(rows, 1)], taken, marks)
    return Curve(own_rows, {}, marks)

"""Estimate the costs that a record has not counted. All estimates are made here, and become `Records.estimates`.

A record may lack all of `samples`, `tokens`, `train_seconds` and `network_bytes`. Every record has its `bytes_sent`
only as a total, and none has its `compute`. What cannot be told from a record stays unknown, and so does all that a
script has not logged.
"""

from typing import TYPE_CHECKING, Any, Final

import numpy as np

from structlearn.analysis.records.record_schema import FLOPS_POSITIONS

if TYPE_CHECKING:
    from structlearn.analysis.records.reader import Columns, RunRecord

ESTIMATES: Final = "estimates"
METHODS: Final = {
    "samples": "the steps times the configured batch",
    "tokens": "the steps times the configured batch and length",
    "train_seconds": "the time less rank 0's evaluations and checkpoints, with any compilation",
    "network_bytes": "the bytes sent, with what an all-reduce adds, divided among the epochs",
    "bytes_sent": "a run's counted total is divided among its epochs by their steps and the model's size",
    "compute": "3 × the forward pass's matrix products (with unmasked attention and the output layer), without the "
    "optimizer, second passes and any teacher",
}
"""How each cost is estimated, in words for a caption."""
ESTIMATE_DTYPES: Final = {"epoch": "int64", **dict.fromkeys(METHODS, "float64")}


def estimate_costs(run: "RunRecord") -> "Columns":
    """Return a value of each cost for each row of /epochs. It is NaN where the record has a count, or tells nothing."""
    epochs = run.groups["epochs"]
    estimates = {"epoch": epochs["epoch"]}
    if run.logged is not None or not len(epochs["epoch"]):
        return estimates
    estimates["bytes_sent"] = _divide_bytes(run)
    samples, uncounted = epochs["samples"], {}
    if np.isnan(samples).all():
        samples = epochs["step"] * (configured_batch(run) if _has_constant_batch(run) else np.nan)
        uncounted = {
            "samples": samples,
            "tokens": samples * _sample_length(run),
            "train_seconds": _time_without_pauses(run),
            "network_bytes": (estimates["bytes_sent"] * _traffic_factor(run)).round(),
        }
    if "samples" not in run.series:
        positions = str(run.attributes[FLOPS_POSITIONS])
        if positions.isdecimal() and int(positions) and "tokens" not in run.series and epochs["tokens"][-1] > 0:
            samples = epochs["tokens"] / int(positions)  # other samples are longer or shorter than the counted one
        uncounted["compute"] = _training_flops(epochs["flops"], samples)
    # A method's own series may have one of these names, and is then the column.
    return estimates | {cost: values for cost, values in uncounted.items() if cost not in run.series}


def configured_batch(run: "RunRecord") -> float:
    """Return the samples of all ranks in a step, by the run's latest configuration; NaN if that does not say."""
    batch, accumulate = _section(run, "data").get("batch_size"), run.config.get("accumulate", 1)
    if not isinstance(batch, int) or not isinstance(accumulate, int):  # a script's keys may hold anything
        return np.nan
    exchange, ranks = _section(run, "exchange"), int(run.attributes["world_size"])
    has_idle_server = exchange.get("name") in ("downpour", "easgd") and exchange.get("master") == "own" and ranks > 1
    return float(batch * accumulate * (ranks - 1 if has_idle_server else ranks))


def _section(run: "RunRecord", name: str) -> dict[str, Any]:
    section = run.config.get(name)
    return section if isinstance(section, dict) else {}


def _was_resized(run: "RunRecord") -> bool:
    return "resized" in run.groups and len(run.groups["resized"]["step"]) > 0


def _has_constant_batch(run: "RunRecord") -> bool:
    changed = run.groups["changes"]["key"].tolist() if "changes" in run.groups else []
    return not _was_resized(run) and {"data.batch_size", "accumulate"}.isdisjoint(changed)


def _sample_length(run: "RunRecord") -> float:
    """Return the tokens in a sample. Only the windows of a text or of token files have a length that is configured."""
    data = _section(run, "data")
    is_known = data.get("name") in ("text", "tokens") and isinstance(data.get("length"), int)
    return float(data["length"]) if is_known else np.nan


def _training_flops(flops: np.ndarray, samples: np.ndarray) -> np.ndarray:
    """Return the FLOPs of training up to each row. A backward pass counts as two forward passes.

    A row has the forward FLOPs after its cuts, so its samples count with those of the row before. The record has no
    count from before the first row.
    """
    forward = np.concatenate([flops[:1], flops[:-1]])
    with np.errstate(invalid="ignore"):  # counts that are not finite give NaN
        total: np.ndarray = 3 * (np.diff(samples, prepend=0) * forward).cumsum()
    return total


def _time_without_pauses(run: "RunRecord") -> np.ndarray:
    """Return `seconds` without the evaluations and checkpoints of /profile.

    The sum of the other phases would be too small: it has device times under CUDA, and lacks the part of an epoch
    before a resume. A row's checkpoint is mostly written after its `seconds` were taken, so it counts in the next row.
    Unlike a counted value, the result includes compilation, and omits the pruning at the end of an epoch.
    """
    seconds, profile = run.groups["epochs"]["seconds"], run.groups["profile"]
    pauses = np.zeros(len(seconds) + 1)
    rows = len(profile["evaluate"])  # a killed job leaves /profile a row short
    pauses[:rows] += profile["evaluate"]
    pauses[1 : rows + 1] += profile["checkpoint"]
    rising: np.ndarray = np.maximum.accumulate(np.maximum(seconds - pauses[:-1].cumsum(), 0))
    return rising


def _divide_bytes(run: "RunRecord") -> np.ndarray:
    """Return `bytes_sent` up to each epoch; NaN if the ranks changed, which restarts their counters."""
    epochs, sent = run.groups["epochs"], run.groups["exchange"]["bytes_sent"]
    sizes = np.concatenate([epochs["parameters"][:1], epochs["parameters"][:-1]])  # a row has the size after its cut
    traffic = (np.diff(epochs["step"], prepend=0) * sizes.astype("float64")).cumsum()
    if _was_resized(run) or not len(sent) or not traffic[-1]:
        return np.full(len(traffic), np.nan)
    divided: np.ndarray = (float(sent.sum()) * traffic / traffic[-1]).round()
    return divided


def _traffic_factor(run: "RunRecord") -> float:
    """Return the bytes that travel for each one in `bytes_sent`, which counts an all-reduce's values once."""
    ranks, exchange = int(run.attributes["world_size"]), _section(run, "exchange")
    if exchange.get("name") == "auto":
        exchange = run.exchange_choice.get("exchange", {})
    name = exchange.get("name")
    if _section(run, "compute").get("shard", 1) != 1:  # no counter has what the shards of a model send each other
        return np.nan
    if name in ("sync", "persyn") or (name == "easgd" and exchange.get("mode") == "sync"):
        return 2 * (ranks - 1) / ranks
    # A record does not say which calls a custom exchange has made. Between two ranks, all of them count alike.
    is_counted_in_full = ranks <= 2 or name in ("none", "gossip", "async_mean", "downpour", "easgd")
    return 1.0 if is_counted_in_full else np.nan

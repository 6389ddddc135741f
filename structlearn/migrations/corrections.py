"""The corrections that a run meets when it resumes from the checkpoint of an earlier release.

A correction applies to every run. A run that began without it says so once, and records it in /changes. A record
also has `last_correction`, by which tables keep the runs that have had one apart from those that have not.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple


class BegunRun(NamedTuple):
    """What decides whether a correction matters for a run.

    Attributes:
        config: its configuration, with every key.
        data: the description of its data.
        ranks: the number of ranks that wrote its checkpoint.
    """

    config: Mapping[str, Any]
    data: Mapping[str, Any]
    ranks: int


class Correction(NamedTuple):
    """A change of what a configuration does.

    Attributes:
        first_set: the first set of defaults whose runs had it from their start.
        text: what has changed, as the rest of a sentence that begins with "structlearn".
        concerns: returns whether it may matter for a run.
        is_certain: whether it then does, whatever the user's code is.
    """

    first_set: int
    text: str
    concerns: Callable[[BegunRun], bool]
    is_certain: bool = False


def _has_custom_data(run: BegunRun) -> bool:
    return ":" in run.config["data"]["name"]


def _has_custom_loss(run: BegunRun) -> bool:
    return run.config["loss"] is not None


def _has_custom_model(run: BegunRun) -> bool:
    return ":" in run.config["model"]["name"]


def _has_own_loss_and_model(run: BegunRun) -> bool:
    return _has_custom_model(run) and _has_custom_loss(run) and not run.config["loss"]["name"].startswith("torch.")


def _has_custom_modules(run: BegunRun) -> bool:
    return _has_custom_model(run) or _has_custom_loss(run) or run.config["task"] is not None


def _has_data_code(run: BegunRun) -> bool:
    return _has_custom_data(run) or _augments_with(run, "transform")


def _may_share_buffers(run: BegunRun) -> bool:
    has_custom_regularizer = any(":" in section["name"] for section in run.config["regularizers"])
    return run.ranks > 1 and (_has_custom_model(run) or has_custom_regularizer)


def _may_write(run: BegunRun) -> bool:
    has_code = _has_custom_model(run) or bool(run.config["callbacks"])
    return has_code and run.config["optimizer"]["name"] in {"auto", "schedule_free"}


def _may_recompute(run: BegunRun) -> bool:
    return _has_custom_model(run) and bool(run.config["regularizers"])


def _augments_with(run: BegunRun, key: str) -> bool:
    return bool(run.config["data"].get("augment", {}).get(key))


def _has_auto(run: BegunRun) -> bool:
    return bool(run.config["optimizer"]["name"] == "auto")


def _compiles_auto(run: BegunRun) -> bool:
    return bool(run.config["compute"]["compile"]) and _has_auto(run)


def _joins_accumulated_batches(run: BegunRun) -> bool:
    mixes = _augments_with(run, "mixup") or _augments_with(run, "cutmix")
    merges_units = run.config["pruning"]["name"] == "budget"
    return run.config["accumulate"] > 1 and (mixes or merges_units or bool(run.config["data"].get("carry")))


def _caps_alrao(run: BegunRun) -> bool:
    optimizer = run.config["optimizer"]
    return optimizer["name"].startswith("alrao") and optimizer["clip_units"] is not None


def _scales_for_many_outputs(run: BegunRun) -> bool:
    pruning = run.config["pruning"]
    return pruning["name"] in {"scala", "scalp"} and pruning["init_std"] != 1 and run.data["outputs"] > 10


def _may_synchronize_batch_norm(run: BegunRun) -> bool:
    return run.ranks > 1 and _has_custom_model(run) and run.config["exchange"]["name"] in {"sync", "auto"}


def _has_teacher(run: BegunRun) -> bool:
    return any(section["name"] == "distill" for section in run.config["regularizers"])


def _has_cutmix(run: BegunRun) -> bool:
    return _augments_with(run, "cutmix")


def _uses_other_samples(run: BegunRun) -> bool:
    """Only a new run can have these facts, since a begun one keeps its columns and its split."""
    facts = {"keeps_copies_together", "leaves_out_read_overlap", "has_augmented_test", "leaves_out_row_numbers"}
    facts.add("keeps_groups_together")
    follows_teacher = _has_teacher(run) and not run.config["model"].get("weights")
    return not facts.isdisjoint(run.data) or (follows_teacher and run.data["split"]["seed"] != run.config["seed"])


def _fills_shares_in_turn(run: BegunRun) -> bool:
    """Only a new run does, since a begun one keeps its shares."""
    partition = run.config["data"].get("partition") or {}
    return bool(partition.get("name") == "dirichlet" and run.config["defaults_version"] >= 16)


def _corrects_skew(run: BegunRun) -> bool:
    exchange, partition = run.config["exchange"], run.config["data"].get("partition") or {"name": "random"}
    is_compressed = exchange["name"] in {"persyn", "gossip", "async_mean"} and exchange["compress"] != "none"
    has_outer_step = exchange.get("outer_lr", 1) != 1 or exchange.get("outer_momentum")
    is_default = is_compressed and not has_outer_step and exchange.get("correction") is not False
    return bool(is_default and run.ranks > 1 and partition["name"] != "random")


def _may_have_other_errors(run: BegunRun) -> bool:
    names = {section["name"] for section in run.config.get("metrics", ())}
    return "mape" in names or ("rmse" in names and _has_custom_data(run))


def _keeps_partly_labelled_rows(run: BegunRun) -> bool:
    """Only a new run does, since a begun one keeps its rows."""
    return "has_missing_targets" in run.data and run.config["data"].get("unlabelled") == "drop"


CORRECTIONS: Final = (
    Correction(
        6,
        "now sums a summed loss over all samples, and no longer averages it over batches; if the run has such a loss, "
        "its earlier epochs look better than they are, so give answer: last",
        _has_custom_loss,
    ),
    Correction(
        14, "now lets auto choose the same rates with and without compute.compile", _compiles_auto, is_certain=True
    ),
    Correction(
        14, "now treats the batches of accumulate as one large batch", _joins_accumulated_batches, is_certain=True
    ),
    Correction(15, "now caps Alrao's steps by the true fan-in of each layer", _caps_alrao, is_certain=True),
    Correction(
        15, "now adapts the scaled layers of a new model to its many outputs", _scales_for_many_outputs, is_certain=True
    ),
    Correction(15, "now synchronizes any SyncBatchNorm of the model under sync", _may_synchronize_batch_norm),
    Correction(15, "now lets a teacher with variational predict as it was scored", _has_teacher),
    Correction(15, "now draws the boxes of CutMix as published", _has_cutmix, is_certain=True),
    Correction(15, "now seeds any generators that the data set owns, for each sample", _has_custom_data),
    Correction(16, "now seeds every draw from torch in data code, and calls any set_epoch", _has_data_code),
    Correction(
        16,
        "now keeps the parameter hooks and the changed attributes of a model, and the mode and the state of a loss",
        _has_custom_modules,
    ),
    Correction(
        16, "now keeps in the averaged model what a callback or a forward pass writes to the weights", _may_write
    ),
    Correction(16, "now lets any buffers that training changes follow rank 0", _may_share_buffers),
    Correction(16, "now gives regularizers the right gradients under any activation checkpointing", _may_recompute),
    Correction(16, "now takes mape in any unit, and the rmse of a field over all its points", _may_have_other_errors),
    Correction(16, "now keeps the rows that lack only some targets", _keeps_partly_labelled_rows, is_certain=True),
    Correction(16, "now has one rule for the rates of auto, which may change some of them", _has_auto, is_certain=True),
    Correction(16, "now keeps what betrays the held-out samples out of training", _uses_other_samples, is_certain=True),
    Correction(16, "now scores the outputs of a final sigmoid or softmax as probabilities", _has_own_loss_and_model),
    Correction(16, "now skews the shares of dirichlet as its source does", _fills_shares_in_turn, is_certain=True),
    Correction(16, "now corrects each rank's gradient for the skew of its share", _corrects_skew, is_certain=True),
)


def find_corrections(run: BegunRun) -> list[str]:
    """Return the texts of the corrections that a run has trained without, and that may matter for it."""
    later = (each for each in CORRECTIONS if each.first_set > run.config["defaults_version"])
    return [each.text for each in later if each.concerns(run)]


def last_correction(run: BegunRun) -> int:
    """Return the `first_set` of the last correction that certainly changes a run; 1 if none does."""
    return max((each.first_set for each in CORRECTIONS if each.is_certain and each.concerns(run)), default=1)

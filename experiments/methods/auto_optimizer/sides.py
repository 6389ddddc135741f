"""The keys of a configuration in which the sides differ: optimizer, schedule and constraints."""

from typing import Any, Final

import torch
from tasks import LINEAR_DECAY, Setting, Task

from structlearn.hpc.callbacks.callback import CallbackContext

UNTUNED: Final[dict[str, dict[str, Any]]] = {"auto": {"name": "auto"}}
SIDES: Final = ("recipe", "published", "muon", "auto")


class LimitHeadNorms:
    """The constraint of the TREC recipe: the weights of each output have a norm of at most 3."""

    @torch.no_grad()
    def on_step_end(self, context: CallbackContext) -> None:
        """Shorten the rows that are too long."""
        context.model.get_parameter("head.weight").renorm_(2, 0, 3.0)


def recipe_keys(task: Task, setting: Setting) -> dict[str, Any]:
    """Return the task's recipe with this rate and weight decay."""
    optimizer = task.optimizer | setting._asdict()
    if task.head_factor:
        optimizer["groups"] = [{"match": "head", "lr": setting.lr * task.head_factor}]
    return {"optimizer": optimizer, "schedule": task.schedule, "callbacks": list(task.callbacks)}


def muon_keys(task: Task, setting: Setting) -> dict[str, Any]:
    """Return Muon for the hidden matrices and Adam for the rest, with the recipe's clipping, groups and constraints."""
    keys = recipe_keys(task, setting)
    recipe = keys["optimizer"]
    shared = setting._asdict() | {"decoupled": recipe.get("decoupled", recipe["name"] == "sgd")}
    adam = {key: recipe[key] for key in ("betas", "clip_norm", "decay") if key in recipe}
    muon = {"name": "muon:Muon", "match": list(task.matrices), "ndim": task.matrix_ndim, **shared}
    optimizer = {"name": "adam", **adam, **shared, "groups": [*recipe.get("groups", []), muon]}
    return keys | {"optimizer": optimizer, "schedule": LINEAR_DECAY}


def muon_decay(task: Task, tuned: Setting, first_lr: float) -> float:
    """Return the recipe's tuned decay. SGD's is converted, to shrink the weights as fast at Muon's first rate."""
    if task.optimizer["name"] != "sgd":
        return tuned.weight_decay
    shrinkage = tuned.lr * tuned.weight_decay / (1 - task.optimizer["momentum"])
    return float(f"{shrinkage / first_lr:.3g}")

"""Compare the code of a run's model with that which has written a checkpoint."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.trees.tree_hash import hash_tree
from structlearn.hpc.methods.build_model import without_load_report
from structlearn.hpc.methods.build_training import build_plain_model
from structlearn.hpc.methods.code_change_probe import needs_repeat, probes_differ, repeat_probe
from structlearn.hpc.methods.final_model import stored_example
from structlearn.hpc.state.components import Components


def has_other_model_code(components: Components, shared: Mapping[str, Any]) -> bool:
    """Return whether the model gives other outputs than a checkpoint's probe, given its shared state.

    The probe of trees is taken on an example batch. This job may have augmented its own differently, so a new model
    is tried on the stored one before the code is blamed. It is also tried if the stored probe has other inputs than
    today's, as that of an earlier release may.
    """
    probe, example = shared["probe"], shared.get("example_batch")
    if not needs_repeat(probe, components.probe):
        if not probes_differ(probe, components.probe):
            return False
        if example is None or hash_tree(example) == hash_tree(components.example_batch):
            return True
    config, data, example = components.config, components.data, stored_example(shared)
    sizes = SimpleNamespace(input_shape=tuple(shared["data"]["input_shape"]), outputs=data["outputs"])
    with seeded_global_rngs(0), without_load_report(config.model):
        model = build_plain_model(config, sizes, example, data["task"])
    return probes_differ(probe, repeat_probe(probe, config.model, model, example))

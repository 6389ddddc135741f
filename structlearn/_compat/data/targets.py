"""Trees under ``data.legacy_reader``: whole numbers as targets are class numbers, and are never renumbered."""

from collections.abc import Mapping

from structlearn._compat.data.notes import legacy_reading_note
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.custom.arrays import Array
from structlearn.hpc.data.custom.target_encoding import TargetScan
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.trees.targets import AmbiguousTargetsError, describe_ambiguous_targets, number_classes


def number_run_classes(
    scans: Mapping[PartName, TargetScan],
    largest_token: int,
    config: CustomData,
    prior: PriorTraining,
    *,
    sizes_model: bool,
) -> tuple[Array | None, tuple[str, ...]]:
    """Call :func:`number_classes`, but keep the numbers that a run began with."""
    try:
        values, notes = number_classes(scans, largest_token, config, prior, sizes_model=sizes_model)
    except AmbiguousTargetsError:
        if not config.legacy_reader:
            raise
        count = 1 + max(value for scan in scans.values() for value in scan.values)
        fault = f"{describe_ambiguous_targets(scans, config)}, and are taken for {count:,} classes"
        return None, (legacy_reading_note(fault),)
    is_renumbered = values is not None and values.dtype.kind != "U" and not prior.classes
    if is_renumbered and config.legacy_reader:
        return None, notes
    return values, notes

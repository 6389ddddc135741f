"""Overlapping parts under ``data.legacy_reader``: training keeps the samples that are also held out."""

from structlearn._compat.data.notes import legacy_reading_note
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.data.split_overlap import OverlapHandler, exclude_overlap
from structlearn.hpc.data.stratified_sampling import Indices


def overlap_handler(config: DataConfig) -> OverlapHandler:
    """Return what a run does about an overlap."""
    return _keep_overlap if getattr(config, "legacy_reader", False) else exclude_overlap


def _keep_overlap(overlap: Indices, fault: str) -> tuple[Indices, str]:
    return overlap[:0], legacy_reading_note(fault)

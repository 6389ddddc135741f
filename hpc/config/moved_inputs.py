"""Recognize the inputs of begun runs at a new path, so that a moved project keeps the identities of its runs."""

import os
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

from structlearn.hpc.config.input_paths import VARIANT_MODEL_PREFIX, input_checksum, input_paths, load_input_checksums
from structlearn.hpc.config.run_config import Config


def follow_moved_inputs(config: Config, find_original: Callable[[str], str]) -> Config:
    """Add each input that has moved to `original_paths`. Pairs that the user has given stay."""
    originals = dict(config.original_paths)
    for path in input_paths(config).values():
        if path not in originals and (original := find_original(path)) != path:
            originals[path] = original
    pairs = tuple(originals.items())
    return config if pairs == config.original_paths else replace(config, original_paths=pairs)


def find_original_path(path: str, runs: Iterable[tuple[Path, Config]]) -> str:
    """Return the path under which these runs know an input; `path` itself if they know it so, or not at all.

    The content decides. Where no checksum is known, the input must have moved together with the run's folder. Its name
    would not do: many files are called model.safetensors.

    Args:
        path: where the input is now.
        runs: the present folder of each run, with its frozen configuration.
    """
    checksums: dict[str, set[str]] = defaultdict(set)
    moved_along = []
    for run_dir, frozen in runs:
        saved = load_input_checksums(run_dir)
        for key, earlier in input_paths(frozen).items():
            original = dict(frozen.original_paths).get(earlier, earlier)
            if path in {earlier, original}:
                return original
            if saved.get(key):
                checksums[original].add(str(saved[key]))
            if earlier and path and os.path.relpath(earlier, frozen.run_dir) == os.path.relpath(path, run_dir):
                moved_along.append(original)
    checksum = input_checksum(path) if checksums else ""
    for original in moved_along:
        if not checksum or original not in checksums or checksum in checksums[original]:
            return original
    return next((original for original, known in checksums.items() if checksum in known), path)


def describe_moves(config: Config) -> list[str]:
    """Return a message for each input that has moved."""
    return [
        f"{path} is taken for the moved {original}, so runs keep their identity; if it is another, give a new run_dir"
        for path, original in config.original_paths
        if path != original and not original.startswith(VARIANT_MODEL_PREFIX)
    ]

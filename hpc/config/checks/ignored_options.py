"""Detect options that would be ignored. Each method reports its own."""

from collections.abc import Iterator
from pathlib import Path

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.methods.method import Method


def overridden_option_problems(config: Config) -> Iterator[str]:
    """Yield a problem for each option that another one overrides, unless the run exists and must stay resumable."""
    found = [
        f"{key}.{option}: {reason}"
        for key, method in _method_sections(config)
        for option, reason in method.overridden_options()
    ]
    if found and not (Path(config.run_dir) / CONFIG_FILE).exists():
        yield from found


def ignored_option_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for each option that has no effect."""
    trained = getattr(config.model, "weights", None) is not None
    for key, method in _method_sections(config):
        for option, reason in (*method.overridden_options(), *method.unused_options(lambda: trained)):
            yield f"{key}.{option}: {reason}"
    checkpoint = config.checkpoint
    if not checkpoint.is_timed and checkpoint.min_interval_s not in {0, type(checkpoint)().min_interval_s}:
        key = "every_epochs" if checkpoint.every_epochs else "every_steps"
        yield f"checkpoint.min_interval_s: has no effect, because checkpoint.{key} is set; set that to null"


def _method_sections(config: Config) -> list[tuple[str, Method]]:
    """Return the sections that are methods, with their keys."""
    sections: dict[str, object] = {
        "optimizer": config.optimizer,
        "pruning": config.pruning,
        "sparsity": config.sparsity,
    }
    sections |= {f"regularizers.{number}": each for number, each in enumerate(config.regularizers)}
    sections |= {f"penalties.{number}": each for number, each in enumerate(config.penalties)}
    return [(key, each) for key, each in sections.items() if isinstance(each, Method)]

"""What happens to held-out samples that cannot be kept from training."""

from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.runtime.errors import ConfigError


def refuse_overlap(config: DataConfig, fault: str, advice: str) -> str:
    """Raise ConfigError for an overlap that cannot be left out. If ``data.overlap`` allows it, return a note."""
    if config.overlap == "refuse":
        raise ConfigError(f"{fault}; {advice}. To score samples that were trained on, set data.overlap: allow")
    return f"{fault}, so the scores are too good"

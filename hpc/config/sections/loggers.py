"""The section ``loggers``: experiment trackers that receive a run's curves while it trains."""

from collections.abc import Iterable, Iterator, Sequence
from importlib.util import find_spec
from typing import Annotated, Any, Final, Literal

from pydantic import BeforeValidator, Field, Tag

from structlearn.arguments.used_values import IfNull
from structlearn.hpc.config.sections.named_unions import name_discriminator
from structlearn.methods.options import Text, section

_NOT_IN_PROJECT: Final = "/\\#?%:"


@section
class TensorBoardLogger:
    """Event files for TensorBoard, in the run's folder `tensorboard/`.

    A resumed run replaces them with its whole history, so no point appears twice. An open TensorBoard follows.

    TensorBoard names a run by its path. So a sweep has a folder `tensorboard/` too, with a link to each run under its
    variant, swept values and seed: use `tensorboard --logdir runs/SWEEP/tensorboard`. Any folder above shows each run
    twice, by its name and by its id.

    TensorBoard shows only a sample of a long curve, which may miss a spike. To see all points, start it with
    `--samples_per_plugin scalars=1000000`.
    """

    name: Literal["tensorboard"] = "tensorboard"


@section
class WandbLogger:
    """A run of Weights & Biases, whose local files are in the run's folder `wandb/`.

    - It uses your `wandb login` or `WANDB_API_KEY`. Without a login, or without a response within 30 s, it writes an
      offline run. Upload those with `wandb sync runs/SWEEP/*/wandb/offline-run-*`.
    - The server cannot delete points, so it gets an epoch only once a checkpoint covers it. A run that goes back
      further, such as a script that starts over, becomes a new run on the server.
    - The steps of a configured run are sent at once. If a crash repeats some, the server keeps their first values.
    - A run of a sweep is named by its variant, swept values and seed.
    - System metrics, code, console output and W&B's error reports are not sent.
    - It is tested against a mock server, not against the service.
    """

    name: Literal["wandb"] = "wandb"
    project: Annotated[
        Annotated[Text, Field(min_length=1, max_length=128)] | None, IfNull(reason="W&B's settings decide")
    ] = None
    """The project; null: that of W&B's own settings, such as `WANDB_PROJECT`, or else the name of the folder that holds
    the run, which for a sweep is the sweep's."""
    entity: Annotated[Text | None, IfNull(reason="W&B's settings decide")] = None
    """The user or team; null: that of W&B's own settings."""
    group: Annotated[Text | None, IfNull(reason="W&B's settings decide")] = None
    """The group of runs; null: that of W&B's own settings."""
    tags: tuple[Annotated[Text, Field(min_length=1, max_length=64)], ...] = ()
    """Tags of the run, in addition to its state."""
    mode: Annotated[Literal["online", "offline"] | None, IfNull(reason="W&B's settings decide")] = None
    """`offline` only writes files, for `wandb sync`; on nodes without a network it saves the wait. null: the mode of
    W&B's own settings, such as `WANDB_MODE`, which is online by default.
    """


Logger = TensorBoardLogger | WandbLogger


def _name_as_section(given: Any) -> Any:
    return {"name": given.lower()} if isinstance(given, str) else given


LoggerConfig = Annotated[
    Annotated[TensorBoardLogger, Tag("tensorboard")] | Annotated[WandbLogger, Tag("wandb")],
    name_discriminator(""),
    BeforeValidator(_name_as_section),
]


def names_as_list(given: Any) -> Any:
    """Let a text such as "tensorboard, wandb" stand for a list of names."""
    return given.replace(",", " ").split() if isinstance(given, str) else given


LoggersConfig = Annotated[tuple[LoggerConfig, ...], BeforeValidator(names_as_list)]


def logger_problems(loggers: Sequence[Logger]) -> Iterator[str]:
    """Check what the types of the keys do not."""
    names = [logger.name for logger in loggers]
    for name in dict.fromkeys(name for name in names if names.count(name) > 1):
        yield f"loggers: {name} is listed {names.count(name)} times; list it once"
    for index, logger in enumerate(loggers):
        if isinstance(logger, WandbLogger) and set(logger.project or "") & set(_NOT_IN_PROJECT):
            yield (
                f"loggers.{index}.project: got {logger.project!r}, but W&B allows none of "
                f"{' '.join(_NOT_IN_PROJECT)} in this name; a user or team goes into entity"
            )


def missing_library_warnings(names: Iterable[str]) -> dict[str, str]:
    """Return a warning for each logger, by name, that needs a package which is not installed."""
    warnings = {}
    for name in dict.fromkeys(names):
        if missing := [package for package in (name, "pandas") if not _is_installed(package)]:
            warnings[name] = (
                f"loggers: {name} is skipped where the package {missing[0]} is missing, as it is here; "
                f"pip install 'structlearn[{name}]'"
            )
    return warnings


def _is_installed(package: str) -> bool:
    spec = find_spec(package)
    return spec is not None and spec.origin is not None  # a folder of logs with that name has no origin

"""Arguments of the commands for a single run: ``train``, ``export``, ``evaluate``, ``predict`` and ``models``."""

from pathlib import Path
from typing import Annotated

import typer

from structlearn.jobs.cli.shared_options import JsonFlag, Progress, config_and_overrides, override_args
from structlearn.jobs.commands.export import ExportFormat
from structlearn.jobs.commands.export import export_command as write_export


def train(
    context: typer.Context,
    config: Annotated[Path | None, typer.Argument(help="The run's YAML file; left out: all defaults.")] = None,
    ranks: Annotated[int | None, typer.Option(help="Start so many MPI ranks on this machine.")] = None,
    progress: Annotated[Progress, typer.Option(help="What to show while training.")] = "auto",
    as_json: Annotated[bool, typer.Option("--json", help="End with one JSON object on standard output.")] = False,
    print_config: Annotated[
        bool, typer.Option("--print-config", help="Print the resolved configuration and leave.")
    ] = False,
    print_schema: Annotated[
        bool, typer.Option("--print-schema", help="Print the JSON schema of configurations and leave.")
    ] = False,
) -> None:
    """Train one run. Any key of the configuration can be given as --KEY.SUBKEY VALUE.

    Alone, with --ranks N, or under mpiexec or srun. Running it again on the same run_dir resumes.
    """
    from structlearn.jobs.ranks.start_training import run_training

    code = run_training(
        *config_and_overrides(context, config),
        ranks=ranks,
        progress=progress,
        as_json=as_json,
        print_config=print_config,
        print_schema=print_schema,
    )
    raise typer.Exit(code)


def export(
    run_dir: Annotated[Path, typer.Argument(help="The folder of a run that has ended.")],
    out: Annotated[Path, typer.Option(help="The file; one that is there is replaced.")],
    kind: Annotated[
        ExportFormat | None,
        typer.Option("--format", help="What kind of file; left out: as it ends.", case_sensitive=False),
    ] = None,
) -> None:
    """Write the network that a run has ended with: small, plain layers only, for torch, ONNX or safetensors."""
    typer.echo(write_export(run_dir, kind, out))


def evaluate(
    context: typer.Context,
    run_dir: Annotated[Path, typer.Argument(help="The folder of a run that has ended, or of a sweep.")],
    as_json: JsonFlag = False,
) -> None:
    """Score the network that a run has ended with, on the run's own samples or, with --data.KEY VALUE, on others.

    Measures its inference time, too, which report shows against accuracy.
    """
    from structlearn.jobs.commands.evaluate import evaluate_command as score

    raise typer.Exit(score(run_dir, override_args(context, context.args, "data"), as_json=as_json))


def predict(
    run_dir: Annotated[Path, typer.Argument(help="The folder of a run that has ended.")],
    out: Annotated[Path, typer.Option(help="The file, .csv or .npz; one that is there is replaced.")],
    inputs: Annotated[
        Path | None,
        typer.Argument(help="A table, an image, or a folder of images; left out: the run's own test samples."),
    ] = None,
    probabilities: Annotated[
        bool, typer.Option("--probabilities", help="Write the probabilities of all classes, too.")
    ] = False,
) -> None:
    """Write what the network that a run has ended with answers for samples, which need no targets."""
    from structlearn.jobs.commands.predict import predict_command as answer

    typer.echo(answer(run_dir, inputs, out, probabilities=probabilities))


def models(as_json: JsonFlag = False) -> None:
    """List the networks that there are."""
    from structlearn.jobs.commands.list_builtins import list_models as show

    raise typer.Exit(show(as_json=as_json))

"""Arguments of the commands for a single run: ``init``, ``train``, ``evaluate``, ``predict`` and others."""

import json
from pathlib import Path
from typing import Annotated, Literal

import typer

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.cli.shared_options import JsonFlag, OnlyRuns, Progress, override_args
from structlearn.jobs.commands.export import ExportFormat, export_command

SizeOption = Annotated[
    str | None, typer.Option(help="One of the run's pruning.sizes, such as 0.25; default: the last.")
]
EnsembleFlag = Annotated[
    bool, typer.Option("--ensemble", help="Average the seeds of a sweep, or those of one of its runs' setting.")
]
MembersOption = Annotated[
    list[Path] | None, typer.Option("--with", metavar="RUN_DIR", help="Average with this run; may be repeated.")
]


def init(
    context: typer.Context,
    path: Annotated[
        Path | None,
        typer.Argument(help="A folder of images, a table, a text, token ids or a script; default: embedded digits."),
    ] = None,
    out: Annotated[Path | None, typer.Option(help="The YAML file to write; default: named after the input.")] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite that file if it exists.")] = False,
    study: Annotated[
        str | None, typer.Option(metavar="NAME", help="Write this study of `structlearn studies` instead.")
    ] = None,
) -> None:
    """Write a commented starting file for your data, your script or a published study.

    Correct a guess with --data.KEY VALUE, such as --data.target Price or --data.name text. A script is read, never run.
    """
    from structlearn.jobs.commands.init import write_starter_file
    from structlearn.jobs.commands.init_study import write_study

    overrides = override_args(context, context.args, "data")
    if study is None:
        raise typer.Exit(write_starter_file(path, out, overrides, force=force))
    if path or overrides:
        raise ConfigError(
            f"--study: got {path or overrides[0]} beside it, but a study is written as published; edit its file, or "
            f"give --KEY.SUBKEY VALUE to submit"
        )
    raise typer.Exit(write_study(study, out, force=force))


def train(
    context: typer.Context,
    config: Annotated[Path | None, typer.Argument(help="The run's YAML file; optional.")] = None,
    ranks: Annotated[int | None, typer.Option(help="Number of MPI ranks to start on this machine.")] = None,
    progress: Annotated[Progress, typer.Option(help="What to show while training.")] = "auto",
    as_json: Annotated[bool, typer.Option("--json", help="End with one JSON object on standard output.")] = False,
    print_config: Annotated[
        bool, typer.Option("--print-config", help="Print the resolved configuration and exit.")
    ] = False,
    print_schema: Annotated[
        bool, typer.Option("--print-schema", help="Print the JSON schema of configurations and exit.")
    ] = False,
) -> None:
    """Train one run, as in `structlearn train houses.yaml --epochs 20`.

    `structlearn init houses.csv` writes such a file. Any of its keys can also be given as --KEY.SUBKEY VALUE.

    Runs as one process, with --ranks N, or under mpiexec or srun. Running it again on the same run_dir resumes.
    """
    from structlearn.hpc.config.loading import config_json_schema
    from structlearn.jobs.ranks.start_training import print_run_config, run_training

    overrides = override_args(context, context.args)
    code = 0
    if print_schema:
        print(json.dumps(config_json_schema(), indent=2))  # noqa: T201 - the output
    elif print_config:
        print_run_config(config, overrides, ranks)
    else:
        code = run_training(config, overrides, ranks=ranks, progress=progress, as_json=as_json)
    raise typer.Exit(code)


def _use_trained_code(context: typer.Context, run_dir: Path) -> None:
    """Use the code that has trained a run until the command ends."""
    from structlearn.hpc.code_copy.activation import using_trained_code

    context.with_resource(using_trained_code(run_dir))


def export(
    context: typer.Context,
    run_dir: Annotated[Path, typer.Argument(help="The folder of a finished run.")],
    out: Annotated[Path, typer.Option(help="The output file (overwritten), or the folder for transformers.")],
    kind: Annotated[
        ExportFormat | None,
        typer.Option("--format", help="Default: inferred from the extension.", case_sensitive=False),
    ] = None,
    size: SizeOption = None,
    int8: Annotated[
        bool, typer.Option("--int8", help="Quantize the ONNX file, and compare it with the float one.")
    ] = False,
) -> None:
    """Export a run's final model, pruned and with standard layers, for torch, ONNX, safetensors or transformers."""
    _use_trained_code(context, run_dir)
    typer.echo(export_command(run_dir, kind, out, size, int8=int8))


def evaluate(
    context: typer.Context,
    run_dir: Annotated[Path, typer.Argument(help="The folder of a finished run, or of a sweep.")],
    as_json: JsonFlag = False,
    size: SizeOption = None,
    *,
    ensemble: EnsembleFlag = False,
    others: MembersOption = None,
    answer: Annotated[
        Literal["last"] | None, typer.Option(help="Take the last epoch's model; default: the run's selected one.")
    ] = None,
    only: OnlyRuns = None,
) -> None:
    """Evaluate a run's final model on its own data or, with --data.KEY VALUE, on other data.

    --metrics mae,pearson adds scores. Also measures the inference time, which report plots against accuracy.
    """
    from structlearn.jobs.commands.evaluate import evaluate_command

    overrides = override_args(context, context.args, "data", "metrics")
    raise typer.Exit(
        evaluate_command(
            run_dir,
            overrides,
            as_json=as_json,
            size=size,
            ensemble=ensemble,
            others=others or (),
            last_epoch=bool(answer),
            only=only or (),
        )
    )


def predict(
    context: typer.Context,
    run_dir: Annotated[Path, typer.Argument(help="The folder of a finished run; with --ensemble, also of a sweep.")],
    out: Annotated[Path, typer.Option(help="The output file, .csv or .npz (overwritten).")],
    inputs: Annotated[
        Path | None,
        typer.Argument(help="A table, an image, or a folder of images; default: the run's test samples."),
    ] = None,
    probabilities: Annotated[
        bool, typer.Option("--probabilities", help="Also write the probability of every class.")
    ] = False,
    size: SizeOption = None,
    *,
    ensemble: EnsembleFlag = False,
    others: MembersOption = None,
    encoding: Annotated[
        str | None, typer.Option("--data.encoding", help="The encoding of a text table; default: the run's.")
    ] = None,
    new_categories: Annotated[
        str | None,
        typer.Option(
            "--data.new_categories", help="allow or refuse a column with no trained category; default: the run's."
        ),
    ] = None,
) -> None:
    """Write the predictions of a run's final model for samples, which need no targets."""
    from structlearn.jobs.commands.predict import predict_command

    if not (ensemble or others):
        _use_trained_code(context, run_dir)
    typer.echo(
        predict_command(
            run_dir,
            inputs,
            out,
            probabilities=probabilities,
            size=size,
            ensemble=ensemble,
            others=others or (),
            encoding=encoding,
            new_categories=new_categories,
        )
    )


def studies(as_json: Annotated[bool, typer.Option("--json", help="Print a JSON list of objects.")] = False) -> None:
    """List the published experiments that `init --study` writes as sweep files."""
    from structlearn.jobs.commands.list_builtins import print_studies

    raise typer.Exit(print_studies(as_json=as_json))


def models(as_json: JsonFlag = False) -> None:
    """List the built-in models."""
    from structlearn.jobs.commands.list_builtins import print_models

    raise typer.Exit(print_models(as_json=as_json))

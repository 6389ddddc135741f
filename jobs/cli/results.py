"""Arguments of the commands that plot: ``report``, ``forecast``, ``signal``, ``landscape`` and ``spectrum``.

In ``jobs``, only this module and ``figure_output.py`` import ``analysis``.
"""

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from structlearn.hpc.errors import ConfigError, RunError
from structlearn.jobs.cli.pictures import picture_format, write_picture
from structlearn.jobs.cli.shared import Json, file_and_keys


def _repeated(metavar: str, text: str) -> Any:
    return typer.Option(metavar=metavar, help=text, rich_help_panel="Options that may be repeated")


_Words = list[str] | None
_FIGURES = (
    "differences, effects, pareto_size, pareto_time, pareto_batch, "
    "sparsity, learning_curves, layer_widths, smoothness, time_profile"
)
_PANELS = "train_loss, valid_loss, test_loss, valid_accuracy, test_accuracy, parameters"


def report(
    source: Annotated[
        list[Path], typer.Argument(help="A run folder, a folder of run folders, or a collected file; or several.")
    ],
    out: Annotated[Path, typer.Option(help="Folder for the page, tables and figures.")] = Path("report"),
    with_failed: Annotated[
        bool, typer.Option("--with-failed", help="Average runs that diverged or stayed at chance, too.")
    ] = False,
    strict: Annotated[bool, typer.Option("--strict", help="Fail if any run cannot be read.")] = False,
    only: Annotated[
        _Words, _repeated("KEY=VALUE", "Take only such runs; also KEY=A,B, KEY!=VALUE, 'KEY<=NUMBER'.")
    ] = None,
    label: Annotated[_Words, _repeated("KEY=TEXT", "The name of a key; KEY:VALUE=TEXT: of a value.")] = None,
    order: Annotated[
        _Words, _repeated("KEY", "Sort and colour settings by this key; also KEY=FIRST,SECOND, or best.")
    ] = None,
    baseline: Annotated[_Words, _repeated("KEY=VALUE", "Compare with the best such setting.")] = None,
    figure: Annotated[_Words, _repeated("NAME", f"Draw only these: {_FIGURES}.")] = None,
    panel: Annotated[_Words, _repeated("NAME", f"Panels of the learning curves: {_PANELS}.")] = None,
    export: Annotated[_Words, _repeated("FORMAT", "Also write the runs for tensorboard or wandb, or as csv.")] = None,
    width: Annotated[float | None, typer.Option(metavar="CM", help="The width of figures; 8.5 for a column.")] = None,
    options: Annotated[Path | None, typer.Option(metavar="FILE", help="A YAML file with any of these options.")] = None,
) -> None:
    """Make tables, figures and one page that shows them, from the records of runs."""
    try:
        from structlearn.analysis.report import OutputError, write_report
    except ModuleNotFoundError as error:
        raise RunError(f"report: {error.name} is not installed; pip install 'structlearn[analysis]'") from None
    from structlearn.analysis import RecordError
    from structlearn.analysis.exports import ExportError
    from structlearn.analysis.options import OptionError, read_options

    try:
        chosen = read_options(
            options, strict=strict, with_failed=with_failed, only=only, label=label, order=order, baseline=baseline,
            figure=figure, panel=panel, width=width, export=export,
        )  # fmt: skip
        written = write_report(source, out, chosen)
    except OptionError as error:
        raise ConfigError(str(error)) from None
    except (RecordError, ExportError, OutputError) as error:
        raise RunError(str(error)) from None
    for kind, paths in written.items():
        for path in paths:
            typer.echo(f"{kind}: {path}")


def forecast(
    run: Annotated[Path | None, typer.Argument(help="A run of one rank: gives parameters, step and spread.")] = None,
    *,
    latency_us: Annotated[float | None, typer.Option(help="Microseconds; doctor --test-job measures it.")] = None,
    bandwidth_gb: Annotated[float | None, typer.Option(help="Gigabytes a second; measured with the latency.")] = None,
    ranks_per_node: Annotated[int, typer.Option(help="Ranks that share this bandwidth.")] = 1,
    parameters: Annotated[int | None, typer.Option(help="Numbers in the network.")] = None,
    step_ms: Annotated[float | None, typer.Option(help="Milliseconds of a step of one rank alone.")] = None,
    spread: Annotated[
        float | None, typer.Option(help="Standard deviation of steps over their mean; left out: the run's, or 0.05.")
    ] = None,
    slowest: Annotated[float, typer.Option(help="One rank's steps take so many times as long.")] = 1.0,
    layers: Annotated[int, typer.Option(help="Layers of 65,536 weights or more: sync averages each alone.")] = 1,
    gpu: Annotated[bool, typer.Option("--gpu", help="GPUs train, while cores move messages.")] = False,
    tau: Annotated[int, typer.Option(help="exchange.tau of persyn; gossip has rho 1 / tau.")] = 10,
    bucket_mb: Annotated[float, typer.Option(help="exchange.bucket_mb of sync.")] = 2.0,
    ranks: Annotated[list[int] | None, typer.Option(help="May be repeated; left out: 8, 16, ... 4,096.")] = None,
    out: Annotated[Path | None, typer.Option(help="A figure, .png or .pdf; one that is there is replaced.")] = None,
    as_json: Json = False,
) -> None:
    """Say what throughput to expect of sync, persyn and gossip on many ranks, and which of them to take."""
    from structlearn.jobs.commands import forecast as command
    from structlearn.jobs.forecast.choice import CAUTION

    numbers = {
        "latency_us": latency_us, "bandwidth_gb": bandwidth_gb, "ranks_per_node": ranks_per_node,
        "parameters": parameters, "step_ms": step_ms, "spread": spread, "slowest": slowest, "layers": layers,
        "tau": tau, "bucket_mb": bucket_mb,
    }  # fmt: skip
    made = command.forecast(run, numbers, ranks or [], gpu=gpu)
    if out is not None:
        kind = picture_format(out)
        from structlearn.analysis.throughput import throughput

        write_picture(
            throughput([(row.ranks, row.speedup, row.take) for row in made.rows], made.title, CAUTION), kind, out
        )
    command.show(made, out, as_json=as_json)


def signal(
    context: typer.Context,
    config: Annotated[
        Path | None, typer.Argument(help="The YAML file of a run or a sweep; left out: defaults.")
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="The figure, .png or .pdf, which is replaced; left out: signal.png.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Show how values and gradients pass through the network that a run would start with, and warn of a poor start.

    Any key of the configuration can be given as --KEY.SUBKEY VALUE. Nothing is trained.
    """
    from structlearn.jobs.commands import propagation as command

    if out is None and find_spec("matplotlib") and find_spec("pandas"):
        out = Path("signal.png")
    kind = "" if out is None else picture_format(out)
    measured = command.measure(*file_and_keys(context, config))
    if out is not None:
        from structlearn.analysis.propagation import propagation

        write_picture(propagation(measured.values, measured.title), kind, out)
    command.show(measured, out, as_json=as_json)


def landscape(
    run_dir: Annotated[Path, typer.Argument(help="The folder of a run that has ended.")],
    *,
    others: Annotated[
        list[Path] | None,
        typer.Option("--with", metavar="RUN_DIR", help="Another run: the line to it. Twice: the plane through three."),
    ] = None,
    bend: Annotated[bool, typer.Option("--bend", help="Train a bent path to the other run, beside the line.")] = False,
    points: Annotated[int | None, typer.Option(help="Points along an axis; left out: 51, between two runs 41.")] = None,
    margin: Annotated[
        float | None, typer.Option(help="Reach beyond the runs; left out: 1 around one, 0.5 for two, 0.25 for three.")
    ] = None,
    samples: Annotated[int, typer.Option(help="Most samples that a loss is of; the same at all points.")] = 5000,
    part: Annotated[Literal["train", "valid", "test"], typer.Option(help="Which of the run's samples.")] = "train",
    statistics: Annotated[
        Literal["kept", "anew"] | None,
        typer.Option(help="BatchNorm's, at each point; left out: kept around one run, anew between runs."),
    ] = None,
    seed: Annotated[int | None, typer.Option(help="Seed of the directions or the bent path; left out: 0.")] = None,
    bend_steps: Annotated[int | None, typer.Option(help="Steps that train the bent path; left out: 2,000.")] = None,
    bend_lr: Annotated[float | None, typer.Option(help="Adam's first rate in these steps; left out: 0.01.")] = None,
    out: Annotated[
        Path | None, typer.Option(help="Folder for result and figure; left out: one in RUN_DIR/landscapes.")
    ] = None,
    ranks: Annotated[int | None, typer.Option(help="Start so many ranks on this machine, a GPU each.")] = None,
    device: Annotated[str | None, typer.Option("--compute.device", help="auto, cpu or cuda.")] = None,
    share_devices: Annotated[
        str | None, typer.Option("--compute.share_devices", metavar="true|false", help="Let ranks share a GPU.")
    ] = None,
    deadline_s: Annotated[
        float | None, typer.Option("--compute.deadline_s", help="Longest wait for another rank; left out: 600.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Measure and draw the loss in a random plane around a trained run, or between runs.

    Ranks of mpiexec or srun share the points. If it is stopped or killed, the same command goes on where it was.
    """
    from structlearn.hpc.config.folder import write_atomically
    from structlearn.jobs.commands import landscape as command

    options = {
        "bend": bend, "points": points, "margin": margin, "samples": samples, "part": part, "statistics": statistics,
        "seed": seed, "bend_steps": bend_steps, "bend_lr": bend_lr,
    }  # fmt: skip
    shared = {"true": True, "false": False}.get(share_devices or "", share_devices)
    compute = {"device": device, "share_devices": shared, "deadline_s": deadline_s}
    code, folder = command.measure([run_dir, *(others or [])], options, compute, out, ranks, as_json=as_json)
    if folder is None:
        raise typer.Exit(code)
    figures = []
    if find_spec("matplotlib") and find_spec("pandas"):
        from structlearn.analysis.landscapes import draw, read
        from structlearn.analysis.style import image

        figure = draw(read(folder))
        for kind in ("png", "pdf"):
            figures.append(folder / f"landscape.{kind}")
            write_atomically(figures[-1], image(figure, kind), durable=False)
    command.show(folder, figures, as_json=as_json)

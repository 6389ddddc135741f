"""Arguments of the commands that plot: ``report``, ``forecast``, ``signal``, ``landscape`` and ``spectrum``.

In ``jobs``, only this module and ``figure_output.py`` import ``analysis``.

The command ``structlearn spectrum``.
"""

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from structlearn.hpc.errors import ConfigError, RunError
from structlearn.jobs.cli.figure_output import figure_format, write_figure
from structlearn.jobs.cli.shared_options import JsonFlag, config_and_overrides


def _repeatable_option(metavar: str, text: str) -> Any:
    return typer.Option(metavar=metavar, help=text, rich_help_panel="Options that may be repeated")


_Strings = list[str] | None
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
        _Strings, _repeatable_option("KEY=VALUE", "Take only such runs; also KEY=A,B, KEY!=VALUE, 'KEY<=NUMBER'.")
    ] = None,
    label: Annotated[_Strings, _repeatable_option("KEY=TEXT", "The name of a key; KEY:VALUE=TEXT: of a value.")] = None,
    order: Annotated[
        _Strings, _repeatable_option("KEY", "Sort and colour settings by this key; also KEY=FIRST,SECOND, or best.")
    ] = None,
    baseline: Annotated[_Strings, _repeatable_option("KEY=VALUE", "Compare with the best such setting.")] = None,
    figure: Annotated[_Strings, _repeatable_option("NAME", f"Draw only these: {_FIGURES}.")] = None,
    panel: Annotated[_Strings, _repeatable_option("NAME", f"Panels of the learning curves: {_PANELS}.")] = None,
    export: Annotated[
        _Strings, _repeatable_option("FORMAT", "Also write the runs for tensorboard or wandb, or as csv.")
    ] = None,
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
    from structlearn.analysis.html_report.report_options import OptionError, read_options

    try:
        report_options = read_options(
            options, strict=strict, with_failed=with_failed, only=only, label=label, order=order, baseline=baseline,
            figure=figure, panel=panel, width=width, export=export,
        )  # fmt: skip
        written = write_report(source, out, report_options)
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
    as_json: JsonFlag = False,
) -> None:
    """Say what throughput to expect of sync, persyn and gossip on many ranks, and which of them to take."""
    from structlearn.jobs.commands import forecast as command
    from structlearn.jobs.forecast.recommendation import CAUTION

    numbers = {
        "latency_us": latency_us, "bandwidth_gb": bandwidth_gb, "ranks_per_node": ranks_per_node,
        "parameters": parameters, "step_ms": step_ms, "spread": spread, "slowest": slowest, "layers": layers,
        "tau": tau, "bucket_mb": bucket_mb,
    }  # fmt: skip
    result = command.make_forecast(run, numbers, ranks or [], gpu=gpu)
    if out is not None:
        kind = figure_format(out)
        from structlearn.analysis.plots.throughput_forecast import throughput_figure

        write_figure(
            throughput_figure([(row.ranks, row.speedup, row.take) for row in result.rows], result.title, CAUTION),
            kind,
            out,
        )
    command.print_forecast(result, out, as_json=as_json)


def signal(
    context: typer.Context,
    config: Annotated[
        Path | None, typer.Argument(help="The YAML file of a run or a sweep; left out: defaults.")
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="The figure, .png or .pdf, which is replaced; left out: signal.png.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Show how values and gradients pass through the network that a run would start with, and warn of a poor start.

    Any key of the configuration can be given as --KEY.SUBKEY VALUE. Nothing is trained.
    """
    from structlearn.jobs.commands import signal_propagation as command

    if out is None and find_spec("matplotlib") and find_spec("pandas"):
        out = Path("signal.png")
    kind = "" if out is None else figure_format(out)
    measured = command.run_signal(*config_and_overrides(context, config))
    if out is not None:
        from structlearn.analysis.plots.signal_propagation import propagation_figure

        write_figure(propagation_figure(measured.values, measured.title), kind, out)
    command.print_signal_report(measured, out, as_json=as_json)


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
    as_json: JsonFlag = False,
) -> None:
    """Measure and draw the loss in a random plane around a trained run, or between runs.

    Ranks of mpiexec or srun share the points. If it is stopped or killed, the same command goes on where it was.
    """
    from structlearn.hpc.locks.atomic_write import write_atomically
    from structlearn.jobs.commands import landscape as command

    options = {
        "bend": bend, "points": points, "margin": margin, "samples": samples, "part": part, "statistics": statistics,
        "seed": seed, "bend_steps": bend_steps, "bend_lr": bend_lr,
    }  # fmt: skip
    shared = {"true": True, "false": False}.get(share_devices or "", share_devices)
    compute = {"device": device, "share_devices": shared, "deadline_s": deadline_s}
    code, folder = command.run_landscape([run_dir, *(others or [])], options, compute, out, ranks, as_json=as_json)
    if folder is None:
        raise typer.Exit(code)
    figures = []
    if find_spec("matplotlib") and find_spec("pandas"):
        from structlearn.analysis.plots.landscapes import draw, read
        from structlearn.analysis.style import render_figure

        figure = draw(read(folder))
        for kind in ("png", "pdf"):
            figures.append(folder / f"landscape.{kind}")
            write_atomically(figures[-1], render_figure(figure, kind), durable=False)
    command.print_landscape(folder, figures, as_json=as_json)


# The names of structlearn.spectrum.ESTIMATORS, whose import would load torch.
Estimator = Literal["analytical", "invariant", "autoencoder", "sample"]


def spectrum(
    context: typer.Context,
    run_dir: Annotated[Path, typer.Argument(help="The folder of a run that has ended.")],
    *,
    layer: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="May be repeated; left out: the last hidden layer, or for gradients all."),
    ] = None,
    gradients: Annotated[
        bool, typer.Option("--gradients", help="Take each sample's gradient, not its activations.")
    ] = False,
    flat: Annotated[
        bool, typer.Option("--flat", help="Take each position of a map or text as features, not their mean.")
    ] = False,
    estimator: Annotated[Estimator, typer.Option(help="How the sample's eigenvalues are cleaned.")] = "analytical",
    samples: Annotated[int | None, typer.Option(min=13, help="How many are drawn; left out: up to 2,000.")] = None,
    part: Annotated[Literal["train", "valid", "test"], typer.Option(help="Where they are drawn from.")] = "train",
    seed: Annotated[int, typer.Option(min=0, help="Decides the samples, and the autoencoder's training.")] = 0,
    memory_gb: Annotated[float, typer.Option(help="Room for the values; more are computed several times.")] = 2.0,
    out: Annotated[
        Path | None, typer.Option(help="The figure, .png or .pdf, which is replaced; left out: spectrum.png.")
    ] = None,
    numbers: Annotated[Path | None, typer.Option(help="A .csv file for all eigenvalues, which is replaced.")] = None,
    listing: Annotated[bool, typer.Option("--list", help="Only list the layers and their sizes.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Estimate the eigenvalues of the covariance of a trained network's activations or gradients."""
    from structlearn.jobs.commands import spectrum as command

    command.check_options(run_dir, numbers, memory_gb, gradients=gradients, flat=flat)
    if listing:
        if unused := [each for each in _given_options(context) if each not in {"--list", "--json"}]:
            raise ConfigError(f"--list: it measures nothing; leave out {', '.join(unused)}")
        command.list_layers(run_dir, as_json=as_json)
        return
    if out is None and find_spec("matplotlib") and find_spec("pandas"):
        out = Path("spectrum.png")
    kind = "" if out is None else figure_format(out)
    command.check_writable("--out", out)
    command.check_writable("--numbers", numbers)
    found = command.run_spectrum(
        run_dir, layer or [], gradients=gradients, flat=flat, estimator=estimator, part=part, samples=samples,
        seed=seed, memory_gb=memory_gb,
    )  # fmt: skip
    if numbers is not None:
        command.write_eigenvalues(found, numbers)
    if out is not None:
        from structlearn.analysis.plots.eigenvalue_spectra import spectra_figure

        write_figure(spectra_figure(found), kind, out)
    command.print_spectra(found, out, numbers, as_json=as_json)


def _given_options(context: typer.Context) -> list[str]:
    """Return the options that the user typed on the command line."""
    sources = {each.opts[0]: context.get_parameter_source(each.name or "") for each in context.command.params}
    return [name for name, source in sources.items() if name.startswith("--") and source and source.name != "DEFAULT"]

"""The command ``structlearn spectrum``."""

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Literal

import typer

from structlearn.hpc.errors import ConfigError
from structlearn.jobs.cli.pictures import picture_format, write_picture
from structlearn.jobs.cli.shared import Json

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
    as_json: Json = False,
) -> None:
    """Estimate the eigenvalues of the covariance of a trained network's activations or gradients."""
    from structlearn.jobs.commands import spectrum as command

    command.check(run_dir, numbers, memory_gb, gradients=gradients, flat=flat)
    if listing:
        if unused := [each for each in _given(context) if each not in {"--list", "--json"}]:
            raise ConfigError(f"--list: it measures nothing; leave out {', '.join(unused)}")
        command.list_layers(run_dir, as_json=as_json)
        return
    if out is None and find_spec("matplotlib") and find_spec("pandas"):
        out = Path("spectrum.png")
    kind = "" if out is None else picture_format(out)
    command.check_writable("--out", out)
    command.check_writable("--numbers", numbers)
    found = command.measure(
        run_dir, layer or [], gradients=gradients, flat=flat, estimator=estimator, part=part, samples=samples,
        seed=seed, memory_gb=memory_gb,
    )  # fmt: skip
    if numbers is not None:
        command.write(found, numbers)
    if out is not None:
        from structlearn.analysis.spectra import spectra

        write_picture(spectra(found), kind, out)
    command.show(found, out, numbers, as_json=as_json)


def _given(context: typer.Context) -> list[str]:
    """Return the options that the user typed on the command line."""
    sources = {each.opts[0]: context.get_parameter_source(each.name or "") for each in context.command.params}
    return [name for name, source in sources.items() if name.startswith("--") and source and source.name != "DEFAULT"]

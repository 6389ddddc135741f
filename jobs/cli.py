"""The command ``structlearn``."""

import sys
from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from structlearn import __version__
from structlearn.hpc.config.launcher import promise
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.output import lead_nowhere, say
from structlearn.jobs.commands.export import Format
from structlearn.jobs.commands.export import export as write_export
from structlearn.jobs.commands.group import Group

# The base class of Typer's errors for a wrong command line. It is click's class, or that of the copy of click that
# newer versions of Typer include; no public name works for both.
_UsageError: Any = typer.BadParameter.__bases__[0]

# These are structlearn.jobs.clusters.cluster.Name and structlearn.hpc.config.root.Progress, whose import would load the
# whole configuration, and --help would take a second.
Cluster = Literal["slurm", "local", "debug"]
Progress = Literal["auto", "bar", "plain", "none"]

app = Group(
    name="structlearn",
    help="Train networks whose structure, learning rates and regularisation look after themselves.",
    pretty_exceptions_enable=False,
    context_settings={
        "help_option_names": ["--help", "-h"],
        "token_normalize_func": lambda word: word.replace("_", "-"),  # --dry_run is --dry-run
    },
)

_OVERRIDES = {"allow_extra_args": True, "ignore_unknown_options": True}


def _overrides(context: typer.Context, words: Sequence[str], *keys: str) -> list[str]:
    """Return the words of a command line that set keys of a configuration.

    Args:
        context: the command's.
        words: what follows the command and is none of its options.
        *keys: sections that may be set; none: all of a run's configuration.

    Raises:
        ConfigError: a word is nearly an option, and no key.
    """
    from structlearn.hpc.config.root import Config

    options = {name for option in context.command.params for name in option.opts if name.startswith("--")}
    known = {f"--{key}".replace("_", "-") for key in keys or Config.__dataclass_fields__}
    for word in words:
        name = word.partition("=")[0].partition(".")[0].replace("_", "-")
        near = get_close_matches(name, options | known, n=1) if name.startswith("--") else []
        if near and near[0] in options - known:
            raise ConfigError(f"{name}: no such option; did you mean {near[0]}? (see {context.command_path} --help)")
    return list(words)


def _tell_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"structlearn {__version__}")
        raise typer.Exit


@app.callback()
def _all(
    version: Annotated[
        bool, typer.Option("--version", help="Print the version and leave.", callback=_tell_version, is_eager=True)
    ] = False,
) -> None:
    """Take the options that belong to no command."""


@app.command(context_settings=_OVERRIDES)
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
    from structlearn.jobs.ranks.train import start

    words = list(context.args)
    if config is not None and str(config).startswith("--"):  # no file given: the first override took its place
        words.insert(0, str(config))
        config = None
    code = start(
        config,
        _overrides(context, words),
        ranks=ranks,
        progress=progress,
        as_json=as_json,
        print_config=print_config,
        print_schema=print_schema,
    )
    raise typer.Exit(code)


@app.command(context_settings=_OVERRIDES)
def submit(
    context: typer.Context,
    sweep: Annotated[Path, typer.Argument(help="The sweep's YAML file: a configuration, and what varies.")],
    cluster: Annotated[Cluster, typer.Option(help="Who makes the runs.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be submitted, and leave.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Submit the runs of a sweep that are missing. Any key of the file can be given as --KEY.SUBKEY VALUE.

    Submitting the same sweep again adds what it lacks; a run that is done is never made twice.
    """
    from structlearn.jobs.commands.submit import submit as hand_over

    raise typer.Exit(hand_over(sweep, _overrides(context, context.args), cluster, dry_run=dry_run, as_json=as_json))


@app.command()
def status(
    folder: Annotated[Path, typer.Argument(help="The folder of a sweep or of a run: its run_dir.")],
    everything: Annotated[bool, typer.Option("--all", help="Show every run.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Say how a run, or the runs of a sweep, are doing."""
    from structlearn.jobs.commands.status import status as show

    raise typer.Exit(show(folder, everything=everything, as_json=as_json))


@app.command()
def retry(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    failed: Annotated[
        bool, typer.Option("--failed", help="Those that failed; else those that are stopped or lost.")
    ] = False,
    cluster: Annotated[Cluster | None, typer.Option(help="Who makes the runs; left out: who did before.")] = None,
) -> None:
    """Start again what failed, or go on with what stopped."""
    from structlearn.jobs.commands.retry import retry as start

    raise typer.Exit(start(folder, cluster, failed=failed))


@app.command()
def cancel(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    runs: Annotated[list[str] | None, typer.Argument(help="Ids of runs, or how they begin; left out: all.")] = None,
) -> None:
    """End the jobs of a sweep. What trains stops at a checkpoint; retry goes on from there."""
    from structlearn.jobs.commands.retry import cancel as end

    raise typer.Exit(end(folder, runs or []))


@app.command()
def logs(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    run: Annotated[str, typer.Argument(help="The id of a run, or how it begins.")],
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Until the run ends.")] = False,
) -> None:
    """Print what a run of a sweep has printed."""
    from structlearn.jobs.commands.retry import logs as show

    raise typer.Exit(show(folder, run, follow=follow))


@app.command()
def collect(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    out: Annotated[Path | None, typer.Option(help="The file; left out: beside the folder, with its name.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Copy all records of a sweep into one HDF5 file, and name what is missing (then the exit code is 1)."""
    from structlearn.jobs.commands.collect import collect as gather

    raise typer.Exit(gather(folder, out, as_json=as_json))


@app.command()
def clean(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    everything: Annotated[
        bool, typer.Option("--all", help="The last one of each run, too: it can then not be exported any more.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Say what would be removed, and leave.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Remove checkpoints of runs that are done, all but the last of each: their networks stay."""
    from structlearn.jobs.commands.clean import clean as remove

    raise typer.Exit(remove(folder, everything=everything, dry_run=dry_run, as_json=as_json))


@app.command()
def report(
    source: Annotated[
        list[Path], typer.Argument(help="A run folder, a folder of run folders, or a collected file; or several.")
    ],
    out: Annotated[Path, typer.Option(help="Folder for the page, tables and figures.")] = Path("report"),
    with_failed: Annotated[
        bool, typer.Option("--with-failed", help="Average runs that diverged or stayed at chance, too.")
    ] = False,
) -> None:
    """Make tables, figures and one page that shows them, from the records of runs."""
    try:
        from structlearn.analysis.report import OutputError
        from structlearn.analysis.report import report as make
    except ModuleNotFoundError as error:
        raise RunError(f"report: {error.name} is not installed; pip install 'structlearn[analysis]'") from None
    from structlearn.analysis import RecordError

    try:
        page = make(source, out, with_failed=with_failed)
    except (RecordError, OutputError) as error:
        raise RunError(str(error)) from None
    typer.echo(f"report: {page}")
    for picture in sorted(page.parent.glob("*.png")):
        typer.echo(f"figure: {picture}")


@app.command()
def export(
    run_dir: Annotated[Path, typer.Argument(help="The folder of a run that has ended.")],
    out: Annotated[Path, typer.Option(help="The file; one that is there is replaced.")],
    kind: Annotated[
        Format | None, typer.Option("--format", help="What kind of file; left out: as it ends.", case_sensitive=False)
    ] = None,
) -> None:
    """Write the network that a run has ended with: small, plain layers only, for torch, ONNX or safetensors."""
    typer.echo(write_export(run_dir, kind, out))


@app.command(context_settings=_OVERRIDES)
def evaluate(
    context: typer.Context,
    run_dir: Annotated[Path, typer.Argument(help="The folder of a run that has ended.")],
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Score the network that a run has ended with, on the run's own samples or, with --data.KEY VALUE, on others."""
    from structlearn.jobs.commands.evaluate import evaluate as score

    raise typer.Exit(score(run_dir, _overrides(context, context.args, "data"), as_json=as_json))


@app.command()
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
    from structlearn.jobs.commands.predict import predict as answer

    typer.echo(answer(run_dir, inputs, out, probabilities=probabilities))


@app.command()
def models(
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """List the networks that there are."""
    from structlearn.jobs.commands.choices import models as show

    raise typer.Exit(show(as_json=as_json))


data = Group(invoke_without_command=True)
app.add_typer(data, name="data")

_Images = Annotated[Path, typer.Argument(help="A folder with a folder for each class, or a packed file.")]
_ImageNet = Annotated[bool, typer.Option("--imagenet", help="The folder is laid out as ImageNet is published.")]
_Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]


@data.callback()
def data_sets(context: typer.Context, as_json: _Json = False) -> None:
    """List the data sets that there are; or pack, describe and verify images, your own or ImageNet."""
    if context.invoked_subcommand is None:
        from structlearn.jobs.commands.choices import data as show

        raise typer.Exit(show(as_json=as_json))
    if as_json:
        raise ConfigError(f"--json: give it after {context.invoked_subcommand}")


@data.command("pack")
def data_pack(
    folder: _Images,
    out: Annotated[Path, typer.Option(help="The file to write.")],
    imagenet: _ImageNet = False,
    size: Annotated[int | None, typer.Option(help="Pixels of the shorter side at most; left out: all.", min=1)] = None,
    quality: Annotated[
        int | None, typer.Option(help="Of JPEG files that are written; without --size, of all images.", min=1, max=100)
    ] = None,
    as_json: _Json = False,
) -> None:
    """Pack image files into one HDF5 file. Running it again goes on where it was stopped."""
    from structlearn.jobs.commands.data import pack

    raise typer.Exit(pack(folder, out, imagenet=imagenet, size=size, quality=quality, as_json=as_json))


@data.command("info")
def data_info(path: _Images, imagenet: _ImageNet = False, as_json: _Json = False) -> None:
    """Say how many images and classes there are, and how large they are."""
    from structlearn.jobs.commands.data import info

    raise typer.Exit(info(path, imagenet=imagenet, as_json=as_json))


@data.command("verify")
def data_verify(path: _Images, imagenet: _ImageNet = False, as_json: _Json = False) -> None:
    """Decode all images, and name those that cannot be read (then the exit code is 1)."""
    from structlearn.jobs.commands.data import verify

    raise typer.Exit(verify(path, imagenet=imagenet, as_json=as_json))


@app.command(context_settings=_OVERRIDES)
def doctor(
    context: typer.Context,
    test_job: Annotated[
        bool, typer.Option("--test-job", help="Also have SLURM start two ranks, and measure the network between them.")
    ] = False,
    sweep: Annotated[Path | None, typer.Option(help="A sweep file: the test job asks for what its runs do.")] = None,
    wait: Annotated[float, typer.Option(help="Minutes to wait for the test job; then it is cancelled.", min=0.1)] = 10,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Say what this machine and its cluster offer, what is wrong, and how to mend it.

    With --test-job, what the job asks for can be given as --resources.KEY VALUE, by the keys of a sweep file.
    """
    from structlearn.jobs.commands.doctor import doctor as examine
    from structlearn.jobs.doctor.trial import needs

    overrides = _overrides(context, context.args, "resources")
    if not test_job and (overrides or sweep):
        raise ConfigError(f"{overrides[0] if overrides else '--sweep'}: goes with --test-job, and nowhere else")
    job = needs(sweep, overrides) if test_job else None
    raise typer.Exit(examine(as_json=as_json, job=job, wait_s=60 * wait))


@app.command()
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
    as_json: _Json = False,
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
        if (kind := out.suffix[1:].lower()) not in {"png", "pdf"} or out.is_dir():
            raise ConfigError(f"--out: got {out}; give the name of a file that ends in .png or .pdf")
        try:
            from structlearn.analysis.style import image
            from structlearn.analysis.throughput import throughput
        except ModuleNotFoundError as error:
            raise RunError(f"--out: {error.name} is not installed; pip install 'structlearn[analysis]'") from None
        figure = throughput([(row.ranks, row.speedup, row.take) for row in made.rows], made.title, CAUTION)
        out.parent.mkdir(parents=True, exist_ok=True)
        out.write_bytes(image(figure, kind))
    command.show(made, out, as_json=as_json)


def main() -> None:
    """Run the console script: print one message for an error, no traceback, and exit with the documented code."""
    arguments = sys.argv[1:]
    try:
        # A command's typer.Exit comes back as its code.
        code = app(arguments or ["--help"], prog_name="structlearn", standalone_mode=False)
        if sys.stdout is not None:
            sys.stdout.flush()
        sys.exit(code if arguments else 2)
    except typer.Abort:
        sys.exit(130)
    except _UsageError as error:
        where = error.ctx.command_path if error.ctx else "structlearn"
        message = " ".join(error.format_message().replace("Value error, ", "").split())
        _say(f"{message.rstrip('.')} (see {where} --help)")
        sys.exit(2)
    except RunError as error:
        _say(str(error))
        sys.exit(error.exit_code)
    except OSError as error:  # for example, no process reads the output any more; training does not stop for that
        if error.filename is None:
            _say(f"the output cannot be written ({error.strerror}); send it elsewhere")
        else:
            _say(f"{error.filename}: {error.strerror}; see that the disk has room, and that you may use it")
        lead_nowhere(sys.stdout)
        sys.exit(1)


def _say(message: str) -> None:
    """Print one message on standard error. Under a launcher, only rank 0 prints."""
    try:
        made = promise()
    except ConfigError:  # the launcher's variables are invalid, and the message says so
        made = None
    if made is None or not made.rank:
        say(f"structlearn: {message}", sys.stderr)

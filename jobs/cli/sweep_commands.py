"""Arguments of the commands for sweeps and clusters: ``submit``, ``status``, ``retry``, ``doctor`` and others."""

from pathlib import Path
from typing import Annotated

import typer

from structlearn.hpc.errors import ConfigError
from structlearn.jobs.cli.shared_options import Cluster, JsonFlag, override_args


def submit(
    context: typer.Context,
    sweep: Annotated[Path, typer.Argument(help="The sweep's YAML file: a configuration, and what varies.")],
    cluster: Annotated[Cluster, typer.Option(help="Who makes the runs.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be submitted, and leave.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Submit the runs of a sweep that are missing. Any key of the file can be given as --KEY.SUBKEY VALUE.

    Submitting the same sweep again adds what it lacks; a run that is done is never made twice.
    """
    from structlearn.jobs.commands.submit import submit_sweep as hand_over

    raise typer.Exit(hand_over(sweep, override_args(context, context.args), cluster, dry_run=dry_run, as_json=as_json))


def status(
    folder: Annotated[Path, typer.Argument(help="The folder of a sweep or of a run: its run_dir.")],
    everything: Annotated[bool, typer.Option("--all", help="Show every run.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Say how a run, or the runs of a sweep, are doing."""
    from structlearn.jobs.commands.status import print_status as show

    raise typer.Exit(show(folder, everything=everything, as_json=as_json))


def retry(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    failed: Annotated[
        bool, typer.Option("--failed", help="Those that failed; else those that are stopped or lost.")
    ] = False,
    cluster: Annotated[Cluster | None, typer.Option(help="Who makes the runs; left out: who did before.")] = None,
) -> None:
    """Start again what failed, or go on with what stopped."""
    from structlearn.jobs.commands.retry import retry_runs as start

    raise typer.Exit(start(folder, cluster, failed=failed))


def cancel(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    runs: Annotated[list[str] | None, typer.Argument(help="Ids of runs, or how they begin; left out: all.")] = None,
) -> None:
    """End the jobs of a sweep. What trains stops at a checkpoint; retry goes on from there."""
    from structlearn.jobs.commands.retry import cancel_sweep as end

    raise typer.Exit(end(folder, runs or []))


def logs(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    run: Annotated[str, typer.Argument(help="The id of a run, or how it begins.")],
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Until the run ends.")] = False,
) -> None:
    """Print what a run of a sweep has printed."""
    from structlearn.jobs.commands.retry import print_logs as show

    raise typer.Exit(show(folder, run, follow=follow))


def collect(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    out: Annotated[Path | None, typer.Option(help="The file; left out: beside the folder, with its name.")] = None,
    as_json: JsonFlag = False,
) -> None:
    """Copy all records of a sweep into one HDF5 file, and name what is missing (then the exit code is 1)."""
    from structlearn.jobs.commands.collect import collect_sweep as gather

    raise typer.Exit(gather(folder, out, as_json=as_json))


def clean(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    everything: Annotated[
        bool, typer.Option("--all", help="The last one of each run, too: it can then not be exported any more.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Say what would be removed, and leave.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Remove checkpoints of runs that are done, all but the last of each: their networks stay."""
    from structlearn.jobs.commands.clean import clean_sweep as remove

    raise typer.Exit(remove(folder, everything=everything, dry_run=dry_run, as_json=as_json))


def doctor(
    context: typer.Context,
    test_job: Annotated[
        bool, typer.Option("--test-job", help="Also have SLURM start two ranks, and measure the network between them.")
    ] = False,
    sweep: Annotated[Path | None, typer.Option(help="A sweep file: the test job asks for what its runs do.")] = None,
    wait: Annotated[float, typer.Option(help="Minutes to wait for the test job; then it is cancelled.", min=0.1)] = 10,
    as_json: JsonFlag = False,
) -> None:
    """Say what this machine and its cluster offer, what is wrong, and how to mend it.

    With --test-job, what the job asks for can be given as --resources.KEY VALUE, by the keys of a sweep file.
    """
    from structlearn.jobs.commands.doctor import run_doctor as examine
    from structlearn.jobs.doctor.slurm_test_job import resources_for_test_job

    overrides = override_args(context, context.args, "resources")
    if not test_job and (overrides or sweep):
        raise ConfigError(f"{overrides[0] if overrides else '--sweep'}: goes with --test-job, and nowhere else")
    job = resources_for_test_job(sweep, overrides) if test_job else None
    raise typer.Exit(examine(as_json=as_json, job=job, wait_s=60 * wait))

"""Arguments of the commands for sweeps and clusters: ``submit``, ``status``, ``retry``, ``doctor`` and others."""

import contextlib
import shutil
from pathlib import Path
from typing import Annotated, get_args

import typer

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.cli.shared_options import Cluster, JsonFlag, OnlyRuns, UsageError, override_args


def submit(
    context: typer.Context,
    sweep: Annotated[Path, typer.Argument(help="The sweep's YAML file: a configuration and the keys to vary.")],
    cluster: Annotated[
        Cluster | None, typer.Option(help="Where the runs train. Required, except with --rehearse.")
    ] = None,
    rehearse: Annotated[
        bool, typer.Option("--rehearse", help="Only try each kind of run briefly, and estimate the sweep's cost.")
    ] = False,
    outdated: Annotated[
        bool, typer.Option("--outdated", help="Also train the runs again whose own code or data have changed.")
    ] = False,
    harmless: Annotated[
        bool,
        typer.Option("--harmless", help="Declare that the edits so far change no result, so that the old runs count."),
    ] = False,
    only: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE",
            help="Submit only these runs, such as variant=NAME, and leave the others as they are. As for paper.",
        ),
    ] = None,
    no_code_copy: Annotated[
        bool,
        typer.Option(
            "--no-code-copy",
            help="Let runs read your files as they are when they start. They keep their ids, and retry keeps this.",
        ),
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be submitted, and exit.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Submit the missing runs of a sweep. Any key of the file can be given as --KEY.SUBKEY VALUE.

    Resubmitting a sweep starts only the missing runs; a finished run is trained again only with --outdated, which
    keeps its old result in sweep/outdated. After an edit of its code or data, new runs join it only with --harmless.
    Runs use a copy of your code as it is now, which --dry-run lists.
    """
    from structlearn.hpc.config.loading import load_raw_values
    from structlearn.jobs.commands.submit import submit_sweep
    from structlearn.jobs.sweep.file.script_runs import has_command

    if rehearse and outdated:
        raise UsageError("--rehearse tries every kind of run, and changes no result; leave --outdated out", context)
    if harmless and (outdated or rehearse):
        other = "--outdated" if outdated else "--rehearse"
        raise UsageError(f"--harmless keeps the results from before an edit; give it without {other}", context)
    if rehearse and only:
        raise UsageError("--rehearse tries every kind of run; leave --only out", context)
    if cluster is None:
        if not rehearse:
            raise UsageError(f"Missing option '--cluster'. Choose from: {', '.join(get_args(Cluster))}", context)
        cluster = "slurm" if shutil.which("sbatch") else "local"
    is_script = False
    with contextlib.suppress(ConfigError):  # reported below
        is_script = has_command(sweep, context.args)
    overrides = context.args if is_script else override_args(context, context.args)  # a script may have --clusters
    if is_script and only and "only" in load_raw_values(sweep):  # the script has a key of that name
        overrides, only = [*overrides, *(f"--only={value}" for value in only)], None
    if rehearse:
        from structlearn.jobs.commands.rehearse import rehearse_sweep

        raise typer.Exit(
            rehearse_sweep(sweep, overrides, cluster, dry_run=dry_run, as_json=as_json, copy_code=not no_code_copy)
        )
    raise typer.Exit(
        submit_sweep(
            sweep,
            overrides,
            cluster,
            dry_run=dry_run,
            as_json=as_json,
            outdated=outdated,
            harmless=harmless,
            copy_code=not no_code_copy,
            only=only or (),
        )
    )


def status(
    folder: Annotated[Path, typer.Argument(help="The folder of a sweep or of a run: its run_dir.")],
    everything: Annotated[bool, typer.Option("--all", help="Show every run.")] = False,
    as_json: JsonFlag = False,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep a live table with curves until all runs end.")
    ] = False,
    disk: Annotated[
        bool, typer.Option("--disk", help="Also show the folder's bytes and files, by stage and kind of file.")
    ] = False,
) -> None:
    """Show the state, progress and scores of a run, or of the runs of a sweep."""
    from structlearn.jobs.commands.status import print_status

    raise typer.Exit(print_status(folder, everything=everything, as_json=as_json, follow=follow, disk=disk))


def retry(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    failed: Annotated[
        bool, typer.Option("--failed", help="Restart failed runs instead of stopped or lost ones.")
    ] = False,
    cluster: Annotated[Cluster | None, typer.Option(help="Where the runs train; default: as before.")] = None,
) -> None:
    """Resume the stopped or lost runs of a sweep, or restart the failed ones.

    They get your code as it is now. With the cluster debug, it exits with 1 if one of these runs does not finish.
    """
    from structlearn.jobs.commands.retry import retry_runs

    raise typer.Exit(retry_runs(folder, cluster, failed=failed))


def cancel(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    runs: Annotated[list[str] | None, typer.Argument(help="Run ids or their prefixes; default: all.")] = None,
) -> None:
    """Cancel the jobs of a sweep. Running ones save a checkpoint first, from which retry resumes."""
    from structlearn.jobs.commands.cancel import cancel_sweep

    raise typer.Exit(cancel_sweep(folder, runs or []))


def logs(
    folder: Annotated[Path, typer.Argument(help="The folder of a run or of a sweep: its run_dir.")],
    run: Annotated[str | None, typer.Argument(help="In a sweep's folder: a run id, or a prefix of it.")] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing until the run ends.")] = False,
) -> None:
    """Print the output of a run."""
    from structlearn.jobs.commands.logs import print_logs

    raise typer.Exit(print_logs(folder, run, follow=follow))


def collect(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    out: Annotated[Path | None, typer.Option(help="The output file; default: FOLDER.h5.")] = None,
    strip_paths: Annotated[
        bool, typer.Option("--strip-paths", help="For publishing: omit the absolute paths that structlearn has added.")
    ] = False,
    artifact: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.zip", help="For a reviewer: write anonymous records, the study and its code instead."
        ),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Copy all records of a sweep into one HDF5 file, and list missing ones (exit code 1 if there are any)."""
    from structlearn.jobs.commands.collect import collect_sweep

    raise typer.Exit(collect_sweep(folder, out, as_json=as_json, strip_paths=strip_paths, artifact=artifact))


def clean(
    folder: Annotated[Path, typer.Argument(help="The sweep's folder: its run_dir.")],
    everything: Annotated[
        bool, typer.Option("--all", help="Also remove the last checkpoints; runs can no longer be exported.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be removed, and exit.")] = False,
    as_json: JsonFlag = False,
    only: OnlyRuns = None,
) -> None:
    """Remove all but the last checkpoint of each finished run, which keeps its final model."""
    from structlearn.jobs.commands.clean import clean_sweep

    raise typer.Exit(clean_sweep(folder, everything=everything, dry_run=dry_run, as_json=as_json, only=only or ()))


def doctor(
    context: typer.Context,
    test_job: Annotated[
        bool, typer.Option("--test-job", help="Also submit a small SLURM job, and measure the interconnect.")
    ] = False,
    sweep: Annotated[Path | None, typer.Option(help="A sweep file whose resources the test job requests.")] = None,
    wait: Annotated[float, typer.Option(help="Minutes to wait before cancelling the test job.", min=0.1)] = 10,
    as_json: JsonFlag = False,
) -> None:
    """Check this machine and its cluster, and suggest fixes for any problems.

    With --test-job, set the job's resources with --resources.KEY VALUE, using the keys of a sweep file.
    """
    from structlearn.jobs.commands.doctor import run_doctor
    from structlearn.jobs.doctor.slurm_test_job import resources_for_test_job

    overrides = override_args(context, context.args, "resources")
    if not test_job and (overrides or sweep):
        raise ConfigError(f"{overrides[0] if overrides else '--sweep'}: only allowed with --test-job")
    job = resources_for_test_job(sweep, overrides) if test_job else None
    raise typer.Exit(run_doctor(as_json=as_json, job=job, wait_s=60 * wait))

"""The events that take files or room away. The user does nothing about them, unless a command gives advice."""

import json

from structlearn.hpc.run_folder import (
    CHECKPOINTS_DIR,
    CONFIG_FILE,
    MANIFEST_FILE,
    RECORD_FILE,
    STATUS_FILE,
    SWEEP_DIR,
    read_status,
)
from tests.support.histories.advice import LACK_OF_ROOM
from tests.support.histories.checkpoints import TENSORS_FILE
from tests.support.histories.review import review
from tests.support.histories.study import FOLDER
from tests.support.histories.training import FILLS_DISK

_PARTS = {
    "record": RECORD_FILE,
    "status": STATUS_FILE,
    "configuration": CONFIG_FILE,
    "one checkpoint": f"{CHECKPOINTS_DIR}/step-*",
    "all checkpoints": CHECKPOINTS_DIR,
    "manifest": f"{CHECKPOINTS_DIR}/*/{MANIFEST_FILE}",
    "tensors": f"{CHECKPOINTS_DIR}/*/{TENSORS_FILE}",
    "other file": "**/*.*",
    "folder": "",
}
_WRITTEN_ONCE = ("files", "code", "defaults.json", "reserve")
_REWRITTEN = ("runs.json", "tuning.json", "halving.json", "search.json", "waiting.json", "submissions.jsonl", "logs")
"""The entries of sweep/ that are old only once no job is left."""


def _list_idle_folders(world):
    """Return the folders of the runs that no job is training. A scratch disk spares files that are in use."""
    busy = {job.run_dir for job in world.cluster.running()}
    return sorted(path for path in world.project.folder.iterdir() if path.name != SWEEP_DIR and path not in busy)


def purge(world, draw):
    """Delete the HDF5 files of some finished runs."""
    for training in list(world.project.results):
        if read_status(world.project.folder / training.run).get("state") == "done" and draw.random() < 0.5:
            world.purge(training)


def purge_files(world, draw):
    """Delete one or two parts of one run, of some, or of all. Of several checkpoints, it is mostly the newest."""
    folders, parts = _list_idle_folders(world), draw.sample(list(_PARTS), draw.choice([1, 1, 2]))
    for run_dir in draw.sample(folders, min(len(folders), draw.choice([1, 3, len(folders) // 2, len(folders)]))):
        for part in parts:
            paths = sorted(run_dir.glob(_PARTS[part])) if _PARTS[part] else [run_dir]
            if paths := [path for path in paths if path.exists() and ".owner" not in str(path)]:
                is_newest = part != "other file" and draw.random() < 0.7
                world.delete([paths[-1] if is_newest else draw.choice(paths)], f"purge: {part}")


def purge_by_age(world, draw):
    """Delete the runs' files from before some step. The empty folders stay."""
    project, idle = world.project, {path.name for path in _list_idle_folders(world)}
    world.date_files()
    days = {name: day for name, (day, _) in project.dates.items() if name.partition("/")[0] in idle}
    if days:
        limit = draw.choice(sorted(set(days.values())))
        world.delete([project.folder / name for name in sorted(days) if days[name] <= limit], "purge: by age")


def purge_sweep_file(world, draw):
    """Delete a file or a folder of the sweep's own."""
    names = _WRITTEN_ONCE if world.cluster.jobs else (*_WRITTEN_ONCE, *_REWRITTEN)
    if world.cluster.running():  # their runs are using the copy of the code
        names = [name for name in names if name != "code"]
    if paths := [path for name in names if (path := world.project.folder / SWEEP_DIR / name).exists()]:
        world.delete([draw.choice(paths)], "purge: file of sweep/")


def clean(world, draw):
    """Run `clean` in one of its forms."""
    project = world.project
    selections = {"": lambda _: True, "seed=0": lambda setting: setting.seed == 0}
    if project.file.variants:
        name = draw.choice(project.file.variants).name
        methods = {each.method for file in project.files for each in file.variants if each.name == name}
        selections |= {
            "stage=tuning": lambda setting: setting.is_trial,
            "stage=final": lambda setting: not setting.is_trial,
            f"variant={name}": lambda setting: setting.method in methods,
        }
    condition = draw.choice(["", "", "", *selections])
    flags = draw.choice([[], ["--all"], ["--all"], ["--all"], ["--all", "--json"], ["--all", "--dry-run"]])
    world.happened.add("clean")
    world.command("clean", FOLDER, *flags, *(["--only", condition] if condition else []))
    if "--all" in flags and "--dry-run" not in flags:
        review(world, selections[condition])


def fill_disk(world, draw):
    """Let the disk be full while some or all jobs run, and perhaps for a command. Then make room."""
    project, lines = world.project, len(world.transcript)
    world.hit_by_full_disk.clear()
    world.happened.add("a full disk")
    free_blocks = draw.choice([0, 0, 1, 3, 8])
    world.transcript.append(f"    the disk has {free_blocks} free blocks")
    jobs = [job for job in world.cluster.running() if job.run_dir and job.directory == project.path]
    try:
        if jobs and draw.random() < 0.5:  # between the end of a run and its job's decision
            jobs[0].fate = FILLS_DISK
            world.step(jobs[0])
        world.disk.make_room()
        world.disk.fill(project.folder, free_blocks)
        for _ in range(draw.choice([2, 100, 100])):
            world.advance(draw)
        has_ended_job = any(LACK_OF_ROOM in line for line in world.transcript[lines:])
        if has_ended_job:
            world.happened.add("a full disk ends a job")
        if has_ended_job and not world.cluster.jobs:
            _check_cause_is_named(world)
        draw.choice([lambda: None, lambda: world.command("retry", FOLDER), lambda: world.submit(project.file)])()
    finally:
        world.disk.make_room()
    world.transcript.append("    room is made")
    if runs := world.hit_by_full_disk and _list_failed_runs(world):
        world.fail("full disk uses up restarts", f"{sorted(runs)} count as failed")


def _check_cause_is_named(world):
    code, output = world.command("status", FOLDER)
    if code == 0 and "structlearn retry" in output and LACK_OF_ROOM not in output and not _is_all_given_up(world):
        world.fail("full disk is not named", output)


def _is_all_given_up(world):
    """Return whether only trials that the user has cancelled are left, so that the disk holds up nothing."""
    runs = json.loads(world.command("status", FOLDER, "--json")[1])["runs"]
    left = {run["id"] for run in runs if run["kind"] != "done" and not run["obsolete"]}
    trials = {run for run, order in world.project.orders.items() if order.setting.is_trial}
    return bool(left) and left <= world.project.cancelled & trials


def _list_failed_runs(world):
    """Return the runs that wait for `retry --failed` because of a full disk."""
    code, output = world.command("status", FOLDER, "--json")
    runs = json.loads(output)["runs"] if code == 0 else []
    return {run["id"] for run in runs if run["kind"] == "failed" and run["id"] in world.hit_by_full_disk}

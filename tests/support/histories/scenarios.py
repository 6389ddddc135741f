"""The steps of a history that is written out. Nothing here is drawn, and a step fails if it finds nothing to act on."""

import contextlib
from dataclasses import replace

from tests.support.histories.product import read_setting
from tests.support.histories.sequences import history

_MAX_STEPS = 200


@contextlib.contextmanager
def scenario(file, **options):
    """Yield a world that has submitted a file. After the block and the advice, it must be like a fresh folder."""
    with history(file, **options) as world:
        try:
            yield world
        except BaseException:
            print("\n".join(world.transcript))
            raise
    check_faults(world)


def check_faults(world):
    print("\n".join(world.transcript))
    assert not world.faults


def matches(setting, **values):
    """Return whether a setting has some values, such as `method="a", is_trial=True`."""
    return all(getattr(setting, name) == value for name, value in values.items())


def finished(world, **values):
    """Return the trainings with some values that have ended, and have not been purged."""
    return [training for training in world.project.results if matches(training.setting, **values)]


def edit(world, *flags, **changes):
    world.submit(replace(world.project.file, **changes), *flags)


def advance_until(world, condition):
    """Start all jobs that can start, and else end the oldest one's run, until `condition` returns something."""
    for _ in range(_MAX_STEPS):
        if found := condition():
            return found
        jobs = world.cluster.startable() or world.cluster.running()
        assert jobs, "the jobs have ended, and the situation has not occurred"
        world.step(jobs[0])
    raise AssertionError("the jobs never end")


def end_all(world):
    advance_until(world, lambda: not world.cluster.jobs)


def reach_run(world, is_wanted=lambda _: True, **values):
    """Advance until a job is in the middle of a run with some values, and return that job."""

    def find_job():
        settings = {job: read_setting(job.run_dir) for job in world.cluster.running() if job.run_dir}
        return next((job for job, each in settings.items() if matches(each, **values) and is_wanted(each)), None)

    return advance_until(world, find_job)


def purge(world, **values):
    """Delete the records of the finished runs with some values."""
    trainings = finished(world, **values)
    assert trainings
    for training in trainings:
        world.purge(training)

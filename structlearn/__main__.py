"""Run the command ``structlearn`` with ``python -m structlearn``."""

import os
import sys


def _leave_working_folder_out() -> None:
    """Take the working folder off ``sys.path``, where ``python -m`` puts it and the command does not have it.

    A user's ``yaml.py`` would replace the library. For the same reason, only modules that are always loaded are used.
    """
    try:
        here = os.getcwd()  # noqa: PTH109
    except FileNotFoundError:  # Python does not add a deleted folder
        return
    if sys.flags.safe_path or sys.path[0] != here:
        return
    if __file__ == os.path.join(here, "structlearn", "__main__.py"):  # noqa: PTH118
        # This is a clone's package, but the command runs the installed one. The process keeps its id and descriptors.
        os.execv(sys.executable, [sys.executable, "-P", *sys.orig_argv[1:]])  # noqa: S606
    del sys.path[0]


if __name__ == "__main__":
    _leave_working_folder_out()

    from structlearn.jobs.cli import main

    main()

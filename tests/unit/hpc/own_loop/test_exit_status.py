"""The exit status that a handler of `atexit` learns."""

import subprocess
import sys

import pytest

from structlearn.hpc.own_loop import exit_status

pytestmark = pytest.mark.device_ci

START = f"""
import atexit, runpy, sys
watch = runpy.run_path({exit_status.__file__!r})["ExitWatch"]()
watch.start()
atexit.register(lambda: print(watch.status))
"""


@pytest.mark.parametrize(
    ("end", "status"),
    [
        ("sys.exit(3)", 3),
        ("exit(-1)", 255),
        ("sys.exit('bad loss')", 1),
        ("sys.exit()", 0),
        ("try: sys.exit(3)\nexcept SystemExit as caught: assert caught.code == 3", None),
        ("import threading; threading.Thread(target=sys.exit, args=[3]).start()", None),
        ("raise SystemExit(2)", 2),
        ("watch.stop(); sys.exit(watch.start() or 4)", 4),
    ],
)
def test_only_an_exit_that_ends_the_script_counts(end, status):
    done = subprocess.run(
        [sys.executable, "-S", "-c", f"import site; site.setquit(){START}{end}"],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert (done.returncode, done.stdout) == (status or 0, f"{status}\n"), done.stderr


def test_the_last_watch_ends_the_monitoring():
    def tools():
        return [tool for tool in range(6) if sys.monitoring.get_tool(tool) == "structlearn"]

    first, second = exit_status.ExitWatch(), exit_status.ExitWatch()
    first.start()
    second.start()
    first.stop()
    (tool,) = tools()
    second.stop()
    assert tools() == []
    assert sys.monitoring.get_events(tool) == 0

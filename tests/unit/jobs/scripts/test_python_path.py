"""Which lines of a shell take the run's PYTHONPATH from a Python."""

import pytest

from structlearn.jobs.scripts.python_path import replaces_python_path


@pytest.mark.parametrize(
    "text",
    [
        "env -u PYTHONPATH python t.py",
        "env -u HOME --unset=PYTHONPATH python t.py",
        "env -i PYTHONPATH=$PYTHONPATH python t.py",
        "unset PYTHONHOME PYTHONPATH",
        "[ $# -gt 0 ] && export PYTHONPATH=src",
        'echo "a # b"; export PYTHONPATH=src',
        "export PYTHONPATH=src; echo $PYTHONPATH",
        'export "PYTHONPATH=src"; echo "$PYTHONPATH"',
        "export PYTHONPATH=src  # not $PYTHONPATH",
        "PYTHONPATH=$MY_PYTHONPATH python t.py",
        "PYTHONPATH=$PYTHONPATH_OLD python t.py",
        "PYTHONPATH= python t.py",
        "# it's needed\nbash -c 'PYTHONPATH=src python t.py'",
        "python -I t.py",
        "/usr/bin/python3.14 -u -sE t.py",
    ],
)
def test_it_is_replaced(text):
    assert replaces_python_path(text)


@pytest.mark.parametrize(
    "text",
    [
        "PYTHONPATH=src:$PYTHONPATH python t.py",
        'export PYTHONPATH="my code:${PYTHONPATH}"',
        'export "PYTHONPATH=src:$PYTHONPATH"',
        "export PYTHONPATH=src${PYTHONPATH:+:$PYTHONPATH}",
        'export PYTHONPATH=$(cd "$(dirname "$0")/.." && pwd):$PYTHONPATH',
        "export PYTHONPATH+=:src",
        "MY_PYTHONPATH=src; unset MY_PYTHONPATH",
        "unset HOME; echo $PYTHONPATH",
        "python t.py  # unset PYTHONPATH",
        "env A=1 python -u t.py -I -i",
        "python -m pip install -I x",
    ],
)
def test_it_is_kept(text):
    assert not replaces_python_path(text)

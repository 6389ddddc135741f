"""`python -m structlearn.analysis SOURCE --out DIR`: write the report of one or more runs."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from structlearn.analysis.exports import ExportError
from structlearn.analysis.records.column_table import axis_costs
from structlearn.analysis.records.record_schema import RecordError
from structlearn.analysis.report_options import OptionError, read_options
from structlearn.arguments.figure_table import FIGURE_NAMES, PANEL_NAMES

_REPEATABLE_FLAGS = {
    "--only": ("KEY=VALUE", "take only such runs; also KEY=A,B, KEY!=VALUE, 'KEY<=NUMBER'"),
    "--label": ("KEY=TEXT", "the name of a key; KEY:VALUE=TEXT: of a value"),
    "--order": ("KEY", "sort and colour settings by this key; also KEY=FIRST,SECOND, or best"),
    "--baseline": ("KEY=VALUE", "compare with the best such setting"),
    "--figure": ("NAME", f"draw only these: {', '.join(FIGURE_NAMES)}"),
    "--panel": ("NAME", f"panels of the learning curves: {', '.join(PANEL_NAMES)}"),
    "--reach": ("VALUE", "show the time to this score; also NAME=VALUE, or one for each data set"),
    "--rows": ("KEY", "compare the best setting of each value; default: all settings"),
    "--score": ("NAME", "the scores of the results and the differences; default: the test score"),
    "--export": ("FORMAT", "also write the runs for tensorboard or wandb, or as csv"),
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the report and print its path; return 0, or 2 if that failed."""
    parser = argparse.ArgumentParser(
        prog="python -m structlearn.analysis", description="Tables, figures and one page from what runs have recorded."
    )
    parser.add_argument(
        "source", type=Path, nargs="+", help="a run folder, a record.h5, a folder of run folders, or a collected file"
    )
    parser.add_argument("--out", type=Path, required=True, help="the folder to write to")
    parser.add_argument("--strict", action="store_true", help="fail if any run cannot be read, instead of listing it")
    parser.add_argument("--with-failed", action="store_true", help="average runs that have failed to learn, too")
    repeated = parser.add_argument_group("options that may be repeated")
    for flag, (metavar, text) in _REPEATABLE_FLAGS.items():
        repeated.add_argument(flag, action="append", default=[], metavar=metavar, help=text)
    parser.add_argument("--x", metavar="COST", help=f"draw curves against one of {', '.join(axis_costs())}")
    parser.add_argument("--columns", metavar="KEY", help="compare the runs of each value on their own, as a task")
    parser.add_argument("--answer", choices=["best", "last"], help="show this epoch of each run")
    parser.add_argument("--width", type=float, metavar="CM", help="the width of figures; 8.5 for a column")
    parser.add_argument("--options", type=Path, metavar="FILE", help="a YAML file with any of these options")
    given = vars(parser.parse_args(arguments))
    source, out, file = (given.pop(name) for name in ("source", "out", "options"))
    # Here, so that --help need not wait for matplotlib.
    from structlearn.analysis.report import write_report

    try:
        written = write_report(source, out, read_options(file, **given), lambda line: sys.stderr.write(f"{line}\n"))
    except (RecordError, OptionError, ExportError, OSError) as error:
        sys.stderr.write("error: " + " ".join(str(error).split()) + "\n")
        return 2
    sys.stdout.write(f"{written['report'][0]}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())

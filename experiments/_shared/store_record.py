"""Copy a record or a collected file into an experiment's results, without the paths of this machine.

    python experiments/_shared/store_record.py SOURCE.h5 TARGET.h5

Unlike ``structlearn collect --strip-paths``, this also shortens the paths that a configuration or a command gives, such
as that of the data, to their last part.
"""

import argparse
import re
from pathlib import Path

from structlearn.jobs.sweep.state.strip_paths import rewrite_texts, strip_folders

PARENT_FOLDERS = re.compile(rb"""(?<![^\s"'=\[(,])/([\w.@+-]+/)+(?=[\w.])""")


def store_record(source: Path, target: Path) -> None:
    rewrite_texts(source, target, lambda name, text: PARENT_FOLDERS.sub(b"", strip_folders(name, text)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("source", type=Path)
    parser.add_argument("target", type=Path)
    arguments = parser.parse_args()
    store_record(arguments.source, arguments.target)

"""The section `code` of a sweep file."""

import re
from collections.abc import Mapping
from typing import Any, Final

from structlearn.methods.options import PathText, section

CODE_SECTION: Final = "code"
_PLACEHOLDER: Final = re.compile(r"(?<![{$])\{(--)?code(\.[^{}\s]+)?\}")


@section
class Code:
    """What the [copy of your code](../../guides/slurm.md#edit-your-code-while-jobs-wait) adds or leaves out.

    The project is the git repository around the directory of `submit`, or else that directory. A repository of your
    whole home folder, or one that does not fit whole, counts only below that directory. These stay out:

    - **Data:** files above 1 MB that are not Python, binary files, tables, logs, and what is no source file in `data/`,
      `datasets/` or `data.root`. So do more than 200 untracked files in one folder, except source files and YAML.
    - **Secrets:** hidden files, keys, and names with `secret`, `credential` or `password`, or that end in `token`,
      `_key` or another [credential](../../guides/analysis.md#what-counts-as-secret). A module that
      your code imports is copied whatever its name.
    - Environments, and the folders of sweeps and runs.
    - **What does not fit** into 10,000 files and 100 MB: the most numerous or largest kinds of files, such as
      `outputs/*/*.json`. `submit` refuses only if what the runs name or import and what you include is too large.

    Files that git ignores stay out too, unless the command or the configuration names them, or your code imports them.
    Without git, the project's files are those with a suffix of code or settings.

    Python reads the copy, and so does a shell script that is the command itself. Other programs read the disk, and the
    run warns of edits that may have reached them. If such a program writes a copied file, add it to `exclude`.

    Python finds the copy through `PYTHONPATH`, whatever `resources.setup` or `resources.python` does to it. A script's
    command may only extend that variable, as in `PYTHONPATH=src:$PYTHONPATH`. If the command replaces it, or has
    `env -i` or `python -I`, `-E` or `-S`, the run fails once you have edited its modules.

    An edit can reach a run unnoticed if:

    - the file has no copy and is no Python module, as with hidden files, and the parts of large data that no checksum
      covers;
    - only compiled code inside Python reads the file, as with jsonnet's imports, or the run reads it through a link
      that it has made;
    - you make it while another program of the run is working, and either undo it, or the file is no code and Python
      does not read it.

    In the directory of the submission, `evaluate`, `predict` and `export` use the copy too, unless you set
    `STRUCTLEARN_CURRENT_CODE=1`. Other commands, ensembles and `structlearn.load` use your present files, and refuse a
    model whose outputs have changed.

    Paths are relative to the directory of `submit`. The section is no part of a run's identity. If a script's `command`
    has the placeholder `{code}`, the key is a value for the script instead.
    """

    include: tuple[PathText, ...] = ()
    """Further folders, such as `../shared`, and files or patterns, such as `prompts/*.txt`. A folder is copied like the
    project, but with any suffix. A file is copied whatever its size and kind; a secret only if you give its exact path.
    """
    exclude: tuple[PathText, ...] = ()
    """Folders, files and patterns that runs read from the disk, such as `outputs` or `*.json`. An entry without a slash
    matches in any folder. It overrules `include`.
    """


def script_has_code_key(values: Any) -> bool:
    """Return whether any command of a sweep file takes `code` as a value of its own."""
    if not isinstance(values, Mapping):
        return False
    for key, value in values.items():
        if str(key).lower() == "command" and _PLACEHOLDER.search(_all_text(value)):
            return True
        if script_has_code_key(value):
            return True
    return False


def _all_text(value: Any) -> str:
    if isinstance(value, Mapping):
        value = list(value.values())
    return " ".join(map(_all_text, value)) if isinstance(value, list | tuple) else str(value)

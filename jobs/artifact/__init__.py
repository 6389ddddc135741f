"""``collect --artifact``: what a reviewer needs to check a paper, without what names its author.

## Artifact

`structlearn collect --artifact` writes a zip file. Its entries have no owner, and all have the same date.

| entry | content |
|---|---|
| `README.md` | the commands, where the data belong, what is missing, and the list of the author's files |
| `records.h5` | a [collected file](#collected-file), with any published values, and without a packed copy |
| `requirements.txt` | the names and versions of the environment's packages, without URLs |
| `code/` | the submitted code; the working directory is `code/project/` or deeper if files lie outside it |
| `code-2/`, ... | earlier versions of the code, if runs have trained with them |
| `code-metrics/` | edited modules that a metric of `evaluate` needs, as of collecting; new ones are in `code/` |
| `study.yaml` | in the working directory: the runs of the tables, with the winners as fixed values |
| `study_2.yaml`, ... | runs that cannot share that file, such as those of another submitted file |
| `study_with_tuning.yaml` | with `tune`: the submitted sweep file with its overrides, which searches again |

Without code, the studies lie beside the README. A study is a submitted file with its overrides. It has the winners in
place of `tune`, and excludes the variants whose runs it does not give any more. The runs that halving or TPE has
chosen, and those whose file version 0.4 has not stored, are listed one by one with their whole configuration. Trials,
replaced runs and runs that halving has paused are only in the records.

| recorded | in the artifact |
|---|---|
| user, hosts, process and job numbers, commits, the `submit` command, `loggers`, texts of errors | absent or empty |
| `resources` | only the numbers of ranks, nodes, cores and GPUs, `gpu_type`, memory and time |
| a path in the project | relative to the working directory |
| a path in the sweep's folder | below `runs/` |
| any other path | `data/NAME`, or `data/2/NAME` for a second one with that name |
| a file that a run has found beside such a path | beside its new place, below the folder that holds all splits |
| a user, host or account in a warning or in such a name; an e-mail address | `anonymous` |
| the value of a key, option or variable with a name such as `api_key`, `password` or `HF_TOKEN` | `anonymous` |

The code is without data, secrets and sweep files, even if `code.include` names them. A small text or JSON file stays
only if a run has read it, or if it is a README, a license or a list of requirements. The code may have 10,000 files and
100 MB in all. After `--no-code-copy`, it has the files that are still unchanged.

The README lists the files that the runs have read. Of a custom data function, these are the paths in its options and
the files that it has opened beside them with `open`. Of a script, they are the paths in its configuration and the
project's files that it has read.

`paper`, `report` and `analysis.load` read the zip file itself. `submit --only variant=NAME` needs only the data and
modules of that row.
"""

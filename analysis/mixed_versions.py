"""Refuse the means over runs that have trained on several versions of the data or the code."""

from typing import Final

import pandas as pd

from structlearn.analysis.load import Records
from structlearn.analysis.records.reader import parse_code_files
from structlearn.analysis.records.record_schema import CODE_FILES, DATA_FILES, SAMPLES_CHECKSUM
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.what_ran import list_names
from structlearn.arguments.code_versions import HarmlessEdits, list_files, mixed_files

_REMEDY: Final = (
    "Submit the sweep's file with --outdated to train the old runs again, or with --harmless if the change does not "
    "affect their results; or select the runs of one version with --only"
)


def check_versions(records: Records, runs: pd.DataFrame, column_key: str) -> list[str]:
    """Return the files of which the runs have several versions that were declared harmless.

    Records without `data_files` are from sweeps that could declare nothing, so code is not refused among them alone.

    Args:
        records: The records that contain the runs.
        runs: The runs that enter means, whose `group` names their cell.
        column_key: The column of `runs` that is equal for the runs that are compared.

    Raises:
        OptionError: A cell has two versions of the code, or the runs that are compared have two of the data.
    """
    sources = records.sources.set_index("run").loc[runs["run"], [DATA_FILES, SAMPLES_CHECKSUM]]
    code = runs[CODE_FILES].fillna("").to_numpy() if CODE_FILES in runs else ""
    facts = runs[["run", "group", "seed", column_key]].assign(
        **{name: sources[name].to_numpy() for name in (DATA_FILES, SAMPLES_CHECKSUM)}, **{CODE_FILES: code}
    )
    harmless, declared = records.study.harmless, set()
    # Files of one name in two folders, such as folds, are no versions of each other.
    facts["root"] = runs["config.data.root"].map(str) if "config.data.root" in runs else ""
    for _, column in facts.groupby(column_key, sort=False):
        for _, of_root in column.groupby("root", sort=False):
            declared |= _check_files(of_root, DATA_FILES, harmless)
        declared |= _mixed(column[CODE_FILES], HarmlessEdits()) - _mixed(column[CODE_FILES], harmless)
    for _, cell in facts.groupby("group", sort=False):
        if len(cell) > 1 and (cell[DATA_FILES] != "").any():
            _check_files(cell, CODE_FILES, harmless)
            _check_samples(cell)
    return sorted(declared)


def _mixed(texts: "pd.Series[str]", harmless: HarmlessEdits) -> set[str]:
    return mixed_files(harmless.merge(parse_code_files(text) or {}) for text in texts.unique())


def _check_files(runs: pd.DataFrame, attribute: str, harmless: HarmlessEdits) -> set[str]:
    """Return the files with harmless edits. Raises OptionError if there are other edits."""
    if changed := _mixed(runs[attribute], harmless):
        cells = list_names([name or "the table" for name in runs["group"]])
        raise OptionError(
            f"{list_files(changed)} changed between the runs of {cells}, so their results cannot be combined. {_REMEDY}"
        )
    return _mixed(runs[attribute], HarmlessEdits())


def _check_samples(cell: pd.DataFrame) -> None:
    """Raise OptionError if the samples have changed although no known file has."""
    for _, runs in cell[cell[SAMPLES_CHECKSUM] != ""].groupby(DATA_FILES):
        versions = runs.groupby(SAMPLES_CHECKSUM, sort=False)
        # The seed may draw a function's samples. It does not if two seeds have the same ones, unless in turn, as folds.
        by_seed = runs.sort_values("seed")[SAMPLES_CHECKSUM]
        take_turns = (by_seed != by_seed.shift()).sum() > versions.ngroups
        is_fixed = by_seed.str.startswith("files:").all() or (versions["seed"].nunique().max() > 1 and not take_turns)
        if versions.ngroups > 1 and is_fixed:
            groups = "; ".join(list_names(version["run"].tolist()) for _, version in versions)
            raise OptionError(
                f"the samples changed between the runs of {cell['group'].iloc[0] or 'the table'}, so their results "
                f"cannot be combined. The runs of each version are: {groups}. Delete the folders of the old ones "
                f"and submit again, or select the runs of one version with --only"
            )

"""Tables and figures from the records of runs. It needs numpy, pandas and matplotlib, but neither torch nor MPI.

Data flows one way. `records/` finds and validates record files, and `load` turns them into data frames. `grouping`
collects the runs of a *setting*: those that differ only in the seed. `tables`, `compare/` and `plots/` summarize the
settings, and `report` writes the page with the parts in `html_report/`. `exports/` converts records for other tools.
`paper/` makes tables and figures for LaTeX, and `study_sections` puts those of a tuned study into the report.
``python -m structlearn.analysis runs --out report`` writes the report.

Example:
    >>> import structlearn
    >>> from structlearn.analysis import load, tables
    >>> summary = structlearn.train(run_dir="runs/digits", epochs=2, progress="none")
    >>> records = load("runs")
    >>> records.epochs["epoch"].tolist()
    [1, 2]
    >>> records.runs[["run", "state", "config.model.name"]].to_numpy().tolist()
    [['digits', 'done', 'mlp']]
    >>> len(tables.group_table(records.runs))  # a row for each setting, averaged over its seeds
    1
"""

try:
    # Imported here and not on demand: otherwise the module `load` would hide the function of the same name.
    from structlearn.analysis.load import Records, load
    from structlearn.analysis.records.record_schema import RecordError
except ModuleNotFoundError as error:
    message = f"analysis needs {error.name}, which is not installed: pip install 'structlearn[analysis]'"
    raise ModuleNotFoundError(message, name=error.name) from error

__all__ = ["RecordError", "Records", "load"]

"""The figures and tables of `structlearn paper` and `structlearn report`, in the order in which they appear.

What the commands build, their help, the names that `--figure` takes, and the files that `paper` removes when they are
outdated all follow from `OUTPUTS`. It lies outside `analysis`, and names its builders as text, because the help must
work without pandas and matplotlib.

To add a figure or a table:

1. Write its builder, which returns nothing if the runs have no data for it.
   For `paper`, add a function to ``analysis/paper/float_builders.py`` that takes `PaperData`, and returns a list of
   `CurveFigure` or of `ScoreTable`. ``size_figure.py`` and ``tuning_table.py`` beside it show how these are made.
   For `report`, add one that takes `ReportData` and the runs of one task, and yields each `Section`. It goes into
   ``ranking_sections.py``, ``front_sections.py``, ``curve_sections.py`` or ``diagnostic_sections.py`` of
   ``analysis/html_report/``.
2. Add its entry to `OUTPUTS`.
3. Test it in ``tests/unit/analysis/``, and run ``make reference``.
"""

from typing import Final, Literal, NamedTuple

Command = Literal["paper", "report"]

MIN_SPARE_SETTINGS: Final = 8
"""The settings that `effects` needs beyond the number of fitted coefficients."""


class Output(NamedTuple):
    """A figure or a table.

    Attributes:
        name: The stem of its files.
        kind: A `figure` may come with a table of its numbers.
        builder: The name of the function that builds it. It is empty for the report's sections on a study as a whole,
            which ``analysis/study_sections.py`` takes from the tables and figures of `paper`.
        shows: What it shows, for the help.
        needs: What it takes to appear, to follow "it needs"; empty if it is always there.
        numbered: Whether `paper` may write several, as NAME, NAME_2 and so on. The report may do so for any.
    """

    name: str
    kind: Literal["figure", "table"]
    builder: str
    shows: str
    needs: str = ""
    numbered: bool = False


_TRIALS: Final = "a finished trial of a variant with tune"
_TIMED_RUNS: Final = "finished runs of two different networks, timed on one device by structlearn evaluate"
_SPEEDUP: Final = Output(
    "speedup", "table", "speedup_table", "how much sooner each row reaches the baseline's score", "--baseline"
)
_TUNING: Final = Output("tuning", "table", "tuning_table", "the chosen values and their cost", "a variant with tune")
_TUNED_VALUES: Final = Output(
    "tuned_values", "figure", "tuned_value_figures", "each trial's score against its values", _TRIALS, numbered=True
)
_EXPECTED_BEST: Final = Output(
    "expected_best", "figure", "expected_best_figures", "the best score among n trials", _TRIALS, numbered=True
)

# fmt: off
OUTPUTS: Final[dict[Command, tuple[Output, ...]]] = {
    "paper": (
        Output("table", "table", "score_table", "the scores of each row"),
        Output("differences", "table", "difference_table", "each row's scores minus the baseline's", "--baseline"),
        _SPEEDUP,
        Output("speedup_finished", "table", "finished_speedup_table", "the speed-ups between finished runs",
               "several lengths, --baseline, and --against tokens or steps"),
        _TUNING,
        Output("figure", "figure", "curve_figure", "the learning curves", "values by epoch or by step"),
        Output("against", "figure", "key_figure", "the scores against a key", "--against"),
        Output("compute", "figure", "compute_figure", "the first score against the training FLOPs", "a ladder"),
        Output("size", "figure", "size_figure", "a score against the models' size", "variants that differ in size"),
        _TUNED_VALUES,
        _EXPECTED_BEST,
    ),
    "report": (
        Output("results", "table", "", "the scores as in a paper",
               "a ladder, a sweep with tune or published, or one of --x, --reach, --rows, --columns and --score"),
        Output("all_tasks", "table", "", "the differences on all tasks", "--baseline and several tasks"),
        *(output._replace(builder="") for output in (_SPEEDUP, _TUNING, _TUNED_VALUES, _EXPECTED_BEST)),
        Output("rungs", "table", "rung_sections", "the scores at the rungs of halving", "paused runs"),
        Output("differences", "figure", "difference_sections", "each setting's score minus the baseline's",
               "two settings that have finished with the same two seeds, or --baseline"),
        Output("effects", "figure", "importance_sections", "which key matters",
               f"at least {MIN_SPARE_SETTINGS + 1} settings with different scores, and about two more for each key "
               "that varies"),
        Output("pareto_size", "figure", "size_sections", "the score against the parameters",
               "finished settings of different size"),
        Output("pareto_flops", "figure", "flop_sections", "the score against the FLOPs",
               "finished settings with different FLOPs, or a run with pruning.sizes"),
        Output("pareto_time", "figure", "sample_time_sections", "the score against the time for a sample", _TIMED_RUNS),
        Output("pareto_batch", "figure", "batch_time_sections", "the score against the time for a batch", _TIMED_RUNS),
        Output("sparsity", "figure", "sparsity_sections", "the score against the weights kept",
               "sparse runs that are done, with different numbers of weights"),
        Output("learning_curves", "figure", "curve_sections", "the scores during training", "a finished epoch"),
        Output("step_curves", "figure", "step_sections", "the loss and the gradient norm by step, with their spikes",
               "a run with record.every_steps"),
        Output("consensus", "figure", "consensus_sections", "the distance between the ranks' models",
               "a run of at least record.consensus_every steps, on a constant number of ranks with different models"),
        Output("layer_widths", "figure", "width_sections", "the units of each layer, for the 12 best settings",
               "a run whose widths change from one epoch to another"),
        Output("smoothness", "figure", "smoothness_sections", "the loss along the gradient, for the first 4 settings",
               "a run with record.smoothness_every"),
        Output("time_profile", "figure", "profile_sections", "where the time went, in the 16 longest bars",
               "a finished epoch"),
        Output("noise", "table", "noise_sections", "how many ranks speed training up",
               "four measurements of the gradient's noise, in a run with exchange.name: sync"),
    ),
}
# fmt: on

FIGURE_NAMES: Final = tuple(output.name for output in OUTPUTS["report"] if output.kind == "figure")
"""What `report --figure` takes."""
PANEL_NAMES: Final = ("train_loss", "valid_loss", "test_loss", "valid_accuracy", "test_accuracy", "parameters")
"""What `report --panel` takes, beside the names of metrics, logged values and the columns of /steps."""


def find_output(command: Command, name: str) -> Output:
    """Return the entry of a figure or a table."""
    return next(output for output in OUTPUTS[command] if output.name == name)


def describe_outputs(command: Command) -> str:
    """Return a paragraph of the help for each figure and table of a command."""
    paragraphs = []
    for output in OUTPUTS[command]:
        needs = f" It needs {output.needs}." if output.needs else ""
        paragraphs.append(f"`{output.name}` {'draws' if output.kind == 'figure' else 'lists'} {output.shows}.{needs}")
    return "\n\n".join(paragraphs)

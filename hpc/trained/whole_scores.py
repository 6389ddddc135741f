"""Score a run's selected models on its named test sets, and on the splits that ``evaluation.samples`` has limited.

A run does at its end what ``structlearn evaluate`` does: it loads the models from its last checkpoint, and stores their
scores beside the record. So the training's state stays as it is, and both give the same numbers.

Rank 0 scores alone, so that an error cannot fail a finished training. Between batches, and once after the last, all
ranks gather whether it continues and whether anyone must stop. That keeps their wait within the deadline. At a stop,
rank 0 saves its progress, and one more gather tells the others whether the run is done.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from structlearn.hpc.config.derived_defaults import limit_evaluation_of_text
from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.loading import config_to_dict
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.evaluation import MAX_SCORED_TOKENS, SAMPLES_KEY
from structlearn.hpc.config.sections.pruning import budget_sizes
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.files.stored_results import read_stored_results
from structlearn.hpc.finished_record import read_finished_record
from structlearn.hpc.reporting.reporter import Reporter
from structlearn.hpc.run_folder import DEFAULTS_FILE, RECORD_FILE, SCORING_PROGRESS_FILE, VARIANT_FILE, read_status
from structlearn.hpc.runtime.errors import RankTimeoutError
from structlearn.hpc.task.metrics.score_code import find_score_code
from structlearn.hpc.trained.scored_splits import ScoredSplit, named_test_set, splits_to_score
from structlearn.hpc.trained.scoring_progress import ScoringProgress, ScoringStoppedError
from structlearn.hpc.trained.stored_scores import DataName, store_scores
from structlearn.hpc.trained.trained_model import TrainedModel

_MAX_ADDED_WORK: Final = 1 / 20
_FORWARD_PASSES_PER_TRAINED_SAMPLE: Final = 3
_State = Literal["scoring", "stopped", "done"]


def score_result(reporter: Reporter) -> bool:
    """Store the further scores of a run that has written its last checkpoint, if any are due. Collective.

    Returns:
        False if the ranks have agreed to stop first. The resumed run then continues the scoring.
    """
    may_score_splits = reporter.state.progress.ended_by != "diverged" and _is_cheap(reporter)
    if not may_score_splits and not reporter.components.test_sets:
        return True
    state: _State = "done"
    if reporter.components.comm.rank == 0 and not _was_done(reporter):
        parts: list[PartName | None] = [*reporter.components.test_sets]
        if may_score_splits and _gets_whole_splits(reporter):
            parts.append(None)
        if parts:
            state = _score_run(reporter, parts)
    while (agreed := _gather_progress(reporter, state)[0]) == "scoring":
        pass
    return agreed == "done"


def _gather_progress(reporter: Reporter, state: _State) -> tuple[_State, bool]:
    """Return the state of rank 0, and whether any rank must stop. Collective."""
    components = reporter.components
    answers = components.comm.all_gather([state, components.stop.requested], "score the whole splits")
    if answers[0][0] == "scoring" and components.heartbeat.is_due():
        reporter.write_heartbeat("evaluating")
    return answers[0][0], any(stops for _, stops in answers)


def _was_done(reporter: Reporter) -> bool:
    """Return whether the run was done before this start, and so keeps its result."""
    finished = read_finished_record(Path(reporter.components.config.run_dir, RECORD_FILE))
    return finished is not None and finished.status.get("epoch") == reporter.state.progress.epoch


def _gets_whole_splits(reporter: Reporter) -> bool:
    run_dir = Path(reporter.components.config.run_dir)
    return not _is_trial(run_dir) and _has_default_samples(reporter.components.given_config, run_dir)


def _score_run(reporter: Reporter, parts: Sequence[PartName | None]) -> _State:
    """Score each selected model on these named test sets. None stands for the whole validation and test splits."""
    components, record = reporter.components, reporter.state.record
    components.record_file.write(record, "running", "")  # stored scores refer to its rows
    pairs = zip(budget_sizes(components.config.pruning), record["sizes"].columns["answer_epoch"], strict=False)
    sizes: list[float | str | None] = [size.as_option for size, epoch in pairs if epoch]
    path = Path(components.config.run_dir, SCORING_PROGRESS_FILE)
    key = hash_identity({"config": config_to_dict(components.given_config), "step": reporter.state.progress.step})
    progress = ScoringProgress.load(path, key, lambda: _gather_progress(reporter, "scoring")[1])
    for part, size in [(part, size) for part in parts for size in sizes or [None]][progress.models :]:
        try:
            model = TrainedModel(Path(components.config.run_dir), components.device, size)
            if part is None:
                _score_splits(_own_splits(model), progress)
            else:
                _score_splits([named_test_set(model, part, components.test_sets[part], model.config.data)], progress)
            del model  # before the next one takes its memory
        except ScoringStoppedError:
            with suppress(OSError):  # the next job then begins where this one has begun
                progress.save(path, key)
            return "stopped"
        except Exception as error:  # such as a lack of memory, or a metric that cannot keep all outputs
            if isinstance(error, RankTimeoutError) or components.comm.is_rank_failure(error):
                raise
            if part is None:
                text = f"the result stays that of evaluation.samples, as scoring all samples failed: {error}"
                reporter.warn(text, "run")
                break
            reporter.warn(f"{part} has no scores until structlearn evaluate adds them, as this failed: {error}", "run")
        progress.begin_next_model()
    path.unlink(missing_ok=True)
    return "done"


def score_other_models(run_dir: Path) -> list[str]:
    """Store the whole scores of a finished run's selected models that lack them, and return the scores' names.

    Raises:
        RunError: a model or its data cannot be loaded.
        OSError: the scores cannot be written.
    """
    status, scored = read_status(run_dir), read_stored_results(run_dir)
    models = [(size["size"], size["answer_epoch"]) for size in status.get("sizes", ())]
    if not models:
        models = [(None, status.get("answer_epoch", status.get("epoch")))]
    names = []
    for size, epoch in models:
        if not {"valid_loss", "test_loss"} & scored.get(epoch, {}).keys():
            names += _score_splits(_own_splits(TrainedModel(run_dir, None, size)), ScoringProgress())
    return names


def _own_splits(model: TrainedModel) -> list[ScoredSplit]:
    return [split for split in splits_to_score(model) if not split.test_set]


def _score_splits(splits: Sequence[ScoredSplit], progress: ScoringProgress) -> list[str]:
    """Score one model on its splits, store the scores, and return their names."""
    model, task = splits[0].network, splits[0].task()
    for split in splits:
        if split.column("samples") not in progress.scores:
            progress.scores |= split.score(model.model, task, progress)
    return store_scores(splits, progress.scores, DataName(), find_score_code(model.config, model.metric_origins))


def _is_cheap(reporter: Reporter) -> bool:
    """Return whether a split is limited, and one rank scores all of them with little of the work it has trained with.

    A sharded model may not fit on one device.
    """
    config, counts = reporter.components.config, reporter.components.split_counts
    held_out = [counts.get(part, 0) for part in ("valid", "test")]
    if config.evaluation.samples is None or max(held_out) <= config.evaluation.samples or config.compute.shard > 1:
        return False
    trained = reporter.state.progress.step * config.accumulate * config.data.batch_size
    models = max(1, len(reporter.state.record["sizes"]))
    return models * sum(held_out) <= _MAX_ADDED_WORK * _FORWARD_PASSES_PER_TRAINED_SAMPLE * trained


def _is_trial(run_dir: Path) -> bool:
    with suppress(OSError, ValueError):
        variant = json.loads((run_dir / VARIANT_FILE).read_bytes())
        return variant.get("stage") == "tuning" and not variant.get("shared_with")
    return False


def _has_default_samples(config: Config, run_dir: Path) -> bool:
    """Return whether `evaluation.samples` is the default of the run's sweep, or else equals its own default.

    The largest default is also what users give to compare with published losses, so it counts as given.
    """
    samples = config.evaluation.samples
    with suppress(OSError, ValueError, AttributeError):
        return bool(samples == json.loads((run_dir.absolute().parent / DEFAULTS_FILE).read_bytes()).get(SAMPLES_KEY))
    is_default = samples == limit_evaluation_of_text(config, ()).get(SAMPLES_KEY)
    return is_default and samples != MAX_SCORED_TOKENS // getattr(config.data, "length", 1)

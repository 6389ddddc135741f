"""The one rule by which a score's name says whether lower or higher values are better.

A wrong guess would select the worst model without a word, so a name that leaves a doubt has no direction.
"""

import re
from typing import Final, Literal

_SCORE: Final = re.compile(
    r"(?P<loss>loss(?!less)|error)"
    r"|(?P<min>perplexity|bits per token|relative l2|(?<![a-z])(err|ppl|r?mse|mae|mape|nll|[wc]er|fid)(?![a-z]))"
    r"|(?P<max>accuracy|auroc|precision|recall|specificity|reward|bleu|pearson|spearman|cohen kappa"
    r"|(acc|(?<![a-z])(f1|auc|m?iou|r2|dice|mcc))(?![a-z]))"
)
_NEGATIVE_LOG_LIKELIHOOD: Final = re.compile(r"\bneg(ative)? log likelihood")
_NEGATED_ERROR: Final = re.compile(
    r"\bneg(ative|ated)? ((mean|median|root|max)( [a-z]+){0,3} (error|deviance)|log loss|brier score|r?mse|mae|mape)\b"
)
"""scikit-learn's negated errors. In other names, such as `neg_loss`, the word may also mean the negative samples."""
_MINUS_SIGN: Final = re.compile(r"(^|(?<!top)[/_ (])1? ?-", re.IGNORECASE)
"""As in `-loss` and `val/1-acc`."""
_REVERSING_WORD: Final = re.compile(
    r"\bneg|\b(minus|inv|inverse|inverted|reciprocal|complement|delta|d2|inaccuracy|imprecision|gloss)\b"
)
_DERIVED_VALUE: Final = re.compile(
    r"\b(change|cost|decrease|degradation|diff|difference|distance|drop|gain|gap|improvement|increase|penalty|pvalue"
    r"|reduction|scale|std|stddev|stdev|threshold|var|variance|weight|forgetting|free|detection|correction|spread)\b"
)
"""Words after a score that make it another quantity: `accuracy_drop` is no accuracy, but `variance_loss` is a loss."""
_CONDITION: Final = re.compile(
    r"\b(at|(time|steps|epochs|seconds|samples) (to|until)|std|stddev|(change|drop|gain) (in|of))\b"
)
"""Words before a score that make it only a part of the name: `fpr_at_95_recall`, `time_to_accuracy`."""
_FOLLOW_ACCURACY_OR_LOSS: Final = frozenset(
    {"", "accuracy", "loss", "perplexity", "bits_per_token", "mse", "rmse", "r2"}
)
"""The default monitor, and the scores that rise or fall with the accuracy, the cross-entropy or the squared error."""


def mode_by_name(name: str) -> Literal["min", "max"] | None:
    """Return the direction that the name of a score implies; None if it is not certain.

    >>> from structlearn.arguments.score_names import mode_by_name
    >>> [mode_by_name(name) for name in ("val/loss", "valid_neg_mean_squared_error", "accuracy_drop")]
    ['min', 'max', None]
    """
    text = _NEGATIVE_LOG_LIKELIHOOD.sub("nll", _to_words(name))
    text, is_negated = _NEGATED_ERROR.subn("error", text)
    scores = list(_SCORE.finditer(text))
    if not scores or _MINUS_SIGN.search(name) or _REVERSING_WORD.search(text):
        return None
    last = scores[-1]
    if _CONDITION.search(text[: last.start()]) or _DERIVED_VALUE.search(text, last.end()):
        return None
    if last["loss"]:  # also `dice_loss`
        return "max" if is_negated else "min"
    if is_negated or any(bool(score["max"]) != bool(last["max"]) for score in scores):
        return None
    return "max" if last["max"] else "min"


def is_test_score(name: str) -> bool:
    """Return whether a name, such as `test/acc` or `bestTestLoss`, says that it is measured on the test set."""
    return re.search(r"(?<![A-Za-z])(test|TEST)|Test", name) is not None


def can_judge_chance(monitor: str) -> bool:
    """Return whether a training's monitor is no better than chance whenever its accuracy and its loss are not.

    Any other monitor may contradict them: a model can rank a rare class well, and lose to a constant in both.
    """
    return monitor.removeprefix("valid_") in _FOLLOW_ACCURACY_OR_LOSS


def _to_words(name: str) -> str:
    """Return a name in lower case with spaces between its words: `val/meanIoU` becomes `val mean iou`."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name.replace("IoU", "Iou"))
    return re.sub(r"[\W_]+", " ", spaced).lower()

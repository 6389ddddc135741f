"""Stands in for `evaluate` in the peft script, which downloads the code of its metric."""

from sklearn.metrics import roc_auc_score
from torch import Tensor


class RocAuc:
    """The area under the ROC curve."""

    def __init__(self) -> None:
        self._scores: list[float] = []
        self._labels: list[int] = []

    def add_batch(self, prediction_scores: Tensor, references: Tensor) -> None:
        """Keep the scores and labels of a batch."""
        self._scores += prediction_scores.tolist()
        self._labels += references.tolist()

    def compute(self) -> dict[str, float]:
        """Return the area for the batches since the last call."""
        area = float(roc_auc_score(self._labels, self._scores))
        self._scores, self._labels = [], []
        return {"roc_auc": area}


def load(name: str) -> RocAuc:
    assert name == "roc_auc"
    return RocAuc()

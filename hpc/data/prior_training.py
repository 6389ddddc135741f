"""What a model has already been trained on. Data that are read for it must stay consistent with that."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from structlearn.hpc.data.pretrained_data import PretrainedData


@dataclass(frozen=True)
class PriorTraining:
    """The training that a model has had before its data are read.

    | the data are read for | prior training |
    |---|---|
    | a new run from scratch | ``NO_PRIOR_TRAINING`` |
    | a new run from ``model.weights`` | ``PriorTraining(pretrained)`` |
    | a run that resumes, or whose split is reproduced | ``PriorTraining(pretrained, resumed=True, classes=...)`` |
    | the evaluation of a finished model on any data | ``PriorTraining.for_evaluation(metadata)`` |

    Attributes:
        pretrained: the data of the weights that the run starts from. Their split, columns, class names and scaling
            are kept as far as they suit the new data.
        resumed: whether the run has trained on these very data, so that a table's classes are not questioned again.
        classes: classes that the model is known to have. If -100 is among them, custom data keep it as a class.
        evaluated: ``DataSet.metadata`` of the training data of a model that is only evaluated. Unlike `pretrained`
            it is binding: inputs are encoded exactly as in training, and the classes may differ from part to part.
    """

    pretrained: PretrainedData | None = None
    resumed: bool = False
    classes: Collection[str] = ()
    evaluated: Mapping[str, Any] | None = None

    @classmethod
    def for_evaluation(cls, metadata: Mapping[str, Any]) -> Self:
        """Return the prior training of a finished model, given the metadata of its training data."""
        return cls(classes=metadata["labels"], evaluated=metadata)

    @property
    def pretrained_metadata(self) -> Mapping[str, Any]:
        """``DataSet.metadata`` of the pretrained weights' data; empty without such weights."""
        return self.pretrained.metadata if self.pretrained else {}


NO_PRIOR_TRAINING: Final = PriorTraining()


def legacy_reading_note(fault: str) -> str:
    """Return the note for a run that keeps an earlier version's wrong reading of its data."""
    return (
        f"data: {fault}. The run keeps the reading that it began with (data.legacy_reader), so its scores are not to "
        f"be trusted; start again in a new run_dir"
    )

"""The data that a training asks for between steps: a run reads it from its loader, a user's loop has recorded it."""

from typing import NamedTuple, Protocol

from torch import nn

from structlearn.interfaces.replicas import Replicas
from structlearn.interfaces.weight_average import WeightAverage
from structlearn.sparse.weight_scores import Batches, Criterion
from structlearn.torch_utils.example_inputs import Example


class ScoringData(NamedTuple):
    """This rank's batches for scoring single weights, their loss, and an example that checks the resulting cut."""

    batches: Batches
    criterion: Criterion
    example: Example


class TrainingInputs(Protocol):
    """A source of training inputs."""

    def replay(self, model: nn.Module) -> int:
        """Call the model on the inputs from which a cut merges units and corrects normalizations; count the calls."""
        ...

    def fit_statistics(self, average: WeightAverage, replicas: Replicas) -> None:
        """Recompute the BatchNorm statistics of a model that holds its average, if that needs it. Collective."""
        ...

    def scoring_data(self, replicas: Replicas) -> ScoringData:
        """Return the data for the masks of the next level."""
        ...

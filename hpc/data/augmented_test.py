"""Give a run no test score if its test samples would go through the augmentation of its training samples.

Such a score can be far below the model's, and the augmentation cannot be taken out of the user's code. The validation
samples stay, since they only choose among models that all get them alike.
"""

from dataclasses import replace

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.dataset import RawDataset
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.split_facts import AUGMENTED_TEST_KEY, AUGMENTED_TEST_NOTE
from structlearn.hpc.data.split_overlap import share_dataset
from structlearn.hpc.runtime.errors import ConfigError


def refuse_augmented_sets(source: RawDataset, prior: PriorTraining) -> None:
    """Raise ConfigError if a named test set of a new run is cut from the training Dataset, and that augments."""
    for name, part in source.test_sets.items():
        if not prior.resumed and share_dataset(source.train, part) and part.draws_at_random():
            raise ConfigError(
                f"data: {name!r} is cut from the Dataset of 'train', which augments at random, so its scores would be "
                f"too low; cut it from one without the augmentation"
            )


def without_augmented_test(
    source: RawDataset, config: CustomData, prior: PriorTraining, comm: Communicator | None
) -> tuple[RawDataset, CustomData]:
    """Return samples by index and their section, without a test split if it would be augmented. Collective."""
    is_from_training = bool(config.test) if source.test is None else share_dataset(source.train, source.test)
    if not is_from_training or source.train.in_memory or prior.has_begun_without(AUGMENTED_TEST_KEY):
        return source, config
    if AUGMENTED_TEST_KEY not in (prior.recorded or {}):
        draws = (source.test or source.train).draws_at_random()
        # A generator that the run cannot seed may show a rare augmentation to some ranks only.
        if not any([draws] if comm is None else comm.all_gather(draws, "look for an augmentation")):
            return source, config
    keys = None if source.test else source.keys
    notes, details = (*source.notes, AUGMENTED_TEST_NOTE), {**source.details, AUGMENTED_TEST_KEY: True}
    return replace(source, test=None, notes=notes, details=details, keys=keys), replace(config, test=0.0)

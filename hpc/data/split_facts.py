"""What a dataset records about its split, whether it is read by index or as a stream."""

from typing import Final

COPIES_KEY: Final = "keeps_copies_together"
"""Key in a dataset's metadata: its equal inputs are copies, and its split has kept them on one side."""
GROUPS_KEY: Final = "keeps_groups_together"
"""Key in a dataset's metadata: its Dataset declares groups, and its split has kept each on one side."""
ROW_NUMBERS_KEY: Final = "leaves_out_row_numbers"
"""Key in a dataset's metadata: a named column of its table is no input, because it numbers the rows."""
MISSING_TARGETS_KEY: Final = "has_missing_targets"
"""Key in a dataset's metadata: rows of its table lack some of their targets, and were kept."""
AUGMENTED_TEST_KEY: Final = "has_augmented_test"
"""Key in a dataset's metadata: the run has no test samples, because they would be augmented."""
AUGMENTED_TEST_NOTE: Final = (
    "data: the run has no test score, because its test samples would be augmented at random like those of training, as "
    "are any validation samples from the same source; return data sets for valid and test without the augmentation"
)

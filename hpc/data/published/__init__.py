"""Readers of published datasets: MNIST, CIFAR, SVHN, scikit-learn's digits, character-level text and token ids.

To add a published image dataset:

1. In ``hpc/config/sections/data.py``, add its name to `ImageFiles` and `IMAGE_FILES`. A dataset with keys of its own
   needs a section with `facts`, and its tag in `DataConfig`.
2. In ``hpc/config/data_files/locate.py``, add its files and how to get them to `PUBLISHED_DATASETS`.
3. Add a module here with a function that returns a `RawDataset`. Check sizes, types and ranges, and raise `RunError`
   with the file's name. Call it from `read_dataset` in ``hpc/data/dataset_builder.py``.
4. Test it in ``tests/unit/hpc/data/published/``, on files that the test writes. Add a row to
   `test_other_readers_are_called` in ``tests/unit/hpc/data/test_dataset_builder.py``.
"""

"""The section ``data`` for images that are files: class folders, tar shards, a table of paths, or one packed file."""

from typing import Annotated, Final, Literal

from pydantic import Field, Strict

from structlearn.arguments.root_names import name_root
from structlearn.arguments.used_values import OFF, IfNull
from structlearn.hpc.config.sections.data_common import (
    ColumnName,
    DataFacts,
    DataSection,
    Normalize,
    SeedOfTest,
    TextEncoding,
    image_facts,
)
from structlearn.methods.options import (
    IMPORT_PATH,
    Count,
    Flag,
    Fraction,
    Natural,
    NonNegative,
    PathText,
    Text,
    section,
)

Share = Annotated[float, Strict(), Field(gt=0, le=1)]


@section
class ImageAugment:
    """Random changes to training images. They depend only on the seed, the epoch and the image."""

    crop: Share = 0.08
    """Smallest fraction of an image's area that a random crop keeps; 1: the center crop, as in evaluation."""
    flip: Flag = True
    """Mirror left and right with probability 1/2."""
    trivial: Flag = False
    """Apply one random operation with a random strength to each image (TrivialAugment). It rounds to 8 bits."""
    jitter: Fraction = 0.0
    """Change brightness, contrast and saturation, each by a factor between 1 minus this and 1 plus this."""
    transform: Annotated[Annotated[Text, Field(pattern=IMPORT_PATH)] | None, OFF] = None
    """`package.module:name` of your own transform: a function, a callable object, or a class that needs no arguments,
    such as `torchvision.transforms.v2:RandAugment`. It gets each training image as a PIL image in RGB, after the keys
    above and before those below, and returns a PIL image of the same size. Images of more than 8 bits are rounded.

    Its random numbers depend only on the seed, the epoch and the image. That holds for the global generators of torch,
    numpy and Python, and for those that it owns, as in albumentations. It does not hold for one in compiled code or
    behind `functools.cache`, so give such a generator no fixed seed. Nor is one seeded that it builds only in a rare
    branch. It runs in `workers` or, without them, in one thread at a time."""
    erase: Fraction = 0.0
    """Probability that a random rectangle of an image is erased."""
    mixup: NonNegative = 0.0
    """Mix each image and its label with another of the rank's batch, or with `accumulate` of its step. The weight is
    drawn from the beta distribution with this parameter; 0: never."""
    cutmix: NonNegative = 0.0
    """Paste a rectangle of another image of the batch into each image, and mix the labels by area. The parameter is as
    for `mixup`. The rectangle's center is any pixel, and it is clipped at the borders (Yun 2019). If both are set, one
    is chosen at random for each image; 0: never."""


@section
class Growth:
    """Progressive resizing: smaller images in the first epochs, which take less time."""

    size: Count
    """Side of the images in the first epoch, in pixels."""
    epochs: Count
    """Number of epochs after which images have their full size. Until then it grows evenly, in steps of 32 pixels."""


@section
class ImageFolders(DataSection):
    """Keys common to images that are read from files while a run trains."""

    root: PathText
    """The folder, or a file from `structlearn data pack`. For `images` also tar shards, or tables of paths and labels:
    one file, a folder of them, or a pattern such as "train-{000..009}.tar"."""
    encoding: TextEncoding = "utf-8"
    """The encoding of tables that list images, and of the .cls and .txt labels in tar shards, as for `tabular`."""
    size: Count = 224
    """Side of the images that the model gets, in pixels."""
    train_crop_size: Count | None = None
    """A smaller side for the images of training steps; null: `size`. torchvision's recipe for ResNet-50 trains at 176
    pixels and evaluates at 224. The model must take both sizes. Evaluation, exports, FLOP counts and recomputed
    BatchNorm statistics use `size`. With `grow`, the images grow to this side."""
    centre: Share = 0.875
    """Fraction of an image's shorter side that the center crop keeps in evaluation."""
    normalize: Normalize | None = "imagenet"
    """Mean and standard deviation of each channel. `imagenet`: those that most pretrained weights expect; `channel`:
    those of 1,000 training images; `none`: pixels stay from 0 to 255; or the numbers, such as `{mean: 0.5, std:
    0.5}`. null, the default with a custom model: the `mean` and `std` in the model's dict `pretrained_cfg`, as timm's
    models have it, or else `imagenet`. The scaling that comes with the `model.weights` of a run goes before both."""
    augment: ImageAugment = ImageAugment()
    """Random changes to training images."""
    grow: Annotated[Growth | None, OFF] = None
    """Smaller images in the first epochs; null: all epochs have the full size."""
    test: Fraction | None = None
    """Fraction of the images held out for the test if there is no test split; null: 0.2, or 0 if there is a validation
    split."""
    threads: Count | None = None
    """Number of threads of each rank that read and decode images; null: its share of the cores."""
    workers: Natural | None = None
    """Number of processes of each rank that decode and augment training images. Python's lock holds threads to about
    one core for `augment.transform`, and processes have no such limit. The rank still reads the files, and `threads`
    decode for evaluation. The number changes no batch, so you may change it when you resume.

    null: with a transform and at least 1,000 training images, one for each of the rank's cores, up to 8. Otherwise
    none, and also on a single core, or if the transform is an object that was given to `structlearn.train`. Each
    worker needs about 300 MB, and what your module imports. It cannot use MPI or a GPU, and sees nothing that your
    script or a callback changes in the transform. The run fails if a few trial images show that before an epoch."""
    stage: Annotated[Text | None, OFF] = None
    """A folder on each node's local disk, such as `$TMPDIR`. A packed file is copied there before the run, once per
    node. A node without enough space reads from `root`, and the run reports it. A folder in RAM counts against
    the job's memory, of which the copy may take half. null: no copy."""

    @property
    def user_functions(self) -> dict[str, str]:
        """The transform, if there is one."""
        return {} if self.augment.transform is None else {"data.augment.transform": self.augment.transform}


@section
class ImageColumns:
    """The columns of a table of images, if they are not detected correctly."""

    path: Annotated[ColumnName | None, IfNull(reason="no column of a table gives it")] = None
    """The column of paths; null: the one whose cells have image extensions, else one named `path`, `file`, `image` or
    similar."""
    label: Annotated[ColumnName | None, IfNull(reason="no column of a table gives it")] = None
    """The column of classes, or their key in the .json files of tar shards; null: one named `label`, `class`,
    `category`, `target` or similar, else the only other column whose values repeat."""
    split: Annotated[ColumnName | None, IfNull(reason="no column of a table gives it")] = None
    """The column that says train, val or test; null: one named `split`, `subset` or `partition`, one with such values,
    or flags named `is_valid`, `is_test` or `is_train`, if there is any."""


NO_COLUMNS: Final = ImageColumns()


@section
class CustomImages(ImageFolders):
    """Images of any size: in a folder for each class, in tar shards, or listed in a table.

    Threads decode the images during training, so they need not fit in memory. A run first prints the classes and splits
    that it found, and what it leaves out.

    **Folders**

    | `root` holds | validation | test |
    |---|---|---|
    | class folders, such as `cat/1.jpg` | `validation` of the rest | the fraction `test` |
    | `train`, `val` and `test`, each with class folders | `val` | `test` |
    | `train` and `val` | `val` | none |
    | `train` and `test` | `validation` of `train` | `test` |

    - Split names such as `Training`, `seg_train`, `train2017`, `dev` and `holdout` are recognized. `eval` is the
      validation split, or the test split if there is another one for validation. A single wrapping folder is entered.
    - Validation images may be in one folder if a table lists their file names and classes, as Tiny ImageNet's
      `val/val_annotations.txt` does. It lies in the split's folder, or beside it with the split in its name.
    - Other folders beside the splits, a test folder without classes, and system files such as `.DS_Store` are left out.
    - Two folders for one split, splits without one for training, and splits inside class folders are errors. So are two
      or three folders that look like splits with unknown names: rename them or, if they are classes, move them into
      `train`.
    - Class names that differ only in their Unicode form are one class.

    **Formats.** JPEG, PNG, WebP, AVIF, JPEG 2000, BMP, TIFF, GIF and PPM are read, in any color mode; HEIC is not.
    Files with an unusual extension are read if their content is one of the first five formats or GIF. The EXIF
    orientation is applied, transparency becomes white, and an animation gives its first frame. Damaged files stop the
    run before it starts; among more than 100,000 images, only when they are read. `structlearn data verify` lists them.

    **More than 8 bits.** Such images reach the model as float32. Their range is measured on up to 200 images, printed,
    and reused by `evaluate` and `predict`. It goes from 0 to the next of 1, 255, 511, ..., 65535 if the values span a
    quarter of that, else from the smallest to the largest value. Other values are not clipped, and NaN is black. If
    none of the 200 has more than 8 bits, each image that does is scaled by its own range.

    **Tar shards** are read in place, and must not be compressed. The class of `KEY.jpg` comes from `KEY.cls`
    (WebDataset), else `KEY.json`, else `KEY.txt`, else its folder. The split comes from `train`, `val` or `test` in the
    name of the shard, of its folder, or of the member's folders. Symbolic links and further images of a key are left
    out. Images are ordered by split, class and name, so the number of shards does not matter. Integer labels sort by
    value, and folders by name. Each rank reads all headers at the first start; the index of a shard of 500 images or
    more is cached in `~/.cache/structlearn`.

    **A table** has the columns `path,label` or `path,label,split`, in any format that `tabular` reads. `root` may also
    be a folder or pattern of tables with the splits in their names. Paths are absolute or relative to the table. If
    none is found there, the folders beside the table are tried, then the working folder. An image has one class;
    repeated rows and test images without a class are left out. If a folder also has class folders, give the table's
    path or `columns` to select the table.

    **Checksum.** A run hashes the content of every image, so resuming, `evaluate` and `predict` notice a replaced file.
    A copy of the folder, or its packed file, counts as the same data. The hashes of a large folder are cached in
    `~/.cache/structlearn/image-keys`, which you may delete.
    """

    name: Literal["images"] = "images"
    root_folders: Natural = 0
    """How many folders above the last name in `root` tell your data apart, as for `tabular`."""
    test_seed: SeedOfTest = None
    """The seed that draws a missing test split, as for `tabular`; null: the run's."""
    columns: ImageColumns = NO_COLUMNS
    """The columns of a table of paths and labels."""
    similar_classes: Literal["refuse", "allow"] = "refuse"
    """What happens if names of classes differ only in letter case, spaces or invisible characters, such as `cat` and
    `Cat`. `refuse`: a new run does not start. `allow`: they are different classes."""

    @property
    def facts(self) -> DataFacts:
        """A folder and its packed file are the same data."""
        name = name_root(self.root, self.root_folders).removesuffix(".h5")
        return image_facts({"root": name}, self.test, excludes_overlap=True)


@section
class ImageNet(ImageFolders):
    """ImageNet (ILSVRC 2012) as it is published. Its validation images are the test split here.

    It is read as its archives unpack, or in Kaggle's layout. The validation images may be in class folders, or in one
    folder with the development kit beside it. Tiny ImageNet is read as it unpacks, too; set `size: 64` for it.
    """

    name: Literal["imagenet"] = "imagenet"
    validation: Fraction = 0.01
    """Fraction of the training images held out for validation, drawn from the seed. 0: no validation."""

    @property
    def facts(self) -> DataFacts:
        """The images are published."""
        return image_facts({}, self.test)

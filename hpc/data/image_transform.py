"""The user's transform of cropped images, ``data.augment.transform``."""

import threading
import zlib
from collections.abc import Callable
from contextlib import nullcontext
from typing import Final

import numpy as np
import numpy.typing as npt
from PIL import Image

from structlearn.hpc.config.user_code import describe_user_error, load_user_callable
from structlearn.hpc.data.reading.own_generators import find_own_generators, seed_own_generators
from structlearn.hpc.data.reading.reader_threads import drawing_in_turn
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.reading.thread_rng import ThreadLocalRng
from structlearn.hpc.images.decode import Values, to_bytes
from structlearn.hpc.runtime.errors import ConfigError, RunError

TrialChecksums = tuple[tuple[int, int], ...]
TRANSFORM_KEY: Final = "data.augment.transform"
_FIRST_USES: Final = 4
"""Calls before the search for a transform's generators, which it may build only when it needs them."""
_COMPARED_SEEDS: Final = 8
_MAX_ATTEMPTS: Final = 100
"""A transform with a generator that cannot be seeded may give the same result twice by chance."""
_ONE_AT_A_TIME: Final = threading.Lock()
"""All threads share the generators of Python and numpy."""


class ImageTransform:
    """A user's transform, whose random numbers depend only on a seed. Build it in the main thread.

    Args:
        name: ``module:name`` of a function, a callable object, or a class without arguments.
        size: the side of the image on which it is tried.
        deadline_s: how long a thread waits for an optimizer that has the global generators; None in a worker.

    Raises:
        ConfigError: it cannot be loaded, or is no transform of images.
    """

    def __init__(self, name: str, size: int, deadline_s: float | None) -> None:
        self._label, self._deadline_s = f"{TRANSFORM_KEY}: {name}", deadline_s
        with seeded_global_rngs(0):
            self._function = load_user_callable(TRANSFORM_KEY, name, "a PIL image")
            for seed in range(_FIRST_USES):
                self._apply(Image.fromarray(_trial_image(size)), seed, lambda: "a trial image")
        self._generators = find_own_generators(self._function)

    def __call__(self, pixels: Values, seed: int, describe: Callable[[], str]) -> None:
        """Transform an image (height, width, 3) in place. `describe` returns its name. Raises RunError."""
        image = Image.fromarray(to_bytes(pixels))
        turn = nullcontext() if self._deadline_s is None else drawing_in_turn(self._deadline_s, restores=True)
        with _ONE_AT_A_TIME, turn:
            seed_own_generators(self._generators, seed)
            image = self._apply(image, seed, describe)
        pixels[...] = np.asarray(image)

    def checksums(self, size: int) -> TrialChecksums:
        """Return a few seeds, each with the checksum of the trial image that it gives, unless that varies."""
        first, again = ({(seed, self._checksum(size, seed)) for seed in range(_COMPARED_SEEDS)} for _ in range(2))
        return tuple(sorted(first & again))

    def compare(self, size: int, checksums: TrialChecksums) -> None:
        """Raise RunError unless this transform, in a worker, gives the :meth:`checksums` of the rank's."""
        for seed, checksum in checksums:
            if all(self._checksum(size, seed) != checksum for _ in range(_MAX_ATTEMPTS)):
                raise RunError(
                    f"{self._label} gives a worker other images than the rank. A worker imports the module anew, and "
                    f"sees nothing that your script or a callback changes in it; set data.workers: 0"
                )

    def _checksum(self, size: int, seed: int) -> int:
        pixels = _trial_image(size)
        self(pixels, seed, lambda: "a trial image")
        return zlib.crc32(pixels.data)

    def _apply(self, image: Image.Image, seed: int, describe: Callable[[], str]) -> Image.Image:
        size = image.size
        try:
            with ThreadLocalRng(seed).activate():
                result = self._function(image)
        except Exception as error:
            raise RunError(
                f"{self._label} fails on {describe()}: {describe_user_error(error)}; it gets one PIL image, and "
                f"returns one"
            ) from error
        if not isinstance(result, Image.Image):
            raise ConfigError(
                f"{self._label} returns a {type(result).__name__}, but must return a PIL image; leave out "
                f"ToTensor and Normalize, which the run does itself, or convert an array with PIL.Image.fromarray"
            )
        if result.size != size or result.mode not in {"RGB", "L"}:
            raise ConfigError(
                f"{self._label} gets an RGB image of {size[0]} x {size[1]} pixels, and returns one of "
                f"{result.width} x {result.height} in the mode {result.mode}; keep the size, and return RGB or L. The "
                f"run crops and resizes by data.size and data.augment.crop"
            )
        return result if result.mode == "RGB" else result.convert("RGB")


def _trial_image(size: int) -> npt.NDArray[np.uint8]:
    return np.random.default_rng(0).integers(0, 256, (size, size, 3), np.uint8)

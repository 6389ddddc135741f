"""Generators that the user's objects own are found, and seeded for each sample."""

import random
from functools import partial
from importlib.util import find_spec
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import load_dataset
from structlearn.hpc.data.reading.own_generators import find_own_generators, seed_own_generators
from structlearn.hpc.data.reading.sample_generators import SampleGenerators

pytestmark = pytest.mark.cpu
OF_MODULE = random.Random(0)
LAB = """
import random
import numpy as np


class Photos:
    def __init__(self, library):
        self.library, self.image = library, np.full((4, 4, 1), 0.5, "f4")
        if library == "albumentations":
            import albumentations as A

            compose = A.Compose([A.RandomBrightnessContrast(p=1), A.GaussNoise(p=1)], seed=7)
            self.transform = lambda image: compose(image=image)["image"]
        elif library == "monai":
            import torch

            torch.jit.interface = lambda cls: cls  # MONAI 1.6 needs it, and torch 2.16 has removed it
            from monai.transforms import Compose, RandGaussianNoise

            self.transform = Compose([RandGaussianNoise(prob=1)]).set_random_state(seed=7)
        else:
            generator = random.Random(7)
            self.transform = lambda image: image + generator.random()

    def __len__(self):
        return 16

    def __getitem__(self, number):
        return np.asarray(self.transform(self.image)).ravel(), number % 2
"""


class Slotted:
    __slots__ = ("generator", "unset")
    of_class = np.random.RandomState(0)

    def __init__(self, generator):
        self.generator = generator

    def draw(self):
        return [OF_MODULE.random() for _ in range(2)]


def test_generators_are_found_wherever_code_keeps_them_but_not_the_global_ones():
    own = [np.random.default_rng(0) for _ in range(4)]
    enclosed = own[3]
    root = SimpleNamespace(
        steps=[{"a": Slotted(own[0])}, partial(print, own[1]), own[2].random, lambda: enclosed],
        others=(random.random, np.random.rand, torch.default_generator, np.random, random),
    )
    root.cycle = root
    assert set(map(id, find_own_generators(root))) == set(map(id, [*own, Slotted.of_class, OF_MODULE]))


class Drawn:
    def __init__(self):
        self.OF_MODULE = OF_MODULE.random()

    def __repr__(self):
        return f"{super().__repr__()} {self.OF_MODULE}"


def test_a_generator_that_reading_cannot_use_is_left_to_the_model():
    assert not find_own_generators(Drawn())
    assert find_own_generators(Drawn(), lambda: Drawn().OF_MODULE) == (OF_MODULE,)


def test_a_long_list_is_searched_if_it_begins_with_generators():
    assert len(find_own_generators([random.Random() for _ in range(150)])) == 150


def test_each_generator_gets_a_seed_of_its_own():
    of_python, of_torch = [random.Random(0), random.Random(0)], torch.Generator()
    of_numpy = [np.random.default_rng(0), np.random.RandomState(0), np.random.RandomState(np.random.Philox(0))]

    def draws(seed):
        seed_own_generators([*of_python, *of_numpy, of_torch], seed)
        return [*(each.random() for each in of_python + of_numpy), torch.rand(1, generator=of_torch).item()]

    assert draws(5) == draws(5)
    assert len({*draws(5), *draws(6)}) == 12


def test_a_sample_gets_only_the_generators_of_its_member():
    first, second, third = ([random.Random()] * length for length in (2, 1, 3))
    generators = SampleGenerators(ConcatDataset([first, ConcatDataset([second, third])]), [])
    assert [generators.of_row(row) for row in range(6)] == [(each,) for each in first + second + third]


def section(library, **keys):
    return CustomData(name="lab:Photos", options={"library": library}, batch_size=2, validation=0.0, test=0.0, **keys)


def inputs(loader, epoch=0):
    return torch.cat([inputs for inputs, _ in loader.epoch_batches(epoch)])


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("library", "workers"), [("python", 0), ("albumentations", 2), ("monai", 2)])
def test_a_constant_seed_repeats_on_no_rank_and_in_no_worker(write_module, open_loader, library, workers):
    write_module(LAB)
    if workers and find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    first, second = (open_loader(section(library), rank=rank, world_size=2) for rank in (0, 1))
    drawn = torch.cat([inputs(first), inputs(second), inputs(first, 1)])
    assert len(drawn.unique(dim=0)) == 24
    assert torch.equal(inputs(open_loader(section(library, workers=workers), world_size=2), 1), drawn[16:])


LAZY = """
import random
import torch
from torch.utils.data import ConcatDataset, default_collate


class Lazy:
    generator = None

    def draw(self):
        self.generator = self.generator or random.Random(0)
        return self.generator.random()

    def __len__(self):
        return 8

    def __getitem__(self, number):
        return torch.tensor([self.draw()]), number % 2

    def __call__(self, samples):
        inputs, targets = default_collate(samples)
        return inputs + self.draw(), targets


def Photos(library):
    return ConcatDataset([Lazy(), Lazy()])
"""


def test_a_worker_seeds_the_generators_that_are_built_at_their_first_use(write_module, open_loader):
    write_module(LAZY)
    loaders = (open_loader(section("", collate="lab:Lazy", valid_collate="stack", workers=n)) for n in (0, 1))
    assert torch.equal(*map(inputs, loaders))


@pytest.mark.parametrize("collate", [None, "pad"], ids=["pairs", "trees"])
def test_the_statistics_of_the_inputs_follow_from_the_seed(write_module, collate):
    write_module(LAB.replace("Random(7)", "Random()"))
    one, other = (load_dataset(section("python", collate=collate, normalize="channel"), 0) for _ in range(2))
    assert torch.equal(one.mean, other.mean)


def test_several_threads_leave_the_generator_to_a_dataset_that_may_seed_it_under_its_lock(write_module, open_loader):
    write_module(LAB)
    drawn = inputs(open_loader(section("python", threads=2)))[:, 0]
    generator = random.Random(7)
    assert set(drawn.tolist()) <= {float(np.float32(0.5) + np.float32(generator.random())) for _ in range(500)}


def test_annotations_do_not_lead_to_the_generators_of_a_constructor():
    class Annotated:
        value: float

        def __init__(self):
            self.value = OF_MODULE.random()

    assert not find_own_generators(Annotated())


def test_a_generator_behind_a_lazy_import_is_found(monkeypatch):
    generator = OF_MODULE
    placeholder = type("lazy_import", (), {"__module__": "builtins", "resolve": lambda _: generator})  # as in 3.15
    monkeypatch.setitem(globals(), "OF_MODULE", placeholder())
    assert find_own_generators(Slotted.draw) == (generator,)

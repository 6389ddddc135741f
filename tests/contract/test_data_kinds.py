"""Each kind of data has all that the recipe in ``hpc/data/dataset_builder.py`` asks for, and its facts take effect."""

import inspect
from dataclasses import MISSING, fields
from typing import Literal

import pytest

from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.run_length import tokens_per_step
from structlearn.hpc.config.sections.data import DataConfig, InMemoryImages
from structlearn.hpc.config.sections.data_common import DataSection
from structlearn.hpc.config.sections.data_images import ImageNet
from structlearn.hpc.config.sections.named_unions import section_names, section_types
from structlearn.hpc.data.dataset_builder import read_dataset

KINDS = section_types(DataConfig)
each_kind = pytest.mark.parametrize("kind", KINDS, ids=[kind.__name__ for kind in KINDS])


def required_keys(kind):
    keys = [key.name for key in fields(kind) if key.default is MISSING and key.default_factory is MISSING]
    return [key for key in keys if key != "name"]


def configure(kind, **keys):
    name = next(section_names(kind), "samples:load")
    return validate_config({"data": {"name": name, **dict.fromkeys(required_keys(kind), "here/a.bin"), **keys}})


def named_subclasses(base):
    for kind in base.__subclasses__():
        if "name" in vars(kind).get("__dataclass_fields__", ()):
            yield kind
        yield from named_subclasses(kind)


def test_every_kind_can_be_chosen():
    missing = set(named_subclasses(DataSection)) - set(KINDS)
    assert not missing, "add these to DataConfig, each with its name as the tag"


@each_kind
@pytest.mark.parametrize("function", [locate_data_files, read_dataset])
def test_every_kind_is_located_and_read(kind, function):
    cases = [line for line in inspect.getsource(function).splitlines() if line.strip().startswith("case ")]
    has_case = any(f" {base.__name__}(" in case for case in cases for base in kind.__mro__)
    assert has_case, f"add `case {kind.__name__}():` to {function.__name__} in {inspect.getsourcefile(function)}"


@each_kind
def test_the_name_of_a_users_file_is_in_the_id_and_its_folder_is_not(kind):
    config = configure(kind)
    user_files = config.data.facts.user_files
    if "root" in required_keys(kind) and kind is not ImageNet:  # it is published, but has no default location
        assert "root" in user_files, f"add root to the user_files of {kind.__name__}, or two files get the same id"
    for key in user_files:
        ids = [compute_run_id(configure(kind, **{key: path})) for path in ("here/a.bin", "there/a.bin", "here/b.bin")]
        assert ids[0] == ids[1] != ids[2]
    if "root" not in user_files and "root" in vars(config.data):
        assert compute_run_id(configure(kind, root="there/b.bin")) == compute_run_id(config)


@each_kind
def test_the_facts_follow_the_keys(kind):
    keys = {key.name for key in fields(kind)}
    if "test" in keys:
        assert configure(kind, test=0.375).data.facts.test_fraction == 0.375
    if "task" in keys:
        assert configure(kind, task="regression").data.facts.task == "regression"
    if configure(kind).data.facts.inputs == "tokens" and "length" in keys:
        assert tokens_per_step(configure(kind, length=7, batch_size=3), ranks=2) == 42


@pytest.mark.parametrize("base", [DataSection, InMemoryImages])
def test_a_kind_cannot_be_defined_without_facts(base):
    with pytest.raises(TypeError, match=r"Sounds.*facts.*user_files"):

        class Sounds(base):
            name: Literal["sounds"] = "sounds"

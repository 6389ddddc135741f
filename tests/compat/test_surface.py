"""Every name, argument, command, flag and key of each release is still offered."""

from importlib import import_module
from operator import attrgetter

import pytest

from tests.compat.archive import RELEASES
from tests.compat.surface import command_lines, configuration_keys, documented_name, exported_names


def each_release(name):
    return pytest.mark.parametrize("file", sorted(RELEASES.glob(f"*/{name}")), ids=lambda file: file.parent.name)


@pytest.fixture(scope="module")
def flags_and_keys():
    return {*command_lines(), *configuration_keys()}


@each_release("surface.txt")
def test_exported_names_flags_and_keys_are_offered(file, flags_and_keys):
    missing = set(file.read_text().splitlines()) - flags_and_keys
    for path in {line.split()[1].partition("(")[0] for line in missing if line.startswith("documented ")}:
        missing -= set(documented_name(path))
    for module in {line.partition(":")[0] for line in missing if " " not in line}:
        missing -= set(exported_names(module))
    assert not missing, "\n".join(sorted(missing))


@each_release("modules.txt")
def test_modules_and_their_names_can_be_imported(file):
    missing = []
    for line in file.read_text().splitlines():
        module_name, *names = line.split()
        try:
            module = import_module(module_name)
        except ModuleNotFoundError as error:
            missing.append(f"{module_name} ({error})")
            continue
        for name in names:
            try:
                attrgetter(name)(module)
            except AttributeError:
                missing.append(f"{module_name}:{name}")
    assert not missing, "\n".join(missing)

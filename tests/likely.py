"""The test files that a change is likely to touch, those that mirror it first, for ``make quick``.

The change is what is not in the branch that this one goes into, committed or not; without one, the last commit.
"""

import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parents[1]
PACKAGES = ("structlearn", "hpc", "jobs", "analysis")
ALWAYS = Path("tests/contract/test_import_rules.py")


def git(*words: str, root: Path = ROOT) -> list[str]:
    """The lines that it says; none where it fails, or is not installed."""
    try:
        done = subprocess.run(["git", *words], cwd=root, capture_output=True, encoding="utf-8", check=False)
    except FileNotFoundError:
        return []
    return [] if done.returncode else done.stdout.splitlines()


def changed() -> list[Path]:
    """Files that differ, or are new."""
    new = git("ls-files", "--others", "--exclude-standard")
    bases = *git("merge-base", "HEAD", "origin/main"), *git("merge-base", "HEAD", "@{upstream}"), "HEAD", "HEAD~1"
    return next(
        ([Path(name) for name in names] for base in bases if (names := git("diff", "--name-only", base) + new)), []
    )


def likely(files: list[Path], tests: dict[Path, str]) -> list[Path]:
    """Of tests, with their text: those that changed, that mirror a file, and that import or name it."""
    own = [file for file in files if file in tests]
    mirrors, others = [], []
    for file in [file for file in files if file not in tests]:
        module, mirror = module_of(file), mirrors_of(file, tests)
        words = rf"\b{re.escape(file.name)}\b"
        if file.suffix == ".py" and file.parts[0] not in PACKAGES:  # shared test code, an example or an experiment
            words += f"|{import_pattern(module.parts)}"
        if is_source := file.suffix == ".py" and file.parts[0] in PACKAGES:
            parts = module.parts if module.parts[0] == "structlearn" else ("structlearn", *module.parts)
            words = import_pattern(parts)
        candidates = [test for test, text in tests.items() if module.name in text]  # far quicker than the pattern
        naming = [test for test in candidates if re.search(words, tests[test], re.MULTILINE)]
        if is_source and not mirror + naming:
            naming = nearest(mirror_folder(file, tests), tests)
        mirrors += mirror
        others += naming
    return list(dict.fromkeys([*own, *mirrors, *others, ALWAYS]))


def module_of(file: Path) -> Path:
    return file.parent if file.name == "__init__.py" else file.with_suffix("")


def mirror_folder(file: Path, tests: Iterable[Path]) -> Path:
    """The folder of tests/unit that mirrors a file's; where it has no tests, the first one above that has."""
    folder = Path("tests/unit") / module_of(file).parent
    with_tests = {test.parent for test in tests}
    return next((place for place in (folder, *folder.parents) if place in with_tests), folder)


def mirrors_of(file: Path, tests: Iterable[Path]) -> list[Path]:
    """The tests in that folder that are named after the file."""
    folder, name = mirror_folder(file, tests), module_of(file).name
    stems = (f"test_{name}", f"test_{folder.name}_{name}")
    return [test for test in tests if test.parent == folder and test.stem.startswith(stems)]


def import_pattern(parts: tuple[str, ...]) -> str:
    """A regular expression for the lines that import a module."""
    dotted, package = re.escape(".".join(parts)), re.escape(".".join(parts[:-1]))
    return rf"^\s*(?:(?:from|import) {dotted}\b|from {package} import .*\b{parts[-1]}\b)"


def nearest(folder: Path, tests: Iterable[Path]) -> list[Path]:
    """The tests of a folder; where it has none, those of the first one above that has."""
    found = ([test for test in tests if test.parent == place] for place in (folder, *folder.parents))
    return next(filter(None, found), [])


def read_tests(root: Path) -> dict[Path, str]:
    """The text of each test file."""
    found = sorted((root / "tests").rglob("test_*.py"))
    return {path.relative_to(root): path.read_text(encoding="utf-8") for path in found}


if __name__ == "__main__":
    print(*likely(changed(), read_tests(ROOT)))

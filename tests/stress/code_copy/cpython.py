"""Run CPython's own tests of the file modules outside and inside a run, and compare each test's outcome.

python tests/stress/code_copy/cpython.py [--suite FOLDER] [TEST ...]
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

MODULES = ["test_os", "test_pathlib", "test_glob", "test_shutil", "test_tarfile", "test_zipfile"]
FILES = ["a/file.py", "dirA/fileA.txt", "dirB/fileB.txt", "src/test.txt", "dst/foo.txt", "sub/file1", "tmp1", "foo"]
"""The tests use such names for their own files, which therefore pass through all of the overlay's decisions."""
RUNNER = """
import json, sys, unittest
suite, out, *names = sys.argv[1:]
sys.path.insert(0, suite)
is_overlaid = type(open) is not type(len)
outcomes = {}

class Result(unittest.TestResult):
    def startTest(self, case):
        outcomes[case.id()] = "passed"

result = Result()
unittest.defaultTestLoader.loadTestsFromNames([f"test.{name}" for name in names]).run(result)
outcomes.update({case.id(): "skipped" for case, _ in result.skipped})
outcomes.update({case.id(): "failed" for case, _ in result.failures + result.errors})
texts = {case.id(): text for case, text in result.failures + result.errors}
with open(out, "w") as stream:
    json.dump({"is_overlaid": is_overlaid, "outcomes": outcomes, "texts": texts}, stream)
"""


def run_side(folder: Path, words: list[str], *, is_inside: bool) -> dict:
    """Run the tests in a new project, and return the runner's report."""
    for name, text in {**dict.fromkeys(FILES, "1"), "runner.py": RUNNER}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    out = folder.with_suffix(".outcomes")
    line = [sys.executable, "runner.py", words[0], str(out), *words[1:]]
    if is_inside:
        sweep = {"run_dir": "runs", "command": " ".join(line), "code": {"include": ["."]}}
        (folder / "sweep.yaml").write_text(json.dumps(sweep))
        line = [str(Path(sys.executable).with_name("structlearn")), "submit", "sweep.yaml", "--cluster", "debug"]
    subprocess.run(line, cwd=folder, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True, timeout=7200)
    report = json.loads(out.read_text())
    assert report["is_overlaid"] == is_inside
    return report


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tests", nargs="*", default=MODULES, help="modules, classes or methods below `test`")
    parser.add_argument("--suite", default=".", help="the folder with the package `test`, if it is not installed")
    arguments = parser.parse_args()
    words = [str(Path(arguments.suite).resolve()), *arguments.tests]
    with tempfile.TemporaryDirectory() as folder:
        outside = run_side(Path(folder, "outside"), words, is_inside=False)["outcomes"]
        report = run_side(Path(folder, "inside"), words, is_inside=True)
    inside = report["outcomes"]
    different = sorted(name for name in outside.keys() | inside.keys() if outside.get(name) != inside.get(name))
    for name in different:
        print(f"{name}: {outside.get(name)} outside, {inside.get(name)} inside\n{report['texts'].get(name, '')}")
    for module in sorted({name.split(".")[1] for name in outside}):
        counts = (
            Counter(how for name, how in side.items() if name.split(".")[1] == module) for side in (outside, inside)
        )
        print(module, "outside: {}; inside: {}".format(*map(dict, counts)))
    print("failed outside:", *(name for name, how in outside.items() if how == "failed"))
    print(f"{len(different)} of {len(outside)} tests differ")
    return int(bool(different) or "passed" not in outside.values())


if __name__ == "__main__":
    sys.exit(main())

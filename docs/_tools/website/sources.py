"""Collect the site's source files: the pages of ``docs/``, the generated ones, and all that they link to.

Pages are plain Markdown that also reads well on a code host, so they link to files anywhere in the repository. In the
site, ``docs/`` is the top folder, and other files keep their path. A linked script or configuration becomes a page that
shows it, a linked folder a list of its files, and any other file a download.
"""

import os
import re
from pathlib import Path, PurePosixPath

NAVIGATION = {
    "Get started": ("Overview <README>", "install"),
    "Read these first": (
        *("tutorial", "guides/slow-network", "published-methods", "guides/slurm", "concepts/run"),
        *("guides/imagenet", "guides/paper", "guides/custom-code"),
    ),
    "Guides": tuple(
        f"guides/{name}"
        for name in (
            *("slurm-site", "gpu", "decentralized"),
            *("tuning", "sweeps", "analysis", "studies"),
            *("your-data", "custom-optimizer", "custom-exchange", "own-loop", "script"),
            *("pretraining", "fine-tune", "simulations", "regularize", "smaller-model", "use-a-model"),
            *("diagnostics", "troubleshooting"),
        )
    ),
    "Concepts": tuple(
        f"concepts/{name}"
        for name in (
            *("exchange", "alrao", "scalp", "shade", "learning-rate", "pruning"),
            *("shrinknets", "reve", "priors", "maxmin", "comparisons"),
        )
    ),
    "Results": (
        "results",
        "which-method",
        "Experiments <experiments/README>",
        "Benchmarks <benchmarks/README>",
        "references",
    ),
    "Reference": tuple(f"reference/{name}" for name in ("configuration", "commands", "python", "formats", "defaults")),
    "Project": (
        "CHANGELOG",
        "upgrading",
        "compatibility",
        "ARCHITECTURE",
        "decisions",
        "CONTRIBUTING",
        "testing",
        "assumptions",
    ),
}
"""The sidebar. A page of ``docs/`` that is not in it fails the build."""
LANGUAGES = {".py": "python", ".yaml": "yaml", ".sh": "bash", ".toml": "toml", ".cff": "yaml", "": "text"}
"""The files that are shown as a page."""
NEEDS = {
    "cluster": "This needs a cluster, so the tests of this page do not run it.",
    "download": "This needs a download, so the tests of this page do not run it.",
    "gpu": "This needs a GPU, so no test has run it.",
}

_TARGET = re.compile(r"(?<=\]\()([^)\s#:]+)(?=[)#])")
_NEEDS = re.compile(r"^( *)<!-- needs: (\w+) -->$", re.MULTILINE)


class Sources:
    """The files of the site, by their path in it.

    Args:
        root: the repository.
        generated: the text of generated pages, by their path below ``docs/``. They replace the committed ones.
        navigation: the sidebar's pages, by caption.
    """

    def __init__(self, root: Path, generated: dict[str, str], navigation: dict[str, tuple[str, ...]]) -> None:
        self.root, self.docs = root, root / "docs"
        self.generated = {self.docs / name: text for name, text in generated.items()}
        self.files: dict[PurePosixPath, bytes] = {}
        listed = [re.sub(r".*<|>", "", entry) for entries in navigation.values() for entry in entries]
        self.listed = {root / f"{name}.md" for name in listed if (root / f"{name}.md").exists()}
        for page in sorted({*self.docs.rglob("*.md"), *self.generated, *self.listed}):
            self._add(page)
        for caption, entries in navigation.items():
            tree = "\n".join(["", "```{toctree}", ":hidden:", f":caption: {caption}", "", *entries, "```", ""])
            self.files[PurePosixPath("index.md")] += tree.encode()

    def write(self, folder: Path) -> None:
        """Write the files into a folder."""
        for name, content in self.files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)

    def _add(self, path: Path) -> PurePosixPath:
        """Add a file or a folder, and what it links to. Returns its path in the site."""
        if (path / "README.md").exists():
            path /= "README.md"
        name = PurePosixPath(path.relative_to(self.docs if self.docs in path.parents else self.root))
        if path.is_dir():
            name /= "files.md"
        elif path.suffix in LANGUAGES:
            name = name.with_name(f"{name.name}.md")
        if name not in self.files:
            self.files[name] = b""  # pages link to each other
            self.files[name] = self._page(path, name).encode() if name.suffix == ".md" else path.read_bytes()
        return name

    def _page(self, path: Path, name: PurePosixPath) -> str:
        title = f"# {path.relative_to(self.root)}\n\n"
        unsearched = "---\norphan: true\nnosearch: true\n---\n"
        if path.is_dir():
            children = sorted(each.name for each in path.iterdir() if not each.name.startswith((".", "__")))
            return unsearched + title + self._relink("".join(f"- [`{x}`]({x})\n" for x in children), path, name)
        text = self.generated.get(path) or path.read_text(encoding="utf-8")
        if path.suffix != ".md":
            return f"{unsearched}{title}``````{LANGUAGES[path.suffix]}\n{text.rstrip()}\n``````\n"
        text = _NEEDS.sub(lambda found: f"{found[1]}:::{{note}}\n{found[1]}{NEEDS[found[2]]}\n{found[1]}:::", text)
        text = self._relink(text, path.parent, name)
        if subpages := [page for page in self.generated if page.parent == path.with_suffix("")]:
            entries = (f"{path.stem}/{page.stem}" for page in subpages)
            text += "\n".join(["", "```{toctree}", ":hidden:", "", *entries, "```", ""])
        if self.docs in path.parents or path in self.listed:
            return text
        if path.name == "README.md":
            return f"---\norphan: true\n---\n{text}"
        return unsearched + (text if text.startswith("# ") else title + re.sub(r"(?m)^#+ ", "## ", text))

    def _relink(self, text: str, folder: Path, name: PurePosixPath) -> str:
        """Point relative links at the site's copies. Sphinx reports those that lead nowhere."""

        def replace(found: re.Match[str]) -> str:
            target = Path(os.path.normpath(folder / found[0]))
            if self.root in target.parents and (target.exists() or target in self.generated):
                return os.path.relpath(self._add(target), name.parent)
            return found[0]

        return _TARGET.sub(replace, text)

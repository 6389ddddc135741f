"""The user's code as it is now, in memory: what a submission compares its runs with, and stores for them."""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from structlearn.hpc.code_copy.checksums import code_checksum
from structlearn.hpc.code_copy.git import Repository, git_state
from structlearn.hpc.code_copy.names import DATA, PROJECT
from structlearn.hpc.code_copy.overlay.files import is_installed, read_original, short_hash, stamp_of, stat_original
from structlearn.hpc.code_copy.overlay.listing import list_modules
from structlearn.hpc.code_copy.project_files import ProjectFiles, TooLargeError, is_secret, relative_name
from structlearn.hpc.code_copy.scan import CodeScanner
from structlearn.hpc.code_copy.snapshot import Snapshot
from structlearn.hpc.runtime.console import print_notice


class CurrentCode:
    """The project's files, and those behind some names.

    Args:
        names: what the runs name.
        root: the directory of the submission.
        copy: False to only watch the files.
        include: `code.include`.
        exclude: `code.exclude`.
        may_refuse: False to copy only the named files if those of `include` do not fit.

    Attributes:
        snapshot: all but the copies.
        contents: the files to copy, by their names in the snapshot.
        source: in words, how the project's files were chosen.

    Raises:
        ConfigError: the named and included files are too large to copy, or an entry of `include` matches nothing.
    """

    def __init__(
        self,
        names: Iterable[str],
        root: Path,
        *,
        copy: bool,
        include: Sequence[str] = (),
        exclude: Sequence[str] = (),
        may_refuse: bool = True,
    ) -> None:
        self._root, self._include, self._exclude = root.resolve(), list(include), list(exclude)
        self._name = partial(relative_name, root=self._root)
        self._scanner = CodeScanner(self._root)
        self._behind = self._scanner.scan(names)
        self.contents: dict[str, bytes] = {}
        self.source = "the files that the runs name"
        files = self._no_files()
        if include or self._needs_project():
            try:
                files = self._list_project()
                self._add_named(files)
            except TooLargeError:
                if copy and may_refuse:
                    raise
                print_notice("code.include is too large, so only the files that the runs name or import are known")
                files, self.source = self._no_files(), "the files that the runs name"
                self._add_named(files)
        files.fill()
        if files.left_out and copy:
            pattern, count = files.left_out.most_common(1)[0]
            print_notice(
                f"the project is too large to copy whole, so runs read {files.left_out.total():,} of its files from "
                f"the disk, such as the {count:,} in {pattern}; name data and outputs in code.exclude, and what must "
                f"be copied in code.include"
            )
        if not files.is_complete:
            print_notice(
                f"{root} has too many entries to search them all, so code in deep folders may lack a copy; name the "
                f"folders of data in code.exclude"
            )
        self.snapshot = self._take_snapshot(files, copy=copy)

    def _needs_project(self) -> bool:
        """Return False if the runs name only installed modules. One that is not found may be on a job's path."""
        for name, files in self._behind.items():
            top = name.removesuffix(":").partition(".")[0]
            if files or name == PROJECT or (name.endswith(":") and top and not _is_installed_module(top)):
                return True
        return False

    def _no_files(self) -> ProjectFiles:
        data = [self._root / name.removeprefix(DATA) for name in self._behind if name.startswith(DATA)]
        return ProjectFiles(self._root, self._exclude, [path for path in data if path != self._root])

    def _list_project(self) -> ProjectFiles:
        repository = Repository.around(self._root)
        # A repository of dotfiles would bring all the user's documents.
        is_home = repository and str(repository.top) == os.path.realpath(os.path.expanduser("~"))
        is_wider = repository and not is_home and repository.holds(self._root, self._scanner.contents)
        top = repository.top if repository and is_wider else self._root
        files = self._no_files()
        files.add_folder(self._root, repository)
        if top != self._root:
            wider = self._no_files()
            wider.add_folder(self._root, repository)  # it may be hidden, or among many folders
            wider.add_folder(top, repository)
            if wider.has_room(wider.optional):
                files = wider
            else:  # one project of many in a repository
                top = self._root
        self.source = f"git's files in {top}" if repository else f"the code and settings in {top}, which has no git"
        for pattern in self._include:
            files.include(pattern)
        return files

    def _add_named(self, files: ProjectFiles) -> None:
        """Add the files that the runs name or import, wherever they are."""
        outside = set()
        for path, content in self._scanner.contents.items():
            file = str(path)
            if files.is_excluded(file) or file in files.copied:
                continue
            if path.suffix != ".py" and (is_secret(file) or files.is_data(file)):
                files.watched.add(file)
                continue
            files.add_file(file, len(content))
            if path.suffix == ".py" and not path.is_relative_to(self._root):
                outside.add(path.parent)
        self._add_neighbors(files, outside)

    def _add_neighbors(self, files: ProjectFiles, folders: set[Path]) -> None:
        """Add the packages and the modules in some folders, which a computed name may import."""
        for folder in sorted(folders):
            if (folder / "__init__.py").exists():
                if folder.parent not in folders:
                    files.add_folder(folder, Repository.around(folder))
                continue
            for path in folder.glob("*.py"):
                if path.is_file() and not files.is_excluded(str(path)) and not is_secret(str(path)):
                    files.optional[str(path)] = path.stat().st_size

    def _take_snapshot(self, files: ProjectFiles, *, copy: bool) -> Snapshot:
        scanner, stamps, checksums = self._scanner, {}, {}
        for file in files.watched:
            if about := stat_original(file):
                stamps[self._name(file)] = [*stamp_of(about), ""]
        for file in files.copied:
            path, name = Path(file), self._name(file)
            with suppress(OSError):  # a file that cannot be read cannot train
                stamp = scanner.stamps.get(path) or stamp_of(stat_original(file))  # first, so that an edit shows
                content = scanner.contents[path] if path in scanner.contents else read_original(file)
                # Nothing would read the copy of a compiled program.
                is_text = b"\0" not in content or file in files.included
                if is_text or path in scanner.contents:
                    stamps[name] = [*stamp, short_hash(content)]
                if is_text and copy:
                    self.contents[name] = content
                if path in scanner.contents:
                    checksums[name] = code_checksum(name, content)

        def named(found: dict[str, list[Path]]) -> dict[str, list[str]]:
            return {key: [name for name in map(self._name, paths) if name in checksums] for key, paths in found.items()}

        commit, dirty, untracked = git_state(self._root, list(map(Path, [*files.copied, *files.watched])))
        return Snapshot(
            root=str(self._root),
            names=named(self._behind),
            checksums=checksums,
            commit=commit,
            dirty=dirty,
            is_copied=copy,
            stamps=stamps,
            imported=named(scanner.scan(self._behind, in_functions=False)),
            untracked=sorted(map(self._name, untracked)),
            modules=self._list_modules(),
            links={self._name(link): self._name(target) for link, target in files.links.items()},
            include=self._include,
            exclude=self._exclude,
        )

    def _list_modules(self) -> dict[str, list[str]]:
        modules = {}
        for folder in {os.path.dirname(name) for name in self.contents}:
            with suppress(OSError):
                modules[folder] = list_modules(self._root / folder, os.listdir(self._root / folder))
        return modules


def _is_installed_module(top: str) -> bool:
    try:
        spec = find_spec(top)
    except ImportError, ValueError:
        return False
    return bool(spec and spec.origin and (not spec.has_location or is_installed(os.path.realpath(spec.origin))))

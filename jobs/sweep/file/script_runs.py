"""The runs of a sweep file with a ``command``: a user's own program, with the file's other keys as its arguments.

Such keys and values are taken as they are typed. They have no aliases, no other spellings and no defaults.
"""

import difflib
import json
import os
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final, Literal, Self, cast

from structlearn.arguments.score_names import mode_by_name
from structlearn.arguments.secrets import has_secrets
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.error_messages import SWEEP_SECTIONS
from structlearn.hpc.config.loading import load_raw_values, validate_section
from structlearn.hpc.config.overrides import items_last, parse_overrides, set_dotted_key
from structlearn.hpc.config.sections.loggers import LoggersConfig, logger_problems
from structlearn.hpc.config.sections.metrics import Mode
from structlearn.hpc.config.source_checksums import source_checksum
from structlearn.hpc.config.user_input import match_spelling, normalize_input
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.private_files import close_folder_to_others
from structlearn.hpc.run_folder import CHECKPOINTS_DIR, CONFIG_FILE, LOGS_DIR, read_status
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.scripts.command_template import Argument, CommandTemplate
from structlearn.jobs.scripts.launch_file import LAUNCH_FILE, ScriptLaunch, is_script_run
from structlearn.jobs.scripts.program_check import check_program, find_script, starts_own_ranks
from structlearn.jobs.scripts.rank_needs import needs_rank_variables
from structlearn.jobs.scripts.script_arguments import ArgumentWriter, Passed
from structlearn.jobs.scripts.script_code import script_names
from structlearn.jobs.scripts.script_source import entry_point, read_source
from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.run_kind import (
    EXPLICIT_NULL,
    Training,
    Variant,
    all_dotted_values,
    hash_run,
    typed_key,
)
from structlearn.methods.options import Natural, PathText, Text, section


@section
class ScriptMonitor:
    """The logged score by which the runs of a script are compared.

    If you change it, `submit` applies it to the finished runs that have logged this score. The others keep their
    earlier monitor, with a warning, until the script logs it and you give `--outdated`.

    The monitor selects an epoch, or a step if it is logged by step. Any other validation or test score, known by a name
    such as `test_top1` or `val/loss`, is taken from there. If it is missing there, a value that was logged with or
    after the monitor's last one counts, and the caption says so. One from any other epoch never counts. Other values,
    such as costs and sizes, hold from where they were logged; if that is only later, their last value counts.
    """

    name: Text
    """A name that the script logs."""
    mode: Mode | None = None
    """Whether the lowest or the highest value is best; null: as the name implies, such as `val_loss` or `val/acc`.
    If the name leaves a doubt, a sweep that has begun keeps its direction, and a new one is refused.
    """
    answer: Literal["best", "last"] | None = None
    """Which value is a finished run's result; null: the best for a name with `val`, `valid`, `eval` or `dev`, and the
    last for any other. Give `last` if the script keeps only its last model.
    """


@section
class ScriptOptions:
    """The keys of a sweep file that runs your own program. `sweep` and `resources` work as in any sweep.

    Any other key is a value for the script, and needs a placeholder in `command`. `epochs` also tells `status` and
    halving how long a run is, and needs none if it is constant.

    **Placeholders.** The command is split into words with a shell's quoting rules. Placeholders are then filled within
    each word. No shell sees a value, so spaces, quotes and `$(...)` reach the program as they are.

    | value of `x` | `{x}` | `x={x}`, as for Hydra | `{--x}` |
    |---|---|---|---|
    | `1e-3` | `0.001` | `x=0.001` | `--x 0.001` |
    | `a b` | one argument | one argument | `--x` and one argument |
    | `true` | `true` | `x=true` | `--x` |
    | `false`, `null` | `false`, `null` | `x=false`, `x=null` | nothing |
    | `[64, 32]` | two arguments | `x=[64,32]` | `--x 64 32` |
    | `{a: 1}` | `{"a":1}` | `x={"a":1}` | `--x {"a":1}` |

    `submit` reads a Python script and its local imports, without running them. If it finds how an option is parsed, it
    writes the value so that the script gets it, also in `--x {x}` and `--x={x}`: false becomes `--no-x` for a
    `BooleanOptionalAction`, `--x ''` for `type=bool`, and `False` for fire or nanoGPT. It knows argparse, click, typer,
    absl, fire, Hydra, `HfArgumentParser` and `LightningCLI`, and warns if it cannot tell. `--dry-run` shows the result.

    - `{run_dir}` is the run's folder, as an absolute path. `status.json`, `launch.json`, `record.h5` and
      `logs/metrics.jsonl` in it are reserved.
    - `sweep.seeds` sets `{seed}`. `{optimizer.lr}` is a nested key, and `{widths.0}` an item of a list.
      `{{x}}` is the text `{x}`.
    - Keys are case-sensitive. `010` and `yes` stay text. Numbers are printed as Python prints them, so quote a version
      such as `'1.10'`.
    - A leading `NAME=value` sets an environment variable, and `~/` is your home. Pipes, redirections, `&&` and `$NAME`
      are errors, and `*` is not expanded. For these, pass the values to a shell as arguments:

    ```yaml
    command: sh -c 'python train.py --lr "$1" --data "$SCRATCH" | tee "$2/out.txt"' sh {lr} {run_dir}
    ```

    **Launchers.** Each rank gets `RANK`, `WORLD_SIZE`, `LOCAL_RANK`, `LOCAL_WORLD_SIZE`, `MASTER_ADDR` and
    `MASTER_PORT`. Each run reserves its own port, from 20000 to 28999. With `launcher: auto`, a single rank starts as
    by hand, without these and without SLURM's and MPI's variables for a task. It does get them if its source needs
    them: it calls `init_process_group` or reads one, either outside any condition or without ever checking whether
    they are set. If it fails without them, and its error names one of them, `init_process_group` or torchrun, it
    starts once more with them, with a warning in its log. To be sure of them, name a launcher.

    | `launcher` | on SLURM | with `--cluster local` or `debug` |
    |---|---|---|
    | `auto`, `srun` | srun | mpiexec, or torchrun without MPI; none for one rank |
    | `mpiexec` | mpiexec on one node, srun on several | mpiexec |
    | `torchrun` | one torchrun on each node | torchrun |
    | `none` | the command, once on each node | the command, once |

    **Exit codes.** 0 is done. 75 is requeued, or restarted at once without SLURM. 2, as from argparse, fails at once.
    After any other code or a crash, the other ranks are killed and the run restarts; it fails after three such
    attempts. After a preemption or the time limit it is requeued, whatever the code.

    **Signals.** To stop a script, the job sends SIGTERM and waits nine tenths of `resources.signal_s`, unless the
    site's grace time is shorter. A script that uses `job.epochs`, `job.load`, `job.should_stop` or a `JobCallback` is
    asked first, and gets SIGTERM after three quarters of `signal_s`. One that only calls `job.log` gets it at once.
    The children of a shell script get it too, and up to 20 s once the shell has exited. SIGUSR2 is ignored unless the
    script handles it. On Linux, every process that a script has started ends with it; elsewhere, only its process
    group.
    """

    run_dir: PathText
    """Folder of the sweep. Each run's folder in it is named by a hash of the command, the values and the number of
    ranks. The hash leaves out your code: after an edit, `submit --outdated` trains the affected runs again.
    """
    command: Any
    """A command line, or a list of words. It runs in the directory of `submit`, also after `retry`. structlearn's own
    environment is last on its `PATH`. `submit` checks that the program and its script exist, unless `resources.setup`
    may provide them.
    """
    launcher: Literal["auto", "srun", "mpiexec", "torchrun", "none"] = "auto"
    """What starts the ranks. `none` is for a program that starts its own: it gets all cores and GPUs of its node, and
    only `NODE_RANK`, `MASTER_ADDR` and `MASTER_PORT`. `auto` means `none` for a command that begins with torchrun,
    accelerate, deepspeed or mpiexec. Such a torchrun takes its nodes, processes and port from `resources` unless you
    give them. It turns every exit code into 1, which `launcher: torchrun` avoids.
    """
    monitor: ScriptMonitor | None = None
    """The logged score by which runs are compared: a name, or `{name: reward, mode: max}`. null: the metric of
    halving, or else a score whose name implies a direction, validation first.
    """
    max_requeues: Natural | None = None
    """Limit on requeues without a new checkpoint of `structlearn.job()`. null: 2 at the time limit, and 20 for a script
    that exits with 75 by itself. Raise it for a script with checkpoints of its own. Preemptions do not count, and
    `retry --failed` resets the count.
    """
    loggers: LoggersConfig = ()
    """As for any run. They receive what the script gives to `job.log`."""


_OPTIONS: Final = tuple(each.name for each in fields(ScriptOptions))


@dataclass(frozen=True)
class ScriptRun:
    """A run of a script. It implements :class:`~structlearn.jobs.sweep.file.run_kind.Run`.

    Attributes:
        id: twelve hexadecimal digits that hash the command's words, the values and the number of ranks.
        label: the run's values of the keys that vary.
        config: its folder, the command as it was typed, the values and the loggers.
        resources: the run's resources.
        template: the command's words.
        values: the script's keys, nested.
        launch: how the script starts.
        warnings: why the script may get other values.
        plain_words: the command as it would be without knowledge of the script.
        variant: its variant, if the sweep has any.
        shown: the values that its label shows.
    """

    id: str
    label: str
    config: Mapping[str, Any]
    resources: Resources
    template: CommandTemplate
    values: Mapping[str, Any]
    launch: ScriptLaunch
    warnings: Sequence[str] = ()
    plain_words: Sequence[str] = ()
    variant: Variant | None = None
    shown: Mapping[str, Any] = field(default_factory=dict)

    @property
    def training(self) -> Training:
        """The run's training key and rule. A script gets neither metrics nor the monitor."""
        return Training(hash_script(self.template, self.values, self.resources.ranks), self.launch.rule)

    @property
    def epochs(self) -> int:
        """The value of the key `epochs`; 0 without it."""
        return self.launch.epochs

    @property
    def launcher(self) -> str:
        """What starts the ranks."""
        return self.launch.launcher

    @property
    def survives_lost_ranks(self) -> bool:
        """False: a script ends with any of its ranks."""
        return False

    @property
    def logger_names(self) -> list[str]:
        """The names of its loggers."""
        return [logger["name"] for logger in self.launch.loggers]

    def identity(self) -> dict[str, Any]:
        """Return the values and the command's words."""
        return _script_identity(self.template, self.values)

    def dotted_values(self) -> dict[str, Any]:
        """Return the script's values."""
        return all_dotted_values(self.values)

    def code_names(self) -> tuple[str, ...]:
        """Return the modules and files that its command names."""
        return script_names(self.launch, self.id)

    def with_resources(self, resources: Resources) -> Self:
        """Return a copy with other resources."""
        return replace(self, resources=resources)

    def in_folder(self, identifier: str, training: Training) -> Self:
        """Return a copy in which `{run_dir}` is another folder."""
        if identifier == self.id:
            return self

        def move(text: str) -> str:
            return text.replace(self.id, identifier)

        variables = {name: move(value) for name, value in self.launch.variables.items()}
        launch = replace(self.launch, words=list(map(move, self.launch.words)), variables=variables)
        config = {**self.config, "run_dir": move(self.config["run_dir"])}
        return replace(self, id=identifier, config=config, launch=launch, plain_words=list(map(move, self.plain_words)))

    def describe(self) -> str:
        """Return the command with the run's values."""
        return self.launch.command_line()

    def freeze(self) -> None:
        """Write config.yaml and launch.json."""
        run_dir = Path(self.config["run_dir"])
        try:
            for name in (CHECKPOINTS_DIR, LOGS_DIR):
                (run_dir / name).mkdir(parents=True, exist_ok=True)
            if has_secrets(self.config):
                close_folder_to_others(run_dir)
            begun = _begun_launch(run_dir)
            if begun and begun.rank_variables:  # its checkpoints may be those of a distributed model
                replace(self.launch, rank_variables=True).write(run_dir)
            else:
                self.launch.write(run_dir)
            write_atomically(run_dir / CONFIG_FILE, yaml_io.dump_yaml(dict(self.config)))
        except OSError as error:
            raise RunError(
                f"run_dir: {run_dir} cannot be written to ({error.strerror}); choose another run_dir"
            ) from None


class ScriptKind:
    """Makes script runs of a sweep file. It implements :class:`~structlearn.jobs.sweep.file.run_kind.RunKind`."""

    def __init__(self) -> None:
        self._scripts: dict[str, tuple[ArgumentWriter, bool]] = {}
        """For each entry point: the writer of its arguments, and whether it needs the variables of a launcher."""
        self._kept_modes: dict[str, Mode] = {}
        """For each monitor whose name implies no direction, the one with which the sweep began."""
        self._unknown_names: set[str] = set()
        """The monitors for which the sweep's folder has been searched in vain."""
        self._commands: dict[Hashable, tuple[ScriptOptions, CommandTemplate]] = {}
        """For each distinct set of structlearn's own keys: their validated values, and the parsed command."""

    def load_values(self, path: Path, overrides: Sequence[str]) -> tuple[Path | None, dict[str, Any]]:
        """Return the file's values, with its dotted keys nested."""
        values: dict[str, Any] = {}
        for key, value in load_raw_values(path).items():
            set_dotted_key(values, _spell_reserved(str(key)), value, literal=True)
        for word, value in parse_overrides(overrides):
            key = _spell_reserved(word)
            is_ours = key.partition(".")[0] in SWEEP_SECTIONS and not key.startswith(_VARIED_PREFIXES)
            set_dotted_key(values, key, value, literal=not is_ours)
        if "run_dir" not in values:
            return None, values
        options = _validate_options(values)
        _script_values(values)  # a bad value is reported once, and not for each run
        return Path(options.run_dir), values

    def spell_keys(
        self, parts: Sequence[Mapping[str, Any]], rules: Sequence[Mapping[str, Any]], values: Mapping[str, Any]
    ) -> list[dict[str, Any]]:
        """Return the parts and the rules as they are typed."""
        return [{_spell_reserved(key): value for key, value in each.items()} for each in (*parts, *rules)]

    def build_run(
        self,
        values: Mapping[str, Any],
        chosen: Mapping[str, Any],
        label: str,
        resources: Resources,
        defaults: int,
    ) -> ScriptRun:
        """Fill the command with a run's values, and look for its program."""
        merged = dict(values)
        for key, value in items_last(chosen).items():
            if value is not None:
                set_dotted_key(merged, key, None if value is EXPLICIT_NULL else value, literal=True)
            elif _look_up(merged, key) is _MISSING:
                with suppress(ConfigError):  # null adds no item to a list
                    set_dotted_key(merged, key, None, literal=True)
        options, template = self._parse_command(merged)
        script_values = _script_values(merged)
        if problems := list(_key_problems(template.keys, script_values, varied=list(chosen))):
            raise ConfigError(problems)
        identifier = hash_script(template, script_values, resources.ranks)
        run_dir = Path(options.run_dir, identifier)
        known = script_values | {"run_dir": str(run_dir.absolute())}
        filling = {key: _look_up(known, key) for key in template.keys}
        variables, words = template.fill(filling)
        if not words or any("\0" in word for word in (*words, *variables.values())):
            raise ConfigError(f"command: got {words!r}, but it needs a program, and no word can have a null character")
        check_program(words, variables, installed_here=not resources.has_own_environment)
        writer, needs_variables = self._read_script(template, words)
        passed = _write_arguments(template.arguments(filling), entry_point(words), writer)
        if (problems := [part.problem for part in passed if part.problem]) and _begun_launch(run_dir) is None:
            raise ConfigError(problems)
        launcher = _choose_launcher(options.launcher, words)
        epochs = normalize_input(script_values.get("epochs"), int)
        launch = ScriptLaunch(
            [word for part in passed for word in part.words], str(Path.cwd()), variables, launcher,
            epochs=epochs if type(epochs) is int and epochs > 0 else 0, max_requeues=options.max_requeues,
            loggers=list(map(asdict, options.loggers)),
            rank_variables=launcher != "auto" or resources.ranks > 1 or needs_variables,
        )  # fmt: skip
        if options.monitor:
            name, answer = options.monitor.name, options.monitor.answer or ""
            mode = options.monitor.mode or self._implied_mode(name, run_dir.parent, "monitor")
            launch = replace(launch, monitor=name, mode=mode, answer=answer)
        command = options.command if isinstance(options.command, str) else [*template.assignments, *template.words]
        config = {"run_dir": str(run_dir), "command": command, **script_values}
        config |= {"loggers": launch.loggers} if launch.loggers else {}
        warnings = [text for part in passed for text in (part.warning, part.problem) if text]
        return ScriptRun(identifier, label, config, resources, template, script_values, launch, warnings, words)

    def _parse_command(self, values: Mapping[str, Any]) -> tuple[ScriptOptions, CommandTemplate]:
        """Return structlearn's own keys and the command. Its program is checked later: a seed may be in its name."""
        key = typed_key({name: values[name] for name in _OPTIONS if name in values})
        if key not in self._commands:
            options = _validate_options(values)
            self._commands[key] = options, CommandTemplate.parse(options.command)
        return self._commands[key]

    def _implied_mode(self, name: str, folder: Path, section_name: str) -> Mode:
        """Return the direction that a score's name implies, or else that of the sweep so far. Raises ConfigError."""
        if mode := mode_by_name(name) or self._kept_modes.get(name):
            return mode
        if name not in self._unknown_names:
            for launch in _stored_launches(folder):
                if launch.monitor == name:
                    self._kept_modes[name] = "min" if launch.mode == "min" else "max"
                    return self._kept_modes[name]
            self._unknown_names.add(name)
        example = f"monitor: {{name: {name}, mode: max}}" if section_name == "monitor" else "mode: max"
        raise ConfigError(f"{section_name}.mode: missing; say whether {name} should be min or max, as in {example}")

    def _read_script(self, template: CommandTemplate, words: Sequence[str]) -> tuple[ArgumentWriter, bool]:
        entry = entry_point(words) or " ".join(template.words)
        if entry not in self._scripts:
            source = read_source(words)
            self._scripts[entry] = ArgumentWriter(source), needs_rank_variables(source)
        return self._scripts[entry]

    def check_duplicate(self, run: ScriptRun, earlier: ScriptRun) -> None:
        """Accept it: the id hashes every value that the script receives."""

    def defaults_version(self, runs: Sequence[ScriptRun], requested: int) -> None:
        """Return None: a script has its own defaults."""

    def apply_halving(self, rule: Halving, runs: Sequence[ScriptRun]) -> tuple[Halving, Sequence[ScriptRun]]:
        """Give the rule a metric and a direction, and make that the monitor of the runs."""
        monitors = {(run.launch.monitor, run.launch.mode) for run in runs}
        monitor, mode = next(iter(monitors))
        metric = rule.metric or monitor or "valid_loss"
        if len(monitors) > 1 or (monitor and (monitor, mode) != (metric, rule.mode or mode)):
            raise ConfigError("sweep.halving: it must compare runs by their monitor; leave monitor or its metric out")
        if all(0 < run.epochs <= rule.from_epochs for run in runs):
            raise ConfigError(rule.no_pause_message(max(run.epochs for run in runs)))
        given = rule.mode or cast("Mode | None", mode or None)
        direction = given or self._implied_mode(metric, Path(runs[0].config["run_dir"]).parent, "sweep.halving")
        monitored = [replace(run, launch=replace(run.launch, monitor=metric, mode=direction)) for run in runs]
        return replace(rule, metric=metric, mode=direction), monitored

    def loss_columns(self, runs: Sequence[ScriptRun]) -> None:
        """Return None: what a script logs is compared as it is."""

    def warnings(self, runs: Sequence[ScriptRun]) -> list[str]:
        """Return the doubts about values, and name the runs that began with other arguments."""
        found = list(dict.fromkeys(warning for run in runs for warning in run.warnings))
        for name, mode in self._kept_modes.items():
            found.append(f"{name} does not say whether it should be min or max; the sweep keeps its mode: {mode}")
        stale = []
        for run in runs:
            if run.launch.words != run.plain_words:
                begun = _begun_launch(Path(run.config["run_dir"]))
                if begun and begun.words == run.plain_words:
                    stale.append((run, begun))
        if stale:
            run, begun = stale[0]
            found.append(
                f"{format_count(len(stale), 'run')} may have trained with other values than they record: {run.id} "
                f"began as {begun.command_line()}, and would now be {run.describe()}. To train them again, use a new "
                f"run_dir"
            )
        return found

    def source_checksums(self, runs: Sequence[ScriptRun]) -> dict[str, str]:
        """Return the checksum of the file that the command runs, but not of those that it imports."""
        files = {Path(find_script(run.launch.words)) for run in runs}
        return {
            str(file): source_checksum(file) for file in sorted(files) if file.is_file() and os.access(file, os.R_OK)
        }


def has_command(path: Path, overrides: Sequence[str]) -> bool:
    """Return whether a sweep file or its overrides give a command, also as a key that varies. Raises ConfigError."""
    values = load_raw_values(path)
    keys = [*values, *(key for key, _ in parse_overrides(overrides))]
    if isinstance(sweep := values.get("sweep"), Mapping):
        parts = [part for name, part in sweep.items() if name != "variants"]
        if isinstance(sweep.get("variants"), Mapping):
            parts += sweep["variants"].values()
        keys += [key for part in parts if isinstance(part, Mapping) for key in part]
    return any(_spell_reserved(str(key)) == "command" for key in keys)


_MISSING: Final = object()
_VARIED_PREFIXES: Final = ("sweep.grid.", "sweep.zip.", "sweep.random.", "sweep.variants.")


def _spell_reserved(key: str) -> str:
    """Return a dotted key with the usual spelling of its first word, if that is one of structlearn's."""
    first, dot, rest = key.partition(".")
    return (match_spelling(first, (*_OPTIONS, *SWEEP_SECTIONS)) or first) + dot + rest


def _look_up(values: Any, key: str) -> Any:
    """Return the value of a dotted key in nested values; `_MISSING` if there is none."""
    first, _, rest = key.partition(".")
    if isinstance(values, list):
        values = {str(index): item for index, item in enumerate(values)}
    if not isinstance(values, Mapping):
        return _MISSING
    return values.get(key, _MISSING) if not rest or key in values else _look_up(values.get(first), rest)


def _validate_options(values: Mapping[str, Any]) -> ScriptOptions:
    """Return structlearn's own keys. Raises ConfigError."""
    given = {"command": None} | {key: values[key] for key in _OPTIONS if key in values}
    if isinstance(given.get("monitor"), str):
        given["monitor"] = {"name": given["monitor"]}
    options = validate_section(normalize_input(given, ScriptOptions), ScriptOptions)
    if problems := list(logger_problems(options.loggers)):
        raise ConfigError(problems)
    return options


def _script_values(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the script's keys, as plain values. Raises ConfigError."""
    plain = {}
    for key in (key for key in values if key not in _OPTIONS and key not in SWEEP_SECTIONS):
        try:
            plain[key] = json.loads(json.dumps(values[key]))
        except TypeError:
            raise ConfigError(f"{key}: got {values[key]!r}; give a text, a number, a list or a mapping") from None
    return plain


def hash_script(template: CommandTemplate, values: Mapping[str, Any], ranks: int) -> str:
    """Return the key of a script's training, which is also the id of a new run."""
    return hash_run({"script": _script_identity(template, values)}, ranks)


def _script_identity(template: CommandTemplate, values: Mapping[str, Any]) -> dict[str, Any]:
    return {**values, "command": [*template.assignments, *template.words]}


def _unused_keys(values: Mapping[Any, Any], placeholders: Sequence[str], prefix: str = "") -> Iterator[str]:
    """Yield the dotted keys that no placeholder covers. A list counts item by item if a placeholder reaches into it."""
    for word, value in values.items():
        key = f"{prefix}{word}"
        if any(f"{key}.".startswith(f"{name}.") for name in placeholders):
            continue
        if isinstance(value, list) and any(name.startswith(f"{key}.") for name in placeholders):
            yield from _unused_keys(dict(enumerate(value)), placeholders, f"{key}.")
        elif isinstance(value, Mapping) and value:
            yield from _unused_keys(value, placeholders, f"{key}.")
        else:
            yield key


def _key_problems(placeholders: Sequence[str], values: Mapping[str, Any], varied: Sequence[str]) -> Iterator[str]:
    """Yield a message for each placeholder without a key, and for each key that would not reach the script."""
    unused = list(_unused_keys(values, placeholders))
    for key in placeholders:
        if key in _OPTIONS and key != "run_dir":
            yield f"command: {{{key}}}: {key} is a key of structlearn itself; give the script's key another name"
        elif key != "run_dir" and _look_up(values, key) is _MISSING:
            near = difflib.get_close_matches(key, unused, n=1)
            advice = f"did you mean {{{near[0]}}}?" if near else f"add {key} to the file or to its sweep"
            yield f"command: {{{key}}} has no key; {advice} (for the text itself, write {{{{{key}}}}})"
    for key in unused:
        if key != "epochs" or key in varied:
            near = difflib.get_close_matches(key.partition(".")[0], (*_OPTIONS, *SWEEP_SECTIONS), n=1, cutoff=0.8)
            advice = f"did you mean {near[0]}?" if near else f"add {{{key}}} to the command, or remove the key"
            yield f"{key}: the command has no placeholder for it, so the script would not get it; {advice}"


def _write_arguments(arguments: Sequence[Argument], entry: str, writer: ArgumentWriter) -> list[Passed]:
    """Return the words of each argument. Those before the script, such as torchrun's, are not the script's to parse."""
    first = next((index for index, argument in enumerate(arguments) if entry and entry in argument.words), 0)
    return [
        writer.write(argument) if index > first and argument.form != "text" else Passed(argument.words)
        for index, argument in enumerate(arguments)
    ]


def _begun_launch(run_dir: Path) -> ScriptLaunch | None:
    """Return how a run was started, if it has made progress."""
    status = read_status(run_dir)
    has_begun = status.get("state") in {"stopped", "done"} or status.get("epoch") or status.get("step")
    return ScriptLaunch.read(run_dir) if has_begun and is_script_run(run_dir) else None


def _choose_launcher(launcher: str, words: Sequence[str]) -> str:
    if not starts_own_ranks(words):
        return launcher
    if launcher not in {"auto", "none"}:
        raise ConfigError(f"launcher: got {launcher}, but the command starts its ranks itself; leave one of them out")
    return "none"


def _stored_launches(folder: Path) -> Iterator[ScriptLaunch]:
    """Yield how the runs that are in a sweep's folder were submitted."""
    for file in folder.glob(f"*/{LAUNCH_FILE}"):
        try:
            yield ScriptLaunch.read(file.parent)
        except OSError, ValueError:
            continue

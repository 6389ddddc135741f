"""The command line: output, streams and exit codes."""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from waiting import wait_until

from structlearn import __version__
from structlearn.hpc.config.loading import config_json_schema, config_to_yaml, resolve_config, validate_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.machine.launcher import detect_launch
from structlearn.hpc.run_folder import write_final_status
from structlearn.hpc.runtime.errors import OUT_OF_MEMORY_ADVICE, RANK_LOST_MESSAGE, ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.jobs import cli
from structlearn.jobs.ranks import start_training
from structlearn.jobs.ranks.mpi_launch import HOST, LaunchResult

Called = Callable[..., tuple[int, str, str]]


@pytest.fixture
def structlearn(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Called:
    """The command in this process: (exit code, standard output, standard error)."""
    monkeypatch.chdir(tmp_path)

    def call(*arguments: str) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["structlearn", *arguments])
        with pytest.raises(SystemExit) as end:
            cli.main()
        shown = capsys.readouterr()
        return int(end.value.code or 0), shown.out, shown.err

    return call


# --- train ---------------------------------------------------------------------------------------------


def test_the_resolved_configuration_is_printed(structlearn: Called, tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_text("seed: 3\nmodel: {name: cnn}\noptimizer: {name: sgd}\n", encoding="utf-8")
    code, out, err = structlearn("train", "c.yaml", "--print_config", "--epochs", "7", "--optimizer.lr=1e-2")
    assert (code, err) == (0, "")
    assert out == config_to_yaml(
        validate_config({"seed": 3, "model": {"name": "cnn"}, "epochs": 7, "optimizer": {"lr": 0.01}})
    )
    assert validate_config(yaml.safe_load(out)).epochs == 7
    assert [path.name for path in tmp_path.iterdir()] == ["c.yaml"]


@pytest.mark.parametrize("arguments", [[], ["--seed", "0"], ["--seed=0"], ["--data.name", "digits", "--seed", "0"]])
def test_without_a_file_the_first_override_is_no_file(arguments: list[str], structlearn: Called) -> None:
    assert structlearn("train", *arguments, "--print_config") == (0, config_to_yaml(resolve_config({})), "")


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        (("--model.name", "lstm"), "model.name: lstm does not take the data set digits"),
        (("--swa.start", "0.5", "--ema.decay", "0.9"), "each of ema, swa exports an average"),
        (("--data.batch_size", "500", "--ranks", "4"), "batch_size"),
        (("--loss.name", "nowhere:loss"), "loss.name: no module 'nowhere'"),
    ],
)
def test_a_printed_configuration_that_would_be_refused_has_a_warning(
    keys: tuple[str, ...], problem: str, structlearn: Called
) -> None:
    code, out, err = structlearn("train", *keys, "--print-config")
    assert (code, yaml.safe_load(out)["epochs"]) == (0, 10)
    assert problem in err


def test_a_dry_run_refuses_what_this_machine_lacks_also_as_json(structlearn: Called, tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text("run_dir: s\nresources: {cpus_per_rank: 1000}", encoding="utf-8")
    code, _, err = structlearn("submit", "s.yaml", "--cluster", "local", "--dry-run", "--json")
    assert (code, "resources.cpus_per_rank: got 1000, but this machine has" in err) == (2, True)


def test_options_may_stand_anywhere(structlearn: Called, tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_text("seed: 3", encoding="utf-8")
    for arguments in (
        ("--print_config", "c.yaml", "--epochs", "4"),
        ("c.yaml", "--print_config", "--epochs", "4"),
        ("c.yaml", "--epochs", "4", "--print_config"),
        ("--epochs", "4", "c.yaml", "--print_config"),
        ("--ranks", "1", "--epochs=4", "--print-config", "--progress=none", "c.yaml"),
        ("--epochs", "9", "--print-config", "c.yaml", "--epochs", "4"),
        ("--print-config", "--", "--epochs", "4", "c.yaml"),
    ):
        code, out, _ = structlearn("train", *arguments)
        assert (code, out) == (0, config_to_yaml(resolve_config({"seed": 3, "epochs": 4})))


def test_overrides_may_precede_the_file_of_every_command(structlearn: Called, tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text("run_dir: s")
    code, out, _ = structlearn("submit", "--sweep.seeds", "3", "--cluster", "local", "--dry-run", "s.yaml")
    assert (code, "3 runs" in out) == (0, True)
    assert "missing.yaml" in structlearn("signal", "--seed", "1", "missing.yaml")[2]
    assert "nowhere" in structlearn("evaluate", "--data.batch_size", "8", "nowhere")[2]
    assert "did you mean --dry-run?" in structlearn("submit", "--dry-rn", "s.yaml", "--cluster", "local")[2]
    assert "b.yaml: not understood" in structlearn("train", "--seed", "1", "s.yaml", "b.yaml")[2]


def test_the_key_of_a_script_may_resemble_an_option(structlearn: Called, tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text("{run_dir: s, command: 'echo {clusters}'}")
    code, out, _ = structlearn("submit", "--clusters", "31", "s.yaml", "--cluster", "local", "--dry-run")
    assert (code, "echo 31" in out) == (0, True)


def test_every_command_is_in_a_group_of_the_help(structlearn: Called) -> None:
    out = structlearn("--help")[1]
    positions = [out.index(word) for word in ("Get started", " init ", "Train and watch", " status ", "Diagnostics")]
    assert positions == sorted(positions)
    assert "Commands" not in out


def test_the_schema_is_printed(structlearn: Called) -> None:
    code, out, err = structlearn("train", "--print_schema")
    assert (code, json.loads(out), err) == (0, config_json_schema(), "")


def test_the_examples_fit_the_schema() -> None:
    """Only where jsonschema happens to be installed: editors check with it, we do not need it."""
    jsonschema = pytest.importorskip("jsonschema", reason="jsonschema is not installed")
    validator = jsonschema.Draft202012Validator(config_json_schema())
    for path in (Path(__file__).parents[4] / "examples").glob("*.yaml"):
        validator.validate(yaml.safe_load(path.read_text(encoding="utf-8")))
    assert not validator.is_valid({"epochs": 0})


def test_the_examples_are_configurations() -> None:
    from structlearn.hpc.config.loading import load_config

    examples = list((Path(__file__).parents[4] / "examples").glob("*.yaml"))
    assert examples
    for path in examples:
        assert load_config(path) != Config()


# --- options -------------------------------------------------------------------------------------------


def test_the_version_is_printed(structlearn: Called) -> None:
    assert structlearn("--version") == (0, f"structlearn {__version__}\n", "")


@pytest.mark.parametrize("command", [[], ["train"], ["data"], ["data", "pack"], ["status"]])
def test_every_command_has_a_short_option_for_help(command: list[str], structlearn: Called) -> None:
    assert structlearn(*command, "-h") == structlearn(*command, "--help")
    assert "<bool>" not in structlearn(*command, "-h")[1]


def test_hyphens_and_underscores_are_alike(structlearn: Called, tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_text("data: {name: 'my:data', a-b: 1, c_d: 1}", encoding="utf-8")
    (tmp_path / "my.py").touch()
    keys = ("--run-dir", "r", "--early-stopping.patience", "4", "--data.a-b", "2", "--data.c-d", "2")
    code, out, _ = structlearn("train", "c.yaml", "--print-config", *keys)
    found = yaml.safe_load(out)
    assert (code, found["run_dir"], found["early_stopping"]["patience"]) == (0, "r", 4)
    assert found["data"]["options"] == {"a-b": 2, "c_d": 2}
    assert structlearn("train", "c.yaml", "--print_config", *(key.replace("-dir", "_dir") for key in keys))[1] == out


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("trian c.yaml", "Did you mean 'train'?"),
        ("status runs --al", "--all"),
        ("train c.yaml --rank 2", "--rank: no such option; did you mean --ranks?"),
        ("train --epoch 2", "epoch: unknown key; did you mean epochs?"),
        ("evaluate run --jsn", "--jsn: no such option; did you mean --json?"),
        ("submit c.yaml --cluster local --dryrun", "--dryrun: no such option; did you mean --dry-run?"),
    ],
)
def test_what_was_meant_is_suggested(line: str, words: str, structlearn: Called) -> None:
    code, out, err = structlearn(*line.split())
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert words in err


def test_a_shell_completes_commands(cold: dict[str, str]) -> None:
    asked = {"_STRUCTLEARN_COMPLETE": "complete_bash", "COMP_WORDS": "structlearn tr", "COMP_CWORD": "1"}
    line = [sys.executable, "-m", "structlearn.jobs"]
    done = subprocess.run(line, env=cold | asked, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["train"]


# --- exit codes ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["--help"], 0),
        (["train", "--help"], 0),
        ([], 2),
        (["nothing"], 2),
        (["train", "--epochs", "0"], 2),
        (["train", "nowhere.yaml"], 2),
        (["train", "--ranks", "many"], 2),
        (["report"], 2),
        (["doctor", "--nothing"], 2),
        (["doctor", "--sweep", "sweep.yaml"], 2),
        (["doctor", "--test-job", "--epochs", "3"], 2),
        (["doctor", "--test-job", "--resources.nothing", "3"], 2),
        (["doctor", "--test-job", "--sweep", "nowhere.yaml"], 2),
        (["doctor", "--test-job", "--wait", "0"], 2),
        (["report", "nowhere", "--out", "page"], 1),
    ],
)
def test_exit_codes(arguments: list[str], code: int, structlearn: Called) -> None:
    found, out, err = structlearn(*arguments)
    assert found == code
    assert "Traceback" not in out + err
    if code and arguments:
        assert (out, err.count("structlearn: ")) == ("", 1)
    else:
        assert "Usage: structlearn" in out


@pytest.mark.parametrize("code", [0, 1, 75])
def test_what_training_returns_is_the_exit_code(
    code: int, structlearn: Called, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start_training, "run_training", lambda *_, **__: code)
    assert structlearn("train") == (code, "", "")


def test_interrupted_by_the_keyboard_before_training(structlearn: Called, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: object, **__: object) -> int:
        raise KeyboardInterrupt

    monkeypatch.setattr(start_training, "run_training", interrupted)
    code, _, err = structlearn("train")
    assert code == 130
    assert "Traceback" not in err


@pytest.mark.parametrize(("rank", "words"), [(None, "a message"), ("0", "a message"), ("1", "")])
def test_rank_0_speaks_for_all(
    rank: str | None, words: str, structlearn: Called, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> int:
        raise RunError("a message")

    monkeypatch.setattr(start_training, "run_training", fail)
    if rank is not None:
        monkeypatch.setenv("PMI_SIZE", "2")
        monkeypatch.setenv("PMI_RANK", rank)
    assert structlearn("train") == (1, "", f"structlearn: {words}\n" if words else "")


# --- how ranks are started -----------------------------------------------------------------------------


@pytest.fixture
def launched(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, list[str]]]:
    """What would have been launched."""
    for variable in ("PMI_SIZE", "PMI_RANK", "OMPI_COMM_WORLD_SIZE", "SLURM_NTASKS", "SLURM_PROCID"):
        monkeypatch.delenv(variable, raising=False)
    calls: list[tuple[int, list[str]]] = []
    monkeypatch.setattr(start_training, "find_spec", lambda name: name)
    monkeypatch.setattr(start_training, "check_mpiexec", lambda *_, **__: None)

    def launch(ranks: int, line: list[str], _stop: object, *, tolerant: bool) -> LaunchResult:
        assert not tolerant
        calls.append((ranks, list(line)))
        write_final_status(Path(line[3]), "done", "", 0)
        return LaunchResult(0, stop_requested=False)

    monkeypatch.setattr(start_training, "launch_ranks", launch)
    return calls


def test_ranks_train_what_is_frozen(structlearn: Called, launched: list[tuple[int, list[str]]], tmp_path: Path) -> None:
    assert (
        structlearn("train", "--ranks", "2", "--run_dir", "r", "--progress", "plain", "--json", "--seed", "5")[0] == 0
    )
    assert launched == [(2, [sys.executable, "-m", "structlearn.hpc.rank", "r", "--progress", "plain", "--json"])]
    assert yaml.safe_load((tmp_path / "r" / "config.yaml").read_text(encoding="utf-8"))["seed"] == 5


@pytest.mark.parametrize(
    ("options", "out", "err"),
    [
        ((), "r: starting 2 ranks ...\n", ""),
        (("--json",), "", "r: starting 2 ranks ...\n"),
        (("--progress", "none"), "", ""),
    ],
)
def test_the_first_line_comes_before_the_ranks(
    options: tuple[str, ...], out: str, err: str, structlearn: Called, launched: list[tuple[int, list[str]]]
) -> None:
    assert structlearn("train", "--ranks", "2", "--run_dir", "r", *options) == (0, out, err)


def test_without_a_configuration_it_is_told_what_is_trained(structlearn: Called, launched: list[object]) -> None:
    _, out, _ = structlearn("train", "--ranks", "2")
    assert out.startswith("no configuration is given: mlp on digits, with all defaults\nruns/example: starting")


def test_ranks_inside_a_slurm_job_stay_on_this_machine(
    structlearn: Called, launched: list[tuple[int, list[str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_NTASKS", "4")
    assert structlearn("train", "--ranks", "1")[0] == 0
    assert [ranks for ranks, _ in launched] == [1]


def test_a_wrong_configuration_starts_no_rank(
    structlearn: Called, launched: list[tuple[int, list[str]]], tmp_path: Path
) -> None:
    code, _, err = structlearn("train", "--ranks", "2", "--model.name", "lstm")
    assert (code, launched, list(tmp_path.iterdir())) == (2, [], [])
    assert "model.name: lstm" in err


@pytest.mark.parametrize(("missing", "ranks"), [("torch", 1), ("sklearn", 1), ("mpi4py", 2)])
def test_what_training_needs_is_looked_for_first(
    missing: str,
    ranks: int,
    structlearn: Called,
    launched: list[tuple[int, list[str]]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(start_training, "find_spec", lambda name: None if name == missing else name)
    code, _, err = structlearn("train", "--ranks", str(ranks))
    assert (code, launched) == (1, [])
    assert "training needs" in err


@pytest.mark.parametrize(
    ("variable", "ranks", "fine"),
    [("PMI_SIZE", "2", True), ("PMI_SIZE", "3", False), ("OMPI_COMM_WORLD_SIZE", "3", False)],
)
def test_a_launcher_has_the_last_word_on_the_number(
    variable: str, ranks: str, fine: bool, launched: list[tuple[int, list[str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, "2")
    monkeypatch.setattr(start_training, "check_config", lambda *_: None)

    def go() -> None:
        start_training._check_and_train(
            None, [], detect_launch(), int(ranks), StopRequest(), progress="none", as_json=False
        )

    if fine:  # it goes on to join the ranks
        monkeypatch.setattr(start_training, "_check_installed", lambda *_: (_ for _ in ()).throw(RunError("joins")))
        with pytest.raises(RunError, match="joins"):
            go()
    else:
        with pytest.raises(ConfigError, match=f"already started 2 \\({variable}\\)"):
            go()
    assert launched == []


@pytest.mark.parametrize(("code", "state"), [(1, "failed"), (2, "failed"), (75, "stopped")])
def test_a_sign_of_life_after_the_last_word_does_not_leave_a_run_running(
    code: int, state: str, structlearn: Called, launched: list[object], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A rank says why it ends the others; before it has, rank 0 overwrites the status with where it is."""

    def launch(_ranks: int, line: list[str], _stop: object, *, tolerant: bool) -> LaunchResult:
        assert not tolerant
        status = {"state": "running", "heartbeat": time.time(), "step": 7}
        (Path(line[3]) / "status.json").write_text(json.dumps(status), encoding="utf-8")
        return LaunchResult(code, stop_requested=False)

    monkeypatch.setattr(start_training, "launch_ranks", launch)
    assert structlearn("train", "--ranks", "2", "--run_dir", "r")[0] == code
    status = json.loads((tmp_path / "r" / "status.json").read_text(encoding="utf-8"))
    assert (status["state"], status["exit_code"], status["step"]) == (state, code, 7)


@pytest.mark.parametrize(("said", "again"), [("", True), ("noise\nstructlearn: rank 1: it broke, badly\n", False)])
def test_a_last_word_that_mpiexec_dropped_is_said_again(
    said: str, again: bool, structlearn: Called, launched: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It ends without reading all that a rank has written, where that rank ends it at once."""

    def launch(_ranks: int, line: list[str], _stop: object, *, tolerant: bool) -> LaunchResult:
        assert not tolerant
        write_final_status(Path(line[3]), "failed", "rank 1: it broke, badly\n(and more)", 1)
        return LaunchResult(1, stop_requested=False, stderr=said)

    monkeypatch.setattr(start_training, "launch_ranks", launch)
    code, _, err = structlearn("train", "--ranks", "2", "--run_dir", "r")
    assert code == 1
    assert ("structlearn: rank 1: it broke, badly\n(and more)" in err) == again


def test_who_was_lost_is_said_where_the_others_could_not_know(
    structlearn: Called, launched: list[object], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monitors = []

    class Monitor(start_training.RankMonitor):
        def __init__(self, *arguments: object) -> None:
            super().__init__(*arguments)
            monitors.append(self)

    monkeypatch.setattr(start_training, "RankMonitor", Monitor)

    def launch(_ranks: int, line: list[str], _stop: object, *, tolerant: bool) -> LaunchResult:
        assert not tolerant
        victim = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
        sign = {"rank": 1, "pid": victim.pid, "host": HOST, "heartbeat": time.time(), "doing": "training", "step": 7}
        (Path(line[3]) / "logs").mkdir(exist_ok=True)
        (Path(line[3]) / "logs" / "rank-0001.json").write_text(json.dumps(sign))
        wait_until(lambda: monitors[-1]._pidfds)
        victim.kill()
        wait_until(lambda: monitors[-1]._first_exited)
        victim.wait()
        write_final_status(Path(line[3]), "stopped", f"rank 0: {RANK_LOST_MESSAGE} (Exception: Other MPI error)", 75)
        return LaunchResult(
            75, stop_requested=False, stderr=f"structlearn: rank 0: {RANK_LOST_MESSAGE} (Exception: Other MPI error)"
        )

    monkeypatch.setattr(start_training, "launch_ranks", launch)
    code, _, err = structlearn("train", "--ranks", "2", "--run_dir", "r")
    assert code == 75, err
    assert err.startswith("structlearn: rank 1 (")
    assert err.endswith(f"last seen training at step 7, was the first to end. {OUT_OF_MEMORY_ADVICE}\n")
    status = json.loads((tmp_path / "r" / "status.json").read_text(encoding="utf-8"))
    assert (status["state"], status["exit_code"]) == ("stopped", 75)
    assert status["error"].endswith(f"last seen training at step 7, was the first to end. {OUT_OF_MEMORY_ADVICE}")


# --- export --------------------------------------------------------------------------------------------


@pytest.mark.device_ci
def test_export_says_what_it_wrote(structlearn: Called, tmp_path: Path) -> None:
    """The command itself; what is in the files is the business of tests/unit/hpc/trained/test_export_model.py."""
    pytest.importorskip("safetensors")
    model = ("--epochs", "1", "--data.train_size", "64", "--model.widths", "[8]", "--progress", "none")
    assert structlearn("train", "--run_dir", "run", *model)[0] == 0
    code, out, err = structlearn("export", "run", "--format", "safetensors", "--out", "out/net.safetensors")
    file = tmp_path / "out" / "net.safetensors"
    assert (code, err) == (0, "")
    written, timed = out.splitlines()
    assert written == f"export: out/net.safetensors (safetensors, 610 parameters, {file.stat().st_size:,} bytes)"
    assert timed.startswith("inference in torch: ")
    assert structlearn("export", "run", "--out", "out/net.safetensors") == (0, out, "")  # as the file's name ends


@pytest.mark.device_ci
def test_a_trained_network_scores_and_answers(structlearn: Called, tmp_path: Path) -> None:
    """The commands themselves; the numbers are the business of tests/unit/hpc/trained/test_trained_model.py."""
    model = ("--epochs", "1", "--data.train_size", "64", "--model.widths", "[8]", "--progress", "none")
    assert structlearn("train", "--run_dir", "run", *model)[0] == 0
    code, out, err = structlearn("evaluate", "run", "--json", "--data.prefetch", "1")
    found = json.loads(out)
    assert (code, err, found["test_samples"], found["test_top5_accuracy"] > 0) == (0, "", 359, True)
    code, out, err = structlearn("evaluate", "run")
    assert (code, err, out.split()[:4]) == (0, "", ["samples", "loss", "accuracy", "top"])
    assert f"{found['test_accuracy']:.2%}" in out
    assert structlearn("predict", "run", "--out", "a/b.csv") == (0, "predict: a/b.csv (359 samples)\n", "")
    assert len((tmp_path / "a" / "b.csv").read_text(encoding="utf-8").splitlines()) == 360


def test_other_data_are_named_by_their_path_or_by_keys(structlearn: Called, tmp_path: Path) -> None:
    for name, rows in (("own", range(100)), ("other", range(100, 107))):
        (tmp_path / f"{name}.csv").write_text("x,y\n" + "".join(f"{n / 3},{'ab'[n % 2]}\n" for n in rows))
    assert structlearn("train", "--run_dir", "run", "--epochs", "1", "--data", "{name: tabular, root: own.csv}")[0] == 0
    for given in (("--data", "other.csv"), ("--data.root", "other.csv"), ("--data", "{root: other.csv}")):
        assert json.loads(structlearn("evaluate", "run", "--json", *given)[1])["test_samples"] == 7


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("evaluate nowhere", "nowhere: no such folder"),
        ("evaluate run --epochs 3", "--epochs: only the data can differ from the run's"),
        ("predict run --out table.xlsx", "--out: got table.xlsx; give a file that ends in .csv or .npz"),
        ("predict run --out a.csv", "run: holds no run"),
    ],
)
def test_what_no_network_can_do_is_told(line: str, words: str, structlearn: Called) -> None:
    Path("run").mkdir()
    code, out, err = structlearn(*line.split())
    assert (code, out) == (2, "")
    assert err.startswith(f"structlearn: {words}")


def test_int8_names_the_python_that_has_onnxruntime(structlearn: Called, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("run").mkdir()
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    monkeypatch.setattr("structlearn.jobs.commands.export.sys", SimpleNamespace(version_info=(3, 15, 0)))
    code, _, err = structlearn("export", "run", "--int8", "--out", "net.onnx")
    assert code == 1
    assert "onnxruntime" in err
    assert "Python 3.14" in err
    assert "pip install" not in err


def test_what_is_missing_is_said_before_torch_is_loaded(structlearn: Called, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("run").mkdir()
    monkeypatch.setattr(
        "structlearn.jobs.commands.trained_run.find_spec",
        lambda name: None if name in {"torch", "safetensors"} else name,
    )
    code, _, err = structlearn("export", "run", "--format", "safetensors", "--out", "net")
    assert code == 1
    assert err == (
        "structlearn: export --format safetensors needs torch and safetensors, not installed here; "
        "pip install 'structlearn[export]'\n"
    )


# --- what there is -------------------------------------------------------------------------------------


def test_networks_and_data_sets_are_listed(structlearn: Called, monkeypatch: pytest.MonkeyPatch) -> None:
    """A line each; what is in the lists is the business of tests/unit/hpc/config/test_catalog.py."""
    monkeypatch.setenv("HOME", "/nowhere")
    code, out, err = structlearn("models")
    assert (code, err) == (0, "")
    names = [each["name"] for each in json.loads(structlearn("models", "--json")[1])["models"]]
    assert [line.split()[0] for line in out.splitlines()[1:-1]] == names
    code, out, err = structlearn("data")
    assert (code, err) == (0, "")
    assert [line.split()[0] for line in out.splitlines()[1:3]] == ["digits", "fashion-mnist"]
    assert "not found in /nowhere/.cache/structlearn/svhn or data/svhn; download" in out
    names = [each["name"] for each in json.loads(structlearn("data", "--json")[1])["data"]]
    assert {line.split()[0] for line in out.splitlines()[1:]} == set(names)
    assert structlearn("data", "--json", "info", "x")[2] == "structlearn: --json: give it after info\n"


# --- the real command ----------------------------------------------------------------------------------


@pytest.mark.slow
def test_json_is_the_last_line_and_alone_on_standard_output(
    train: Callable[..., subprocess.CompletedProcess[str]],
) -> None:
    pytest.importorskip("torch")
    options = ["--epochs", "1", "--data.train_size", "64", "--model.widths", "[8]", "--run_dir", "run"]
    done = train(*options, "--json", timeout=600)
    assert done.returncode == 0, done.stderr
    (only,) = done.stdout.splitlines()
    found = json.loads(only)
    assert [key for key in found if key != "failed"] == [  # so few steps may not teach it anything
        "run_dir", "state", "ended_by", "epochs", "steps", "parameters", "flops", "test_accuracy", "test_loss",
        "valid_accuracy", "valid_loss", "seconds", "world_size", "exchange",
    ]  # fmt: skip
    assert (found["run_dir"], found["state"], found["epochs"], found["steps"]) == ("run", "done", 1, 2)
    assert "epoch 1/1" in done.stderr


def test_the_choices_of_the_command_line_are_those_that_there_are() -> None:
    from structlearn.hpc.config import run_config
    from structlearn.jobs.clusters import backends

    assert (cli.Cluster, cli.Progress) == (backends.ClusterName, run_config.ProgressMode)


def test_home_is_replaced_in_paths_where_a_shell_leaves_it(structlearn: Called, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(cli.run_commands, "export_command", lambda *given, **_: " ".join(map(str, given)))
    told = structlearn("export", "$HOME/run", "--out=~/net", "--format", "ONNX")
    assert told == (0, f"{tmp_path}/run onnx {tmp_path}/net None\n", "")
    (tmp_path / "~" / "run").mkdir(parents=True)  # a run that lies there is still found
    assert structlearn("export", "~/run", "--out", "a")[1] == "~/run None a None\n"

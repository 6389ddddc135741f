"""Secrets stay out of records and collected files, and nothing private gets more readers."""

import json
import os
import runpy
import stat
import subprocess
import sys
from pathlib import Path

import h5py
import numpy as np
import pytest
import yaml

import structlearn
from structlearn.analysis import load
from structlearn.arguments.secrets import has_secrets, hide_in_source, stand_in, without_secrets
from structlearn.hpc.code_copy.snapshot import CodeStore, Snapshot
from structlearn.hpc.config.frozen_config import freeze_config, load_frozen_config
from structlearn.hpc.config.identity import compute_run_id, identity_differences
from structlearn.hpc.config.loading import config_from_stored, config_to_dict, config_to_yaml, validate_config
from structlearn.hpc.files.record_file import COLUMNS, RecordContents
from structlearn.hpc.locks.private_files import allowed_mode_of_copy
from structlearn.hpc.run_folder import read_status, write_final_status
from structlearn.hpc.run_warnings import read_warnings_and_notes, save_warnings
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.trained.export_model import export_run
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.predict import predict_command
from structlearn.jobs.scripts.outcome import clear_exits, read_exits
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

pytestmark = pytest.mark.cpu("it only writes files")

TOKEN, OTHER_TOKEN = "made-up-Xy91-first", "made-up-Xy91-second"
HEX = "0f3c9a17be" * 4


@pytest.fixture(autouse=True)
def group_umask():
    before = os.umask(0o002)
    yield
    os.umask(before)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode) & 0o777


def config_with(run_dir, seed=0, **options):
    return validate_config({"run_dir": str(run_dir), "seed": seed, "data": {"name": "corpus:load", **options}})


def contents_of(config):
    attributes = {"schema_version": 1, "run_id": f"of-{config.seed}", "config": config_to_yaml(config)}
    attributes |= {"versions": "{}", "state": "done", "ended_by": "epochs", "world_size": 1, "answer_epoch": 1}
    tables = {name: COLUMNS[name] for name in ("epochs", "exchange", "profile")}
    groups = {name: {key: np.ones(1, kind) for key, kind in columns.items()} for name, columns in tables.items()}
    return RecordContents(attributes, groups)


def all_bytes(path):
    """Return a file's bytes, and the texts that HDF5 has compressed."""
    texts = [path.read_bytes()]
    with h5py.File(path) as file:
        file.visititems(lambda _, node: texts.append(node[()].tobytes()) if hasattr(node, "dtype") else None)
    return b"\n".join(texts)


def test_only_a_secret_closes_a_run_or_a_sweep(tmp_path):
    assert not has_secrets(config_to_dict(validate_config({})))
    shared = freeze_config(config_with(tmp_path / "shared", max_tokens=5))
    assert (mode_of(shared), mode_of(shared / "config.yaml")) == (0o775, 0o664)
    assert mode_of(freeze_config(config_with(tmp_path / "run", hf_token=TOKEN))) == 0o700
    assert mode_of(freeze_config(config_with(tmp_path / "login", url="https://me:word@example.org"))) == 0o700
    for name, setup, expected in [("a", "module load cuda", 0o775), ("b", f"export HF_TOKEN={TOKEN}", 0o700)]:
        StoredFile(False, name, {"resources": {"setup": [setup]}}, None, "", {}).save(SweepFolder(tmp_path / name))
        assert mode_of(tmp_path / name) == expected


def test_a_folder_for_all_users_gets_no_secret_and_stays_open(tmp_path):
    (scratch := tmp_path / "scratch").mkdir()
    scratch.chmod(0o1777)
    with pytest.raises(ConfigError, match=r"^run_dir"):
        freeze_config(config_with(scratch, hf_token=TOKEN))
    assert mode_of(scratch) == 0o777
    assert not (scratch / "config.yaml").exists()


def test_a_record_has_stand_ins_that_still_identify_its_run(tmp_path):
    config = config_with(tmp_path, hf_token=TOKEN, header=f"Key {TOKEN}")
    contents_of(config).write(tmp_path / "record.h5")
    assert TOKEN.encode() not in all_bytes(tmp_path / "record.h5")
    with h5py.File(tmp_path / "record.h5") as file:
        recorded = config_from_stored(yaml.safe_load(file.attrs["config"]))
    assert recorded == config_with(tmp_path, hf_token="hidden", header="Key hidden")
    assert not identity_differences(recorded, config)
    (line,) = identity_differences(*(config_with(tmp_path, hf_token=token) for token in (TOKEN, OTHER_TOKEN)))
    assert "made-up" not in line
    assert without_secrets(config_to_dict(recorded)) == config_to_dict(recorded)


def test_a_run_that_has_lost_its_config_file_still_has_its_secret(tmp_path):
    config = config_with(tmp_path, hf_token=TOKEN)
    contents = contents_of(config)
    contents.attributes["run_id"] = compute_run_id(config)
    contents.write(freeze_config(config) / "record.h5")
    (tmp_path / "config.yaml").unlink()
    assert load_frozen_config(tmp_path) == config


def test_old_runs_are_collected_without_secrets_and_stay_as_they_are(tmp_path):
    sweep, runs = SweepFolder(tmp_path / "sweep"), []
    for seed, token in enumerate([TOKEN, TOKEN, OTHER_TOKEN]):
        config = config_with(sweep.run_dir(f"run{seed}"), seed, hf_token=token)
        runs.append(SweepRun(f"run{seed}", f"hf_token={token} seed={seed}", config, Resources()))
        contents_of(config).write(freeze_config(config) / "record.h5")
    sweep.add_runs(runs)
    with h5py.File(sweep.run_dir("run0") / "record.h5", "r+") as old:
        old.attrs["config"] = np.bytes_(config_to_yaml(runs[0].config).encode())
    (sweep.run_dir("run0") / "warnings.json").write_text(json.dumps({"run": [f"{TOKEN} expires soon"]}))
    StoredFile(False, "sweep", {"variants": {"unused": {"password": "made-up"}}}, None, "", {}).save(sweep)
    before = {path: path.read_bytes() for path in sweep.path.rglob("*") if path.is_file()}

    collect_sweep(sweep.path, out := tmp_path / "all.h5", as_json=False)
    assert b"made-up" not in all_bytes(out)
    assert mode_of(out) == 0o664
    assert before == {path: path.read_bytes() for path in before}
    for source in (sweep.path, out):
        frame = load(source).runs.sort_values("config.seed")
        tokens = frame.filter(like="hf_token").squeeze("columns").tolist()
        assert tokens == [stand_in(TOKEN), stand_in(TOKEN), stand_in(OTHER_TOKEN)]
    assert stand_in(TOKEN) != stand_in(OTHER_TOKEN)


def test_another_process_cannot_confirm_a_guess_by_its_stand_in():
    fresh = runpy.run_path(sys.modules[stand_in.__module__].__file__)["stand_in"]  # noqa: TID251
    assert [fresh(word) for word in ("hunter2", "letmein")] != [stand_in(word) for word in ("hunter2", "letmein")]


@pytest.mark.parametrize(
    ("folder_mode", "file_mode", "expected"),
    [(0o755, 0o644, 0o444), (0o700, 0o644, 0o400), (0o750, 0o644, 0o440), (0o755, 0o600, 0o400)],
)
def test_a_copy_of_code_has_the_readers_of_its_original(folder_mode, file_mode, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "parents", property(lambda path: [path.parent]))  # pytest's folders are private
    (project := tmp_path / "project").mkdir()
    (original := project / "model.py").write_text("x = 1")
    store, snapshot = CodeStore(tmp_path / "runs"), Snapshot(str(project), {}, {}, "", dirty=False)
    store.save(snapshot, {"model.py": b"x = 1"})  # an earlier copy is narrowed, too
    project.chmod(folder_mode)
    original.chmod(file_mode)
    saved = store.load(store.save(snapshot, {"model.py": b"x = 1"}))
    assert mode_of(store.copy_of(saved, "model.py")) == expected
    if folder_mode == 0o750:
        monkeypatch.setattr(os, "getegid", lambda: project.stat().st_gid + 1)
        assert allowed_mode_of_copy(original, tmp_path) == 0o700


@pytest.mark.parametrize(
    ("code", "secret"),
    [
        ('API_KEY = "hunter2"', "hunter2"),
        ("password: str = 'letmein'", "letmein"),
        ('os.environ["HF_TOKEN"] = "Xy91zQ7"', "Xy91zQ7"),
        ('{"token": "s3cr3tXy91"}', "s3cr3tXy91"),
        (f"login('hf_{'a' * 30}')", f"hf_{'a' * 30}"),
        ('token = "cls"; eos_token = "<|x9y8z7|>"; key = "a1b2c3d4"', ""),
        ('API_KEY = "OPENAI_API_KEY"; names = {"password": "db_password"}; secret = "$SECRET"', ""),
    ],
)
def test_source_code_loses_its_credentials_and_nothing_else(code, secret):
    assert hide_in_source(code, lambda _: "X") == (code.replace(secret, "X") if secret else code)


@pytest.mark.parametrize(
    ("file", "code", "secret"),
    [
        ("a.yaml", f"lr: 0.1\nwandb_api_key: {HEX}  # mine\n", HEX),
        ("a.yaml", "db:\n  password: Tr0ub4dor-x91\r\n", "Tr0ub4dor-x91"),
        ("a.yaml", "db: {password: letmein, port: 1}\nargs: --api-key=letmein\nenv: API_KEY=letmein", "letmein"),
        ("a.ini", "[db]\npassword = letmein\npasswd=letmein", "letmein"),
        ("a.sh", f"export WANDB_API_KEY={HEX}; python a.py", HEX),
        ("a.py", f'login(key="{HEX}")', HEX),
        ("a.py", f'password = args.pw; f(key="accuracy", sha256="{HEX}", cache_key="{HEX}", api_key=mine)', ""),
        ("a.yaml", f"token: 5\nkey: accuracy\nsha1: {HEX}\nuse_auth_token: true\npassword:\n  file: a", ""),
        ("a.yaml", "password: null\napi_key: ${oc.env:KEY}\nsecret: *base\npasswd: !env PW\ntoken: cls", ""),
        ("a.sh", "API_KEY=$1 PASSWORD=$(cat a) HF_TOKEN= python a.py ${SECRET:-}", ""),
    ],
)
def test_settings_without_quotes_and_long_keys_are_hidden_and_nothing_else(file, code, secret):
    assert hide_in_source(code, lambda _: "X", file) == (code.replace(secret, "X") if secret else code)


def test_a_stored_error_or_warning_has_no_secret_of_the_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("MY_API_KEY", TOKEN)
    monkeypatch.setenv("PWD", str(tmp_path))
    text, expected = (f"401 for /v1/{key} in {tmp_path}" for key in (TOKEN, "hidden"))
    write_final_status(tmp_path, "failed", text, 1)
    for _ in range(2):
        save_warnings(tmp_path, [text], "run")
    assert read_status(tmp_path)["error"] == expected
    assert read_warnings_and_notes(tmp_path) == ((expected,), ())


def test_the_last_lines_of_a_script_have_no_secret_of_the_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("MY_API_KEY", TOKEN)
    program = """
import os, pathlib, types
from structlearn.jobs.scripts.guard import Guard
launch = types.SimpleNamespace(words=["sh", "-c", "echo 401 for /v1/$MY_API_KEY; exit 2"], working_dir=".")
Guard(pathlib.Path(), 10, types.SimpleNamespace(requested=False, name="")).run_script(launch, 0, os.environ)
"""
    clear_exits(tmp_path)
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=60)
    assert [each.lines for each in read_exits(tmp_path)] == [["401 for /v1/hidden"]]


def test_an_export_holds_no_secret(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("gated.py").write_text(
        "from torch import nn\n\ndef net(hf_token):\n    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))\n"
    )
    structlearn.train(run_dir="run", epochs=1, model={"name": "gated:net", "hf_token": TOKEN}, progress="none")
    export_run(Path("run"), "safetensors", Path("model.safetensors"))
    content = Path("model.safetensors").read_bytes()
    assert b"hidden" in content
    assert b"hidden-" not in content
    assert TOKEN.encode() not in content


def test_an_exported_program_holds_no_samples_and_predictions_replace_no_inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("private.py").write_text(
        "import torch\n\ndef load():\n"
        "    return [{'input': torch.full([4], 7.3 + row), 'labels': row % 2} for row in range(20)]\n\n"
        "def net():\n    return torch.nn.Linear(4, 2)\n"
    )
    keys = {"data": {"name": "private:load", "batch_size": 4}, "model": {"name": "private:net"}, "optimizer": "sgd"}
    structlearn.train(run_dir="run", epochs=1, progress="none", **keys)
    modes = {(path.name, mode_of(path)) for path in Path("run/checkpoints").glob("*/*.h5")}
    assert modes == {("shared.h5", 0o600), ("rank-0000.h5", 0o664)}
    export_run(Path("run"), "pt2", Path("model.pt2"))
    content = Path("model.pt2").read_bytes()
    assert not [row for row in range(20) if np.full(4, 7.3 + row, np.float32).tobytes() in content]
    Path("new.csv").write_text("1,2,3,4")
    with pytest.raises(ConfigError, match="--out"):
        predict_command(Path("run"), Path("new.csv"), tmp_path / "new.csv", probabilities=False)

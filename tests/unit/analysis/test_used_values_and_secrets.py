"""The appendix prints what runs have recorded of their choices, and no written file has a secret."""

import json
import re

import pytest

from structlearn.analysis import load
from structlearn.analysis.exports.csv_files import export_files
from structlearn.analysis.hidden_secrets import hide_secrets
from structlearn.analysis.paper import table
from structlearn.analysis.paper.appendix.section import appendix_text
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.report import report
from structlearn.arguments.secrets import stand_in

OFF = {"reason": "off"}
IMAGES = {"name": "images", "batch_size": 8, "augment": {"flip": False, "mixup": 0.0}}


@pytest.fixture
def appendix(write_run, config_of, tmp_path):
    def write(*runs) -> str:
        for number, (sections, used, splits) in enumerate(runs):
            attributes = {"used_values": json.dumps(used), "split_sizes": json.dumps(splits)} if used else {}
            write_run(tmp_path / "runs" / str(number), world=1, config=config_of(**sections), **attributes)
        comparison = load_comparison(tmp_path / "runs")
        return appendix_text(tmp_path / "appendix.tex", comparison, None, []).replace("\\_", "_")

    return write


def test_the_appendix_prints_the_used_values_and_omits_what_has_no_effect(appendix) -> None:
    sections = {"data": IMAGES, "pruning": {"name": "budget", "distill": None, "latency": None}, "ema": None}
    sections["exchange"] = {"name": "easgd", "tau": 4}
    used = {"data.augment.mixup": OFF, "ema": OFF, "pruning.latency": {"reason": "x"}, "exchange": {"reason": "x"}}
    used |= {"pruning.distill": {"value": True, "rule": "true (a teacher)"}}
    splits = {"train": None, "valid": 2000, "test": 30, "valid_scored": 100}
    text = appendix(
        (sections | {"seed": 0}, used | {"compute.threads": {"value": 2, "earlier": [8]}}, splits),
        (sections | {"seed": 1}, used | {"compute.threads": {"value": 4}}, splits | {"test": 31}),
    )
    for fact in ("flip = false", "distill = true (a teacher)", "threads = 8 and then 2 or 4", "a stream", "30 to 31"):
        assert fact in text
    assert re.search(r"2,000 for validation \(100 ", text)
    assert not re.search("mixup|ema|latency|tau|null", text)


def test_an_option_that_one_row_has_on_is_listed_for_the_other(appendix) -> None:
    splits = {"train": 9, "valid": 2, "test": 3}
    text = appendix(
        ({"model__dropout": 0.0}, {"model.dropout": OFF}, splits),
        ({"model__dropout": 0.5}, {"ema": OFF}, splits | {"train": 7}),
    )
    assert re.findall(r"dropout = ([\d.]*\d)", text) == ["0", "0.5"]
    assert re.findall(r"(\d+) for training", text) == ["9", "7"]


def test_an_old_record_shows_flags_that_were_switched_off_and_names_what_it_lacks(appendix) -> None:
    text = appendix(({"data": IMAGES, "pruning": {"name": "scala", "attention": False, "distill": None}}, None, None))
    assert all(fact in text for fact in ("flip = false", "attention = false", "did not record"))
    assert not re.search("mixup|distill", text)


def test_hidden_records_have_no_secret_and_keep_their_settings_apart(write_run, config_of, tmp_path) -> None:
    for number in range(2):
        key = f"INVENTED{number}"
        config = config_of(wandb_key=key, max_tokens=5, command=f"t.py {key} --password INVENTED --eos-token end")
        custom = {"optimizer": {"name": "own:Sgd", "options": {"api_key": "INVENTEDdefault", "key_dim": 3}}}
        write_run(tmp_path / str(number), config=config, custom_methods=json.dumps(custom))
        (tmp_path / str(number) / "warnings.json").write_text(json.dumps({"run": [f"{key} has expired"]}))
    loaded = load(tmp_path)
    hidden = hide_secrets(loaded)
    exported = b"".join(content for _, content in export_files(hidden))
    assert b"INVENTED" not in exported
    assert all(word in exported for word in (b"--eos-token end", b"key_dim", b"has expired"))
    assert hidden.runs["config.wandb_key"].nunique() == 2
    assert hidden.runs["config.max_tokens"].tolist() == [5, 5]
    assert loaded.runs["config.wandb_key"].tolist() == [stand_in("INVENTED0"), stand_in("INVENTED1")]


@pytest.mark.parametrize("recorded", ["INVENTEDone", "hidden"])
def test_the_error_of_a_failed_run_has_no_secret(recorded, write_run, config_of, tmp_path) -> None:
    write_run(tmp_path / "run", config=config_of(wandb_key=recorded), state="running")
    (tmp_path / "run" / "config.yaml").write_text("wandb_key: INVENTEDone")
    (tmp_path / "run" / "status.json").write_text(json.dumps({"state": "failed", "error": "INVENTEDone refused"}))
    assert hide_secrets(load(tmp_path)).runs["error"].tolist() == ["hidden refused"]


def test_paper_names_the_hidden_keys_and_keeps_ordinary_settings(write_run, config_of, tmp_path) -> None:
    for pool in ("first", "mean"):
        write_run(tmp_path / pool, config=config_of(pool_token=pool, acme_key="INVENTEDone"))
    comparison = load_comparison(tmp_path)
    assert sorted(comparison.runs["config.pool_token"]) == ["first", "mean"]
    assert re.findall("acme_key|pool_token|INVENTED", " ".join(comparison.warnings)) == ["acme_key"]


def test_the_login_of_an_address_is_hidden_in_the_stored_configuration_too(write_run, config_of, tmp_path) -> None:
    write_run(tmp_path / "run", config=config_of(database="postgres://me:INVENTED@example.org/a"))
    (config,) = hide_secrets(load(tmp_path)).sources["config"]
    assert "postgres://example.org/a" in config


def test_paper_and_report_write_no_secret_that_tells_settings_apart(write_run, config_of, tmp_path) -> None:
    for number in range(2):
        write_run(tmp_path / "runs" / str(number), config=config_of(acme_token=f"INVENTED{number}"))
    report(tmp_path / "runs", tmp_path / "out")
    assert len(table(tmp_path / "runs", tmp_path / "out" / "paper.tex")) == 2
    assert [file.name for file in (tmp_path / "out").iterdir() if b"INVENTED" in file.read_bytes()] == []

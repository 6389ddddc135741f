"""One rule tells credentials from ordinary settings, in keys, commands and the names of files."""

import pytest

from structlearn.arguments.secrets import hide_in_command, hide_in_values, is_personal, is_secret, is_secret_file

CREDENTIALS = (
    "wandb_key", "github_token", "aws_secret_access_key", "aws_access_key_id", "api_key", "apiKey", "HF_TOKEN", "token",
    "--hub-token", "use_auth_token", "dbpassword", "db.passwd", "client_secret", "secret_key_base", "openai_key",
    "wandb.key", "secrets.anything", "db_pass", "private_key", "slack_webhook", "credentials",
    "callbacks.0.options.comet_api_key", "headers.Authorization",
)  # fmt: skip
ORDINARY = {
    "tokens": "2e9", "max_tokens": 512, "tokenizer": "gpt2", "pad_token_id": 0, "eos_token": "END_OF_TEXT_1234",
    "key_dim": 64, "monitor_key": "valAUC_2024_TOP", "num_key_value_heads": 8, "obs_key": "pixels/front", "key": "q",
    "think_token": "<think>", "secret_size": 100, "use_auth_token": True, "api_key": "{key}", "token": "$HF_TOKEN",
    "bits_per_token": "all", "keypoints": "coco", "author": "x", "forward_pass": 2, "user": "adam",
}  # fmt: skip


def hidden(_secret: str) -> str:
    return "X"


@pytest.mark.parametrize("key", CREDENTIALS)
def test_a_credential_is_secret_as_a_key_and_in_a_command(key) -> None:
    assert is_secret(key, "plain")
    option = f"--{key.removeprefix('--')}"
    for command in (f"run {option} plain -n 1", f"run {option}='pl ain' -n 1", f"{key}=plain run -n 1"):
        assert "ain" not in hide_in_command(command, hidden).replace(key, "")
        assert hide_in_command(command, hidden).endswith(" -n 1")


@pytest.mark.parametrize("key", ["my_token", "acme_key", "key", "low_pass", "pat", "sentry_dsn", "auth", "client_key"])
def test_the_value_decides_under_an_uncertain_name(key) -> None:
    words = [10, 12345678901, "0.123456", "mean", "painting", "eng_Latn", "Batch_ID", "test_mAP", "val/F1Score"]
    words += ["AP50_95", "ItemId", "SUBJECT", "resnet50", "conv2d.weight", "<|im_end|>", "[CLS]", "##"]
    credentials = ["INVENTEDone", "s3cr3tXy91", "me:invented", "qwhzkvbnxrtplmsdgfjc", "123e4567-e89b-12d3-a456"]
    for value in [*words, *credentials]:
        assert is_secret(key, value) == (value in credentials), value
        assert (hide_in_command(f"run --{key} {value}", hidden) == f"run --{key} X") == (value in credentials), value


def test_ordinary_settings_stay() -> None:
    assert hide_in_values(ORDINARY, hidden) == ORDINARY
    command = " ".join(f"--{key} {value} {key}={value}" for key, value in ORDINARY.items())
    assert hide_in_command(command, hidden) == command


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"acme_key": "9f8e7d6c5b4a39281706f5e4"}, {"acme_key": "X"}),
        ({"password": 123456}, {"password": "X"}),
        ({"password": "$Up3rS3cret"}, {"password": "X"}),
        ("--api-key -s3cr3tXy91 --use-secret -j4", "--api-key X --use-secret -j4"),
        ({"api_keys": ["a", "b"]}, {"api_keys": ["X", "X"]}),
        ({"command": "train.py api_key abc"}, {"command": "train.py api_key X"}),
        ({"command": "train.py --level token a.txt"}, {"command": "train.py --level token a.txt"}),
        (["--token", "abc", "x", "--token", "--fast"], ["--token", "X", "x", "--token", "--fast"]),
        ("https://me:abc@x.org/a?access_token=abc", "https://x.org/a?access_token=X"),
        ('[{"api_key": "abc", "n": 1}]', '[{"api_key": "X", "n": 1}]'),
        (f"login hf_{'a' * 34} now", "login X now"),
        ("the password is a secret sauce", "the password is a secret sauce"),
    ],
)
def test_the_value_and_its_place_count_too(given, expected) -> None:
    assert hide_in_values(given, hidden) == expected


def test_a_user_or_host_is_personal_and_no_secret() -> None:
    for key in ("user", "wandb.entity", "db_host", "account", "email", "userName"):
        assert not is_secret(key, "adam")
        assert is_personal(key, "adam")
    assert is_personal("password", 12345.678)
    assert not is_personal("num_users", 5)


def test_a_file_is_secret_by_its_name() -> None:
    secret = ["hf_token.txt", "my_key", ".env", "id_rsa", "a.pem", "kaggle.json", "secrets.yaml", "wandbkey.txt"]
    assert [name for name in secret if not is_secret_file(name)] == []
    ordinary = ["tokenizer.json", "tokens.py", "keypoints.yaml", "dsn.yaml", "vit_pat.yaml", "train_dsn.sh", "pwd.sh"]
    assert [name for name in ordinary if is_secret_file(name)] == []

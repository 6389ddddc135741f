"""The rule for what is secret: in a record, a paper, a report, an artifact and the copy of the code.

A setting is judged by the words of its name, in any case and spelling, such as `HF_TOKEN`, `--hf-token` or `hfToken`:

- A name that ends in a credential, such as `password`, `api_key` or `github_token`, is secret. So is a text whose name
  or section has `secret`, `password` or `credential` anywhere.
- A name of a tokenizer's token or of a field, such as `eos_token` or `monitor_key`, is not.
- An uncertain name, which is any other that ends in `token`, `key`, `pass`, `pat`, `dsn` or `auth`, is secret only if
  its value is a text that looks like a credential, and not like words.

Within a text, the same holds for `NAME=VALUE` and `--NAME VALUE`. The login in an address is secret, too, and so is a
token whose prefix shows its service. A file has a rule of its own, because only its name is known.

The names of environment variables are judged alike. Their values are hidden in a run's stored error, output and
warnings, from 8 characters on. In a file of an artifact, only an assigned text is replaced, and under an uncertain name
only a random one of at least 32 letters and digits.
"""

import hashlib
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, Literal

Replace = Callable[[str], str]
"""Returns the text that stands in for a secret."""

SECRET_FOLDERS: Final = ("secret", "secrets", "credentials")
_MIN_SEARCHED_CHARS: Final = 8
HIDDEN: Final = "hidden"
"""What a record holds in place of any secret."""
_HASH_KEY: Final = os.urandom(32)
_STAND_IN: Final = re.compile(r"hidden(-\d+)?")

_ANYWHERE: Final = r"secret|credential|password|passwd|passphrase|api[-_]?key"
_OWNERS: Final = (
    r"api|access|auth|secret|private|license|subscription|encryption|signing|ssh|"
    r"hf|hub|huggingface|github|gitlab|wandb|comet|neptune|mlflow|clearml|kaggle|openai|anthropic|aws|azure|gcp|slack"
)
_OWNED: Final = re.compile(rf"({_OWNERS})_?(token|key)$|access_?key_?id$")
_CREDENTIAL: Final = re.compile(
    rf"({_ANYWHERE})s?$|{_OWNED.pattern}|^token$|(^|_)(pwd|bearer|authorization|webhook|webhook_url|connection_string)$"
)
_LIKELY_CREDENTIAL: Final = re.compile(
    rf"{_ANYWHERE}|(^|_)({_OWNERS})_(token|key)s?(_|$)|(^|_)(cookie|(db|database|smtp|ftp|proxy|user|admin)_pass)$"
)
_UNCERTAIN: Final = re.compile(r"(^|_)(token|key|pass|pat|dsn|auth)$")
_ORDINARY: Final = re.compile(
    r"(^|_)(pad|padding|bos|eos|sos|eot|unk|unknown|sep|cls|class|mask|blank|start|end|stop|special|image|placeholder|"
    r"first|last|next|per)_token$"
    r"|(^|_)(monitor|metric|score|loss|label|target|input|output|image|text|mask|feature|sort|group|column)_key$"
)
_WORD: Final = re.compile(
    r"[A-Z]{1,16}|\d{1,4}[a-zA-Z]{0,4}|[a-zA-Z][a-z]{0,11}\d[a-z]{1,8}"
    r"|[a-z]{0,16}([A-Z][a-z]{2,15})*([A-Z]{1,5}\d{0,2}([A-Z][a-z]{2,15})*|[A-Z][a-z])?\d{0,3}"
)
"""A word of a name, such as `PATIENT`, `3d`, `conv2d`, `resnet50`, `mAP`, `F1Score` or `ItemId`."""
_PASSWORD_SIGN: Final = re.compile(r"[!#$%&*:;?^~]")
_MIN_CREDENTIAL_CHARS: Final = 6
_IDENTITY: Final = re.compile(r"(^|_)(user|user_?name|entity|account|host|email)$")
_SECRET_FILE: Final = re.compile(
    rf"{_ANYWHERE}|^\.env|\.env$|^\.netrc$|^id_(rsa|dsa|ecdsa|ed25519)|\.(pem|key|p12)$|^kaggle\.json$"
    r"|service[-_]account|((^|[-_.])token|[-_]key)(\.\w+)?$",
    re.IGNORECASE,
)

_NAME: Final = re.compile(r"""(?<![\w.$-])(?P<dashes>-*)(?P<name>[A-Za-z_][\w.-]*)(?P<joint>=|["']: *| +)""")
_VALUE: Final = re.compile(r""""(?P<double>[^"]*)"|'(?P<single>[^']*)'|(?P<bare>[^\s"']+)""")
_NUMBER: Final = re.compile(r"[-+]?[\d.]{1,9}(e[-+]?\d+)?[,}\]]*")
_NO_VALUE: Final = re.compile(r"(true|false|null|none)[,}\]]*|--.*|-[a-z_-]*\d{0,2}(=.*)?", re.IGNORECASE)
_URL_LOGIN: Final = re.compile(r"(?<=://)[^/@\s]+@")
_PREFIXED_TOKEN: Final = re.compile(
    r"(?<![\w-])(hf_[A-Za-z0-9]{30,}|gh[pousr]_[A-Za-z0-9]{30,}|github_pat_\w{30,}|glpat-[\w-]{20,}|sk-[\w-]{32,}"
    r"|xox[abp]-[\w-]{20,}|AKIA[A-Z0-9]{16})"
)
_KNOWN_FORM: Final = re.compile(rf"{_PREFIXED_TOKEN.pattern}|(?<=Bearer )[\w.~+/=-]{{8,}}")
_ASSIGNED_TEXT: Final = re.compile(
    r"""(?<![\w-])(?P<name>[A-Za-z_][\w-]*+)["']?\]?(?:: *\w+)? *[=:] *(?P<quote>["'])(?P<value>[^"'\s]+)(?P=quote)"""
)
"""A quoted text that code or a settings file gives a name: `KEY = "x"`, `KEY: str = "x"`, `env["KEY"] = "x"`."""
_ASSIGNED_WORD: Final = re.compile(
    r"(?<![\w$-])-*+(?P<name>[A-Za-z_][\w-]*+)(?:=|: +| += *)(?!--|[A-Z_]+=|[\w.]+[(\[])"
    r"""(?P<value>[\w+/-][^\s"'`]*)(?<![,;)}\]\\])"""
)
"""The same without quotes: `key: x`, `KEY=x`. A call, a list, a reference or another assignment is no such value."""
_UNQUOTED_SUFFIXES: Final = (
    *(".yaml", ".yml", ".ini", ".cfg", ".conf", ".args", ".properties", ".txt", ".md"),
    *(".sh", ".bash", ".zsh", ".slurm", ".sbatch"),
)
"""The endings of files in which a word without quotes is a text, and not a variable."""


def is_secret(key: str, value: object) -> bool:
    """Return whether the value of a dotted key, or of a command's option, must not be shown.

    A placeholder, such as `{key}` or `$KEY`, is no secret.
    """
    if isinstance(value, bool) or not isinstance(value, str | int) or _is_placeholder(value):
        return False
    kind = _kind_of_key(key)
    if not isinstance(value, str):
        return kind == "credential"
    return _looks_like_credential(value) if kind == "uncertain" else kind != "ordinary"


def is_personal(key: str, value: object) -> bool:
    """Return whether an appendix omits a value: a secret, any under a credential's name, or a user or a host."""
    name = _snake_case(key.rpartition(".")[2])
    return is_secret(key, value) or _kind_of_key(key) == "credential" or bool(_IDENTITY.search(name))


def is_secret_file(name: str) -> bool:
    """Return whether a file's name says that it must stay out of a folder which users may share."""
    return bool(_SECRET_FILE.search(name)) or (
        not name.endswith(".py") and bool(_OWNED.search(_snake_case(name.rpartition(".")[0] or name)))
    )


def hide_in_text(text: str, replace: Replace) -> str:
    """Return a message or a value without the secrets in it."""
    return _hide_named_values(text, replace, is_secret, is_command=False)


def hide_in_command(command: str, replace: Replace, is_hidden: Callable[[str, object], bool] = is_secret) -> str:
    """Return a command without its secrets. Unlike in other texts, a name needs no dashes: `api_key VALUE`."""
    return _hide_named_values(command, replace, is_hidden, is_command=True)


def hide_in_values(value: Any, replace: Replace, key: str = "") -> Any:
    """Return nested values without secrets. `key` is their own dotted key."""
    if isinstance(value, Mapping):
        return {name: hide_in_values(inner, replace, f"{key}.{name}") for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [hide_in_values(item, replace, name) for name, item in _items_with_keys(value, key)]
    if is_secret(key, value):
        return replace(str(value))
    if not isinstance(value, str):
        return value
    hidden = hide_in_command(value, replace) if key.rpartition(".")[2] == "command" else hide_in_text(value, replace)
    return value if hidden == value else hidden  # a subclass of str keeps its type


def hide_in_source(code: str, replace: Replace, file: str = "") -> str:
    """Return the code or settings of a `file` without the credentials that it assigns, and without prefixed tokens.

    The code must still run, so whatever may be a word of a tokenizer or the name of a variable stays.
    """

    def hide(found: re.Match[str]) -> str:
        name, value, text = found["name"], found["value"], found.string
        is_literal = found.re is _ASSIGNED_WORD and re.fullmatch(r"(?i)true|false|yes|no|null|none|[-+\d.]{1,5}", value)
        if is_literal or not _is_assigned_credential(name, value):
            return found[0]
        return text[found.start() : found.start("value")] + replace(value) + text[found.end("value") : found.end()]

    code = _ASSIGNED_TEXT.sub(hide, code)
    if file.endswith(_UNQUOTED_SUFFIXES):
        code = _ASSIGNED_WORD.sub(hide, code)
    return _PREFIXED_TOKEN.sub(lambda found: replace(found[0]), code)


def hide_environment_secrets(text: str) -> str:
    """Return a message that is to be stored, without the values of this process's secret environment variables."""
    # PWD is the shell's working directory, and no password.
    found = (value for name, value in os.environ.items() if name != "PWD" and value in text and is_secret(name, value))
    return hide_known_secrets(text, dict.fromkeys(found, HIDDEN))


def hide_known_secrets(text: str, stand_ins: Mapping[str, str]) -> str:
    """Replace secrets where they stand without their names, as in a warning. A short one may be an ordinary word."""
    for secret in sorted(stand_ins, key=len, reverse=True):
        if len(secret) >= _MIN_SEARCHED_CHARS and secret in text:
            text = text.replace(secret, stand_ins[secret])
    return text


def stand_in(secret: str) -> str:
    """Return `hidden-` and five digits, which keep apart the runs that are loaded or collected together.

    The digits tell nothing about the secret, because their key ends with this process. A stand-in stays as it is.
    """
    if _STAND_IN.fullmatch(secret):
        return secret
    digest = hashlib.blake2b(secret.encode(errors="replace"), digest_size=8, key=_HASH_KEY).digest()
    return f"hidden-{int.from_bytes(digest) % 100_000:05}"


def has_secrets(settings: Any) -> bool:
    """Return whether nested settings hold a secret."""
    known = KnownSecrets()
    known.learn_settings(settings)
    return known.has_found


def without_secrets(settings: Any) -> Any:
    """Return nested settings as a record holds them."""
    known = KnownSecrets(numbered=False)
    known.learn_settings(settings)
    return known.hide(settings) if known.has_found else settings


class KnownSecrets:
    """Finds secrets by their names, and then hides them wherever they stand.

    Args:
        numbered: Whether each secret gets its :func:`stand_in`, and not `HIDDEN`.

    Attributes:
        has_found: Whether it has come upon a secret, other than a stand-in.
    """

    def __init__(self, *, numbered: bool = True) -> None:
        self.has_found, self._numbered = False, numbered
        self._stand_ins: dict[str, str] = {}

    def learn_settings(self, value: Any, key: str = "") -> None:
        """Note the secrets among nested values that a user has named."""
        if isinstance(value, Mapping):
            for name, inner in value.items():
                self.learn_settings(inner, f"{key}.{name}")
        elif isinstance(value, list | tuple):
            for name, item in _items_with_keys(value, key):
                self.learn_settings(item, name)
        elif isinstance(value, str | int) and _holds_secret(key, value):
            self.has_found = True
            hide_in_values(value, self._note, key)

    def learn_messages(self, value: Any) -> None:
        """Note the secrets within the texts among nested values, whose own names say nothing."""
        _map_texts(value, self.learn_settings)

    def hide(self, value: Any) -> Any:
        """Return nested values with a stand-in for each known secret, and without the logins of addresses."""
        by_name = hide_in_values(value, lambda secret: self._stand_ins.get(secret, secret))
        return _map_texts(by_name, lambda text: hide_known_secrets(text, self._stand_ins))

    def _note(self, secret: str) -> str:
        return self._stand_ins.setdefault(secret, stand_in(secret) if self._numbered else HIDDEN)


@lru_cache(maxsize=10_000, typed=True)
def _holds_secret(key: str, value: str | int) -> bool:
    return bool(hide_in_values(value, stand_in, key) != value)


def _map_texts(value: Any, edit: Callable[[str], object]) -> Any:
    if isinstance(value, Mapping):
        return {name: _map_texts(inner, edit) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_map_texts(item, edit) for item in value]
    return edit(value) if isinstance(value, str) else value


def _items_with_keys(items: Sequence[Any], key: str) -> Iterator[tuple[str, Any]]:
    """Yield the items of a list with its key. Among the words of a command, the option before a value is its key."""
    option = ""
    for item in items:
        yield option or key, item
        option = item if isinstance(item, str) and item.startswith("--") and "=" not in item else ""


def _is_assigned_credential(name: str, value: str) -> bool:
    """Judge a text in a file. Unless its name is certain, it must be long, random, and not called a checksum."""
    kind = _kind_of_key(name)
    if kind == "ordinary" or _is_placeholder(value):
        return False
    if kind != "credential":
        is_checksum = re.search(r"(^|_)(cache|hash|checksum|digest|md5|sha\d*)(_|$)", _snake_case(name))
        return not is_checksum and bool(re.fullmatch(r"[A-Za-z0-9]{32,}", value)) and _looks_like_credential(value)
    is_name = _snake_case(name) == "token" or re.fullmatch(r"[A-Z_]+", value) or _kind_of_key(value) != "ordinary"
    return not is_name or _looks_like_credential(value)


def _is_placeholder(value: object) -> bool:
    return isinstance(value, str) and (
        not value or bool(re.match(r"\{[\w.:!-]*\}|\$[A-Z_][A-Z\d_]*(/|$)|\$[{(]|--", value))
    )


def _looks_like_credential(text: str) -> bool:
    """Return whether a text is neither a number nor made of words, as `eng_Latn`, `val/mAP` and `<pad>` are."""
    if len(text) < _MIN_CREDENTIAL_CHARS or re.fullmatch(r"[-+]?[\d.]+(e[-+]?\d+)?", text):
        return False
    return bool(_PASSWORD_SIGN.search(text)) or not all(map(_WORD.fullmatch, re.findall(r"[A-Za-z0-9]+", text)))


def _snake_case(name: str) -> str:
    return re.sub(r"[^a-z0-9]+", "_", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()).strip("_")


@lru_cache(maxsize=10_000)
def _kind_of_key(key: str) -> Literal["credential", "likely", "uncertain", "ordinary"]:
    *sections, name = [_snake_case(part) for part in key.split(".") if not part.isdecimal()] or [""]
    if _CREDENTIAL.search(name) or (name == "key" and sections and _CREDENTIAL.search(f"{sections[-1]}_key")):
        return "credential"
    if _LIKELY_CREDENTIAL.search(name) or any(section in SECRET_FOLDERS for section in sections):
        return "likely"
    return "uncertain" if _UNCERTAIN.search(name) and not _ORDINARY.search(name) else "ordinary"


def _hide_named_values(
    text: str, replace: Replace, is_hidden: Callable[[str, object], bool], *, is_command: bool
) -> str:
    parts, done, after_option = [], 0, -1
    for named in _NAME.finditer(text):
        is_word = named["joint"].isspace() and not named["dashes"]
        # In a command, a plain word is a name if it certainly names a secret, and is no option's value.
        if is_word and not (is_command and named.start() != after_option and is_hidden(named["name"], 0)):
            continue
        if named["dashes"]:
            after_option = named.end()
        value = _VALUE.match(text, named.end())
        if named.start() < done or value is None:
            continue
        group = value.lastgroup or "bare"
        given = value[group]
        if not _NO_VALUE.fullmatch(given) and is_hidden(named["name"], 0 if _NUMBER.fullmatch(given) else given):
            parts += [text[done : value.start(group)], replace(given)]
            done = value.end(group)
    text = _URL_LOGIN.sub("", "".join([*parts, text[done:]]))
    return _KNOWN_FORM.sub(lambda found: replace(found[0]), text)

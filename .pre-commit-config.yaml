# The quick part of the gate, before each commit, with the tools of the environment: nothing is downloaded.
# Activate the environment first (. .venv/bin/activate), then once: pre-commit install
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: ruff check --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: ruff format --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: mypy
        name: mypy
        entry: mypy
        language: system
        files: ^(structlearn|hpc|jobs|analysis)/.*\.py$|^pyproject\.toml$
        pass_filenames: false
      - id: import-linter
        name: lint-imports
        entry: lint-imports
        language: system
        files: ^(structlearn|hpc|jobs|analysis)/.*\.py$|^\.importlinter$
        pass_filenames: false

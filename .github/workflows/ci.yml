# Each job calls targets of the Makefile, so it can be repeated in any clone.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
    inputs:
      gpu:
        description: Also test on a self-hosted runner with the label gpu
        type: boolean
        default: false

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # torch's builds for CPUs are small. A pull request from a fork gets no variables.
  PIP_EXTRA_INDEX_URL: ${{ vars.TORCH_CPU_INDEX || 'https://download.pytorch.org/whl/cpu' }}

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # Together, these run every test.
    strategy:
      fail-fast: false
      matrix:
        target:
          - test
          - test-share SHARE=1
          - test-share SHARE=2
          - test-share SHARE=3
          - test-share SHARE=4
          - test-share SHARE=5
    # SLURM and the network namespaces need root.
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$PWD"
      - name: make ${{ matrix.target }}
        run: bash .ci/run ${{ matrix.target }}

  all:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$PWD"
      - name: make test-all
        run: bash .ci/run test-all

  lowest:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make lowest

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: docs, path: build/docs/html }
          - { target: wheel, path: dist }
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make ${{ matrix.target }}
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.target }}
          path: ${{ matrix.path }}
          if-no-files-found: error

  # The one check to require before a merge. GitHub counts a skipped check as passed, so this one always runs.
  passed:
    if: always()
    needs: [tests, lowest, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - run: test "${{ join(needs.*.result, ' ') }}" = "success success success"

  gpu:
    if: inputs.gpu
    runs-on: [self-hosted, linux, gpu]
    timeout-minutes: 360
    env:
      PIP_EXTRA_INDEX_URL: ""
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: nvidia-smi
      - run: make test-gpu

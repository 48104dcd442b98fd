# Checked with actionlint, but not yet run on GitHub. docs/contributing.md describes the four commands.
name: Tests

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    if: github.event_name != 'schedule'
    uses: ./.github/workflows/command.yml
    with:
      command: .ci/setup make test

  ci:
    if: github.event_name != 'schedule'
    uses: ./.github/workflows/command.yml
    with:
      command: .ci/run

  release-check:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        part:
          - long-launcher
          - long-checks
          - long-recipes
          - long-adapters
          - long-studies
          - long-training
          - campaign
          - frameworks-torch
          - frameworks-hugging-face
          - tools
          - cuda-2.14.1
          - cuda-2.16.0
          - torch-oldest
          - torch-newest
          - libraries
          - slurm
          - kubernetes
    uses: ./.github/workflows/command.yml
    with:
      command: make release-check PARTS=${{ matrix.part }}

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    uses: ./.github/workflows/command.yml
    with:
      command: make nightly MINUTES=45

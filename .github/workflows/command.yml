# Runs one command as root on Debian, whose packages the tests use.
name: Command

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: python:3.14-bookworm
      # The tests create network namespaces, and their orphans must be reaped.
      options: --privileged --init --shm-size 4g
    steps:
      - run: >-
          apt-get update &&
          apt-get install --yes bzip2 ca-certificates curl g++ git make openssl procps
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # One test installs shoal from a clone.
          persist-credentials: false
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: bash -c "$COMMAND"
        env:
          COMMAND: ${{ inputs.command }}

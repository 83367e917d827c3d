name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      versions:
        description: Versions of the dependencies; see the Makefile.
        type: string
        required: true
      python:
        description: Version of Python.
        type: string
        required: true
      targets:
        description: Targets of the Makefile, as a JSON list. Each gets a job.
        type: string
        required: true

permissions:
  contents: read

env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu # pip then prefers the small builds of torch for the CPU
  VERSIONS: ${{ inputs.versions || 'pinned' }}
  GOSGD_TEST_ALL: "1" # a missing program or package is a failure, not a reason to skip tests

jobs:
  tests:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        target: ${{ fromJSON(inputs.targets || '["test", "test-slow", "test-cuda"]') }}
    container:
      image: python:${{ inputs.python || '3.11' }}-bookworm
      # The tests make network namespaces, mount small file systems, and expect that orphaned processes are reaped.
      options: --privileged --init --shm-size=4g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # two tests run a released benchmark
      - run: .ci/install-programs
      - run: make ci-packages
      - run: make ${{ matrix.target }}

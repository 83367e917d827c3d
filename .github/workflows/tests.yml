name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      python:
        description: Version of Python.
        type: string
        required: true
      jobs:
        description: A JSON list with the target and the versions of each job; see the Makefile.
        type: string
        required: true

permissions:
  contents: read

env:
  GOSGD_TEST_ALL: "1" # a missing program or package is a failure, not a reason to skip tests

jobs:
  tests:
    name: make ${{ matrix.target }} VERSIONS=${{ matrix.versions }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include: >-
          ${{ fromJSON(inputs.jobs || '[
          {"target": "test", "versions": "pinned"},
          {"target": "test-slow", "versions": "pinned"},
          {"target": "test-cuda", "versions": "pinned"},
          {"target": "test", "versions": "newest"}]') }}
    env:
      VERSIONS: ${{ matrix.versions }}
    container:
      image: python:${{ inputs.python || '3.11' }}-bookworm
      # The tests make network namespaces, mount small file systems, and expect that orphaned processes are reaped.
      options: --privileged --init --shm-size=4g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # some tests run a released benchmark
      - run: .ci/install-programs
      - name: Prefer the small builds of torch for the CPU, except in the jobs that test what users get
        if: matrix.versions == 'pinned' || matrix.versions == 'oldest'
        run: echo PIP_EXTRA_INDEX_URL=https://download.pytorch.org/whl/cpu >> "$GITHUB_ENV"
      - run: make ci-packages
      - run: make ${{ matrix.target }}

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
          {"target": "test", "versions": "pinned", "python": "3.15"}]') }}
    env:
      VERSIONS: ${{ matrix.versions }}
    container:
      image: python:${{ matrix.python || inputs.python || '3.14' }}-bookworm
      # The tests make network namespaces, mount small file systems, and expect that orphaned processes are reaped.
      options: --privileged --init --shm-size=4g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # some tests run a released benchmark
      - run: .ci/install-programs
      - name: Fail instead of skipping a test that lacks a program or package, unless nixl has no build
        if: (matrix.python || inputs.python) != '3.15'
        run: echo GOSGD_TEST_ALL=1 >> "$GITHUB_ENV"
      - run: make ci-packages
      - run: make ${{ matrix.target }}

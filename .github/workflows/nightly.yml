name: nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    name: ${{ matrix.versions }} versions on Python ${{ matrix.python }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - versions: pinned
            python: "3.14"
          - versions: pinned
            python: "3.15"
          - versions: oldest
            python: "3.14"
          - versions: unpinned
            python: "3.14"
    uses: ./.github/workflows/tests.yml
    with:
      python: ${{ matrix.python }}
      jobs: '[{"target": "test-all", "versions": "${{ matrix.versions }}"}]'

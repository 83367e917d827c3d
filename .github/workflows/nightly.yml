name: nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    name: ${{ matrix.versions }} versions
    strategy:
      fail-fast: false
      matrix:
        include:
          - versions: pinned
            python: "3.11"
          - versions: oldest
            python: "3.10"
          - versions: newest
            python: "3.11"
          - versions: unpinned
            python: "3.13"
    uses: ./.github/workflows/tests.yml
    with:
      python: ${{ matrix.python }}
      jobs: '[{"target": "test-all", "versions": "${{ matrix.versions }}"}]'

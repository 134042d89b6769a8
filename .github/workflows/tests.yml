name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  tox:
    name: ${{ matrix.toxenv }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.11", toxenv: py311-django52 }
          - { python: "3.12", toxenv: py312-django60 }
          - { python: "3.13", toxenv: py313-django52 }
          - { python: "3.14", toxenv: py314-django61 }
          - { python: "3.11", toxenv: lowest }
          - { python: "3.11", toxenv: checks }
          - { python: "3.14", toxenv: lab }
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
      - run: python -m pip install tox
      # The tests start their own PostgreSQL server.
      - run: tox run -e ${{ matrix.toxenv }}
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() && matrix.toxenv == 'lab' }}
        with:
          name: lab-evidence
          path: build/lab.json

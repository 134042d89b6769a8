name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  # The stages are defined in tox.ini. The scripts install the system programs and call tox, as on any other machine.
  tox:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 150 || 45 }}
    container:
      image: python:3.11-bookworm
      # The tests kill workers, and an init process must reap their children.
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          generate-run-shell: false
      - name: tox run -m ci
        if: github.event_name != 'schedule'
        run: .ci/run
      - name: tox run -m nightly
        if: github.event_name == 'schedule'
        run: .ci/nightly
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() && github.event_name == 'schedule' }}
        with:
          name: nightly-evidence
          path: build/

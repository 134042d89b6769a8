# Publishes a tagged version with PyPI's trusted publishing. See docs/contributing/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # This job installs only the build tool, so that no other package can alter the archives. The later jobs download them
  # by ID, because any job could upload others under the same name.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      artifact-id: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Check that the tag matches the version
        run: |
          version=$(python -c 'import django_pgqueue; print(django_pgqueue.__version__)')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "The tag is $GITHUB_REF_NAME, but __version__ is $version." >&2
            exit 1
          fi
      - run: python -m pip install --constraint .ci/constraints.txt hatchling
      - run: python -m hatchling build
      - uses: actions/upload-artifact@v6
        id: upload
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  test:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@v6
        with:
          artifact-ids: ${{ needs.build.outputs.artifact-id }}
          path: dist/
      - run: python -m pip install tox
      - run: tox run -e release

  # Only this job can obtain a PyPI token, and it runs none of the project's code.
  publish:
    needs: [build, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@018cc2cf5baa6db3ef3c5f8a56943fffe632ef53 # v6.0.0
        with:
          artifact-ids: ${{ needs.build.outputs.artifact-id }}
          path: dist/
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2

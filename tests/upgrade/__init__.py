"""Tests of an upgrade from the last release, whose code comes from Git. Run them with `tox -e upgrade`."""

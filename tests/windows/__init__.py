"""Tests that need Windows. GitHub Actions runs them there, and `.ci/nightly windows` runs them under Wine."""

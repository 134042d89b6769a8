"""Tests for running an independent queue in each of several databases."""

"""Declarations of tasks, limits, schedules and workflows. Importable before the app registry is ready."""

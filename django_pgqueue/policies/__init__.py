"""The rules that decide when a job may run: limits, queue settings, schedules and workflows."""

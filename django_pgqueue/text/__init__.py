"""The text that people type and read: durations, rates, times and numbers."""

"""Turn results into the sections of the documentation that `publish` fills in."""

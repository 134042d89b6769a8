"""Patching for worker subprocesses, where pytest's monkeypatch fixture is not available."""


def replace_attribute(target: object, name: str, value: object) -> None:
    """Replace an existing attribute for the rest of the process.

    Raises:
        AttributeError: If the attribute does not exist. A plain assignment would silently have no effect.
    """
    getattr(target, name)
    setattr(target, name, value)

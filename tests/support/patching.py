"""Replaces a function of an object in a way that a renaming cannot disarm."""


def override(owner, name, function):
    """Replace an existing attribute. A plain assignment would add a new one after a renaming, and change nothing."""
    assert hasattr(owner, name), f"{owner!r} has no attribute {name} any more, so replacing it would have no effect"
    setattr(owner, name, function)

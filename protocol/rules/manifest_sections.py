"""The typed tables of a manifest and the types of their fields, in one place. :mod:`.tables` defines them."""

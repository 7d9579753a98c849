"""The tables of a manifest, with one module for each typed table. Each validates its own fields.

This is consensus, apart from the :mod:`.defaults` of new manifests. :mod:`.values` has the types of the fields, and
:mod:`.settings` joins the tables. The marks in the annotations are explained in :mod:`..field_marks`. A manifest file
lists the fields in the order of their declarations, with their descriptions as comments.
"""



# TEMPORARY
released_sources = lambda *_: {}

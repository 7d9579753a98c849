"""A process of :mod:`.workers`."""

from .workers import serve

if __name__ == "__main__":
    serve()

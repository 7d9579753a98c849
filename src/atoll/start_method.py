"""Lets a user's script start processes, such as a DataLoader's workers, without a ``__main__`` guard.

Python's own default, ``forkserver``, runs the script again in each new process, which would then join the run too.
"""

import os
import sys


def is_user_program() -> bool:
    """Return whether a user's program is importing this package, and not ``atoll`` or ``python -m atoll.MODULE``."""
    program = sys.argv[0] if sys.argv else ""
    if program == "-m":  # Until the module runs, only sys.orig_argv has its name.
        program = sys.orig_argv[-len(sys.argv)]
    return os.path.basename(program).partition(".")[0] != "atoll"


def default_to_fork() -> None:
    """Make ``fork`` the default of :mod:`multiprocessing` on Linux. A method that the program sets still counts."""
    if sys.platform != "linux":  # The system libraries of macOS can crash in a fork.
        return
    import multiprocessing
    import warnings

    # After set_start_method(), the program's own call of it would fail with "context has already been set".
    multiprocessing.context._default_context._default_context = multiprocessing.get_context("fork")  # type: ignore[attr-defined]
    # torch has threads, which a DataLoader's workers do not use. With `-W error`, the warning would end the script.
    warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning, "multiprocessing")


def require_main_guard(function: str) -> None:
    """Raise :class:`UsageError` if a new process has reached ``atoll.FUNCTION`` while it imports the script again."""
    import multiprocessing

    from .protocol.base.errors import UsageError

    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise UsageError(
            f"a new process, such as a DataLoader's worker, runs this script again and has reached atoll.{function}; "
            'put everything but the script\'s imports and definitions under `if __name__ == "__main__":`'
        )

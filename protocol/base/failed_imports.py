"""Finds the package that is to blame for a failed import, which libraries often hide behind an error of their own."""

import sys
import traceback
from types import TracebackType

from .printable import printable

_BUILT_FOR_TORCH = ("torchvision", "torchaudio", "torchao", "torchcodec", "flash_attn", "xformers")
"""Packages that work with only one release of torch. atoll needs none, but transformers imports those that it finds."""


def explain_failed_import(error: BaseException) -> str | None:
    """Return the cause and the fix if ``error`` goes back to the import of another project's package, or else None."""
    root, package = error, None
    for cause in _causes(error):
        importing = _package_being_imported(cause)
        if importing is not None or isinstance(cause, ImportError):
            root, package = cause, importing or package
    wanted_module = root.name if isinstance(root, ImportError) and root.name else ""
    wanted_package = wanted_module.partition(".")[0]
    if wanted_package and _is_foreign(wanted_package):
        is_absent = isinstance(root, ModuleNotFoundError) and wanted_module == wanted_package
        if is_absent and package not in _BUILT_FOR_TORCH:
            user = "" if package is None else f", which {package} imports,"
            return (
                f"the module {wanted_module}{user} is not installed; add its package with `atoll env install PACKAGE`"
            )
        package = package or wanted_package
    if package is None:
        return None

    reason = printable(" ".join(str(root).split()), 300)
    failure = f"the package {_with_version(package)} cannot be imported ({type(root).__name__}: {reason})"
    apart = "install atoll in an environment of its own (docs/volunteer.md)"
    if package in _BUILT_FOR_TORCH:
        advice = f"atoll does not need it, so uninstall it, or {apart}"
        return f"{failure}; it may not be built for {_with_version('torch')}. {advice}"
    return f"{failure}; reinstall it, or {apart}"


def print_with_cause(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Print a traceback, and then what :func:`explain_failed_import` finds. This suits ``sys.excepthook``."""
    sys.__excepthook__(kind, error, trace)
    explanation = explain_failed_import(error)
    if explanation is not None:
        print(explanation, file=sys.stderr)


def _causes(error: BaseException | None) -> list[BaseException]:
    """Return an error and those that it was raised from, outermost first."""
    chain: list[BaseException] = []
    while error is not None and error not in chain:
        chain.append(error)
        error = error.__cause__
    return chain


def _package_being_imported(error: BaseException) -> str | None:
    """Return the innermost foreign package whose top-level code was running when ``error`` arose."""
    package = None
    for frame, _ in traceback.walk_tb(error.__traceback__):
        is_import = frame.f_code.co_name == "<module>" and frame.f_globals.get("__spec__") is not None
        name = str(frame.f_globals.get("__name__")).partition(".")[0]
        # torch may load its own parts on behalf of a package that does not fit it.
        if is_import and _is_foreign(name) and package not in _BUILT_FOR_TORCH:
            package = name
    return package


def _is_foreign(package: str) -> bool:
    return package not in ("atoll", "__main__") and package not in sys.stdlib_module_names


def _with_version(package: str) -> str:
    from importlib import metadata

    try:
        return f"{package} {metadata.version(package)}"
    except metadata.PackageNotFoundError:
        return package

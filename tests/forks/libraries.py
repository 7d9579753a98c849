"""Loads the libraries into a server, notes which variables they read, and hides those that atoll looks for."""

import contextlib
import copy
import importlib
import os
import pkgutil
import sys
import types

from . import LATE_SITE

LIGHT = ("atoll.protocol", "atoll.node", "atoll.organiser", "atoll.bootstrap", "atoll.cli")
"""The packages of which every module is loaded, unless it imports one of :data:`HEAVY`."""
HEAVY = {
    "torch", "transformers", "peft", "numba", "pyarrow", "matplotlib", "lightning", "pytorch_lightning", "lm_eval",
    "huggingface_hub", "tokenizers", "datasets",
}  # fmt: skip
"""They start threads, read variables that tests set, or must stay out of some of atoll's processes."""
OTHERS = ("numpy.random", "numpy.ma", "tomlkit")
TORCH = ("torch", "torchgen", "functorch")

UNSEEN = ("PYTHON", "LD_", "LANG", "LC_", "TZ", "MALLOC_", "GLIBC_", "OMP_", "GOMP_", "MKL_", "OPENBLAS_", "NPY_")
UNSEEN += ("TORCH_", "PYTORCH_", "ATEN_", "ONEDNN_", "DNNL_", "OPENSSL_", "COVERAGE_", "TQDM_")
"""How the variables begin that are read at the start, but not by name from ``os.environ``."""
ADOPTED = {"PYTHONIOENCODING", "TMPDIR"}
"""These are read again in each fork."""
WITHOUT_EFFECT = {"GOMP_SPINCOUNT", "TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL"}
"""atoll sets these for its trainers. They matter only with several threads or on a Radeon."""
TRACKER_FILTER = ",ignore:resource_tracker"
"""atoll adds this to ``PYTHONWARNINGS``, for a process that is never a fork."""

_read = set()
_loaded = set()
_environment = dict(os.environ)


def conflicts(environment):
    """Return the variables with whose values in ``environment`` the libraries might have loaded differently."""
    differing = {name for name, _ in _environment.items() ^ environment.items()} - ADOPTED - WITHOUT_EFFECT
    if environment.get("PYTHONWARNINGS", "").replace(TRACKER_FILTER, "") == _environment.get("PYTHONWARNINGS", ""):
        differing.discard("PYTHONWARNINGS")
    if not any(map(_changes_imports, search_path(environment))):
        differing.discard("PYTHONPATH")
    return sorted(name for name in differing if name in _read or name.startswith(UNSEEN))


def search_path(environment):
    text = environment.get("PYTHONPATH")
    return text.split(os.pathsep) if text else []


def _changes_imports(folder):
    """Return whether a folder in ``PYTHONPATH`` may hold another version of something loaded, or start-up code."""
    if folder in sys.path or os.path.basename(folder) == LATE_SITE:
        return False
    if not os.path.isabs(folder):
        return True
    return any(found.name in _loaded or found.name == "sitecustomize" for found in pkgutil.iter_modules([folder]))


class _Refused(BaseException):
    """It is no ImportError, because a module might catch that, and then lack a feature."""


class _Refuser:
    def find_spec(self, name, path, target=None):
        if name in HEAVY:
            raise _Refused


class _Hidden:
    """Keeps loaded packages out of ``sys.modules`` until one of them is imported, and then calls ``on_import``."""

    def __init__(self, packages, on_import):
        names = [name for name in sys.modules if name.partition(".")[0] in packages]
        self.modules = {name: sys.modules.pop(name) for name in names}
        self.on_import = on_import
        sys.meta_path.insert(0, self)

    def find_spec(self, name, path, target=None):
        if name not in self.modules:
            return None
        spec = copy.copy(self.modules[name].__spec__)
        spec.loader = self
        return spec

    def create_module(self, spec):
        return types.ModuleType(spec.name)

    def exec_module(self, placeholder):
        """The import system returns what it finds in ``sys.modules`` after this."""
        modules, self.modules = self.modules, {}
        sys.modules.update(modules)
        self.on_import()


@contextlib.contextmanager
def _noting_variables():
    kind = type(os.environ)
    plain = kind.__getitem__

    def noting(self, name):
        if sys._getframe(1).f_code.co_name != "__iter__":  # wsgiref and tqdm go through all variables.
            _read.add(os.fsdecode(name))
        return plain(self, name)

    kind.__getitem__ = noting
    try:
        yield
    finally:
        kind.__getitem__ = plain


def _load_package(name):
    with contextlib.suppress(_Refused, ImportError):
        module = importlib.import_module(name)
        for found in pkgutil.iter_modules(getattr(module, "__path__", []), f"{name}."):
            if not found.name.endswith(".__main__"):
                _load_package(found.name)


def _start_atoll():
    """Run the package's own code again, because it looks at the command line."""
    atoll = sys.modules["atoll"]
    atoll.__spec__.loader.exec_module(atoll)


def _seed_torch():
    sys.modules["torch"].default_generator.seed()


def load():
    with _noting_variables():
        sys.meta_path.insert(0, refuser := _Refuser())
        for name in LIGHT:
            _load_package(name)
        sys.meta_path.remove(refuser)
        for name in (*OTHERS, "torch"):
            importlib.import_module(name)
    _loaded.update(sys.modules.keys() - {"tests"})
    _Hidden(TORCH, _seed_torch)
    _Hidden(("atoll",), _start_atoll)


def renew():
    """In a fork, forget what a new process would find out for itself. Python seeds ``random`` after every fork."""
    sys.modules["numpy.random"].seed()
    sys.modules["tempfile"].tempdir = None
    own = [folder for folder in sys.path if folder not in search_path(_environment)]
    sys.path[:] = dict.fromkeys([*map(os.path.abspath, search_path(os.environ)), *own])
    sys.path_importer_cache.clear()

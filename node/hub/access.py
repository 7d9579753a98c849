"""Access to the Hugging Face Hub, or to the mirror in ``HF_ENDPOINT``, with errors that name the cause and the fix."""

import contextlib
import errno
import functools
import hashlib
import io
import os
import random
import re
import shutil
import ssl
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NamedTuple

from atoll.installation import hf
from atoll.protocol.base.errors import AtollError, DiskFull, ModelUnavailable, NetworkError, ResourceError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.private_files import make_private_folder, restrict
from atoll.protocol.base.proxy_login import LoginRefused, proxies
from atoll.protocol.base.state_folder import state_home
from atoll.protocol.sync.file_list import hash_range

from .certificates import stale_variable, trust_advice
from .login import login_advice
from .proxy import proxy_error

REPOSITORY = r"^[A-Za-z0-9][\w.-]{0,95}(/[A-Za-z0-9][\w.-]{0,95})?$"
"""The form of a repository name."""
REVISION = r"^[0-9a-f]{40}$"
"""The form of a commit hash."""
RETRY_DELAYS: tuple[float, ...] = (1, 2, 4, 8, 16, 32, 60)
"""The seconds before each further attempt at a request, unless the Hub asks for others."""
RATE_WINDOW = 300
"""The seconds in which the Hub counts requests. No single wait is longer."""
MAX_EXPLANATION = 200
"""The most characters of the Hub's own explanation that an error passes on."""


OnProgress = Callable[[str, int, int], None]
"""Receives the name of a file, the bytes downloaded so far and the size of the file (0 if it is unknown)."""
Write = Callable[[bytes], object]

_CACHED_NAME = re.compile(r"[0-9a-f]{32}|converted\Z|\.")
"""Begins like a hash, or like a temporary file."""
_other_cache: ContextVar[Path | None] = ContextVar("other_cache", default=None)


class Snapshot(NamedTuple):
    """A model repository at one commit."""

    revision: str
    sizes: dict[str, int]
    """The size of each file by name, or 0 where a mirror does not report it."""


def cache_home() -> Path:
    """Return the folder for files that can be fetched again: ``$ATOLL_CACHE``, or ``cache`` in the state home."""
    folder = _other_cache.get() or Path(os.environ.get("ATOLL_CACHE") or state_home() / "cache").absolute()
    _protect_cache(folder)
    return folder


@functools.lru_cache(maxsize=8)
def _protect_cache(cache: Path) -> None:
    """Make the existing parts of the cache private. ``ATOLL_CACHE`` may be a folder with the user's own ``models/``."""
    for name in ("files", "converted", "models", "derived", "layers", "bases"):
        with contextlib.suppress(OSError):
            if all(map(_CACHED_NAME.match, os.listdir(cache / name))):
                restrict(cache / name)


def noted_digest(note: Path) -> str | None:
    """Return the hash in a file of the cache, or None if it is missing or damaged. A power cut may leave zeros."""
    content = note.read_bytes() if note.exists() else b""
    return content.decode() if re.fullmatch(rb"[0-9a-f]{64}", content) else None


@contextlib.contextmanager
def temporary_cache() -> Iterator[None]:
    """Within the block, the cache is an empty folder on the same disk, which is removed afterwards."""
    make_private_folder(cache_home())
    with tempfile.TemporaryDirectory(dir=cache_home(), prefix=".new-") as folder:
        token = _other_cache.set(Path(folder))
        try:
            yield
        finally:
            _other_cache.reset(token)


@contextlib.contextmanager
def hub_errors(
    name: str, kind: str = "model", unknown: type[AtollError] = ModelUnavailable, *, verb: str = "download"
) -> Iterator[None]:
    """Turn the exceptions of ``huggingface_hub`` into atoll errors.

    Args:
        name: The name of the repository.
        kind: What the repository holds, for the message: "model", "tokenizer" or "data set".
        unknown: The error to raise for a repository that is missing or gated.
        verb: What is being done, for the message: "download" or "upload".
    """
    from huggingface_hub import constants, errors

    from .session import adapt_session

    login = login_advice()
    endpoint = re.sub(r"//[^/]*@", "//", constants.ENDPOINT)  # A mirror's URL may hold a password.
    adapt_session()
    try:
        yield
    except errors.GatedRepoError:
        raise unknown(f"the {kind} {name} is gated; accept its terms on its Hugging Face page, then {login}") from None
    except errors.RepositoryNotFoundError, errors.HFValidationError:
        raise unknown(
            f"there is no {kind} {name} on the Hugging Face Hub; check the spelling, or if it is private, {login}"
        ) from None
    except errors.RevisionNotFoundError, errors.RemoteEntryNotFoundError:
        raise unknown(f"the Hub does not have the requested revision or file of the {kind} {name}") from None
    except errors.DisabledRepoError:
        raise unknown(f"the Hub has disabled the {kind} {name}; its Hugging Face page says why") from None
    except errors.HfHubHTTPError as error:
        status = error.response.status_code
        explanation = printable(error.server_message or "", MAX_EXPLANATION)
        answer = f"{endpoint} answered HTTP {status} for the {kind} {name}"
        if explanation:
            answer += f" ({explanation})"
        raise NetworkError(f"{answer}; {_remedy(error.response, verb, login)}") from None
    except LoginRefused as error:
        raise NetworkError(f"cannot {verb} the {kind} {name}: {error}") from None
    except AtollError:
        raise
    except Exception as error:
        explained = proxy_error(error)
        if explained is not None:
            raise explained from None
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(f"the disk is too full to download the {kind} {name}; free space or set HF_HOME") from None
        if isinstance(error, OSError) and error.errno in (errno.EACCES, errno.EROFS):
            raise ResourceError(f"cannot write {error.filename}: {error.strerror}; set HF_HOME") from None
        # The HTTP client's exceptions have no common base class with OSError.
        if not isinstance(error, OSError) and not type(error).__module__.startswith("http"):
            raise
        reason = str(error.__cause__ or error).strip().partition("\n")[0]
        place = f"{'to' if verb == 'upload' else 'from'} {endpoint}"
        is_untrusted = "CERTIFICATE_VERIFY_FAILED" in reason
        stale = stale_variable() if is_untrusted or isinstance(error, FileNotFoundError | ssl.SSLError) else None
        if stale is not None:
            raise stale from None
        if is_untrusted:
            raise NetworkError(f"cannot {verb} the {kind} {name} {place} ({reason}); {trust_advice()}") from None
        suspect = f"the proxy in {' and '.join(sorted(proxies()))}" if proxies() else "the network"
        raise NetworkError(
            f"cannot {verb} the {kind} {name} {place} ({reason}); check {suspect}, or set HF_ENDPOINT to a mirror"
        ) from None


def _remedy(response: Any, verb: str, login: str) -> str:
    """Return what a user can do about an answer of the Hub."""
    status = response.status_code
    later = "wait a few minutes and try again"
    if status == 402:
        return f"an allowance for {verb}s is used up, so wait until it is renewed, or {login} to use another one"
    if status == 429:
        return f"it limits the requests of each address, so {later}, or {login} for a higher limit"
    if _is_refused_by_storage(response):
        return f"its storage has refused the file, so {later}, and check that no firewall blocks {response.url.host}"
    return later if status >= 500 else f"check the name, or {login}"


def _is_refused_by_storage(response: Any) -> bool:
    """Return whether the Hub has granted a file, and the place to which it has redirected has not."""
    return response.status_code == 403 and bool(response.history) and "X-Error-Code" not in response.headers


def retried[T](request: Callable[[], T]) -> T:
    """Return the result of a request to the Hub, which is repeated with backoff after an answer 429 or 5xx.

    A refusal by the Hub's storage is repeated too, because each request gets a newly signed link to it.
    """
    from huggingface_hub import errors, logging

    waited = 0.0
    for attempt, delay in enumerate(RETRY_DELAYS, 1):
        try:
            return request()
        except (errors.HfHubHTTPError, errors.LocalEntryNotFoundError) as error:
            response = getattr(error, "response", None) or getattr(error.__cause__, "response", None)
            if response is None:
                raise
            if response.status_code < 500 and response.status_code != 429 and not _is_refused_by_storage(response):
                raise
            wait = _asked_wait(response.status_code, response.headers)
            if wait is None:
                wait = delay * random.uniform(1, 1.5)
                if response.status_code == 429 and attempt == len(RETRY_DELAYS):
                    wait = max(wait, RATE_WINDOW + 1 - waited)  # The last attempt falls into a new window.
            waited += wait
            logging.get_logger().warning(f"The Hub answered HTTP {response.status_code}. Retrying in {wait:.0f} s.")
            time.sleep(wait)
    return request()


def _asked_wait(status: int, headers: Mapping[str, str]) -> float | None:
    """Return the seconds that an answer asks to wait, in ``Retry-After`` or as in ``RateLimit: "api";r=0;t=55``."""
    from huggingface_hub.utils import parse_ratelimit_headers

    asked = headers.get("Retry-After", "")
    if re.fullmatch("[0-9]{1,9}", asked):
        return min(int(asked), RATE_WINDOW)
    limit = parse_ratelimit_headers(headers)
    if status != 429 or limit is None:  # Every answer has this header, also one that reports another fault.
        return None
    return min(limit.reset_in_seconds, RATE_WINDOW) + 1.0


def list_files(repository: str, revision: str | None = None, kind: str = "model") -> Snapshot:
    """Return the commit and the files of a model repository at ``revision``, by default its main branch."""
    from huggingface_hub import HfApi

    with hub_errors(repository, kind):
        info = retried(lambda: HfApi().model_info(repository, revision=revision, files_metadata=True, timeout=30))
    return Snapshot(info.sha or "", {file.rfilename: file.size or 0 for file in info.siblings or ()})


def download_files(
    repository: str, revision: str, sizes: Mapping[str, int], on_progress: OnProgress | None = None
) -> dict[str, Path]:
    """Download files into the Hugging Face cache, unless they are there, and return their paths by name.

    ``hf_hub_download`` would use Xet, which neither resumes a file nor says why it has failed. Without ``on_progress``,
    ``huggingface_hub`` draws its own progress bars.
    """
    from huggingface_hub import constants, try_to_load_from_cache
    from huggingface_hub.file_download import repo_folder_name

    with hub_errors(repository):
        cached = {name: try_to_load_from_cache(repository, name, revision=revision) for name in sizes}
        paths = {name: Path(path) for name, path in cached.items() if isinstance(path, str)}
        absent = [name for name in sizes if name not in paths]
        folder = Path(constants.HF_HUB_CACHE, repo_folder_name(repo_id=repository, repo_type="model"))
        finished, total = 0, sum(sizes[name] for name in absent)
        check_space(folder.parent, total - _unfinished_bytes(folder), repository, "HF_HOME")
        label = "".join(absent[:1])
        if len(absent) > 1:
            label += f" and {len(absent) - 1} more"

        def report(_: str, done: int, size: int) -> None:
            if on_progress is not None:  # A mirror may list no sizes.
                on_progress(label, finished + done, max(total, finished + size) if total or size else 0)

        for name in absent:
            bar = _progress_bar(name, report) if on_progress is not None else None
            paths[name] = _add_to_cache(folder, repository, revision, name, bar)
            finished += paths[name].stat().st_size
    return {name: paths[name] for name in sizes}


def _unfinished_bytes(folder: Path) -> int:
    """Return the size of the interrupted downloads in a repository's folder of the cache."""
    size = 0
    for path in folder.glob("blobs/*.incomplete"):
        with contextlib.suppress(FileNotFoundError):  # Another process has just finished it.
            size += path.stat().st_size
    return size


def _add_to_cache(folder: Path, repository: str, revision: str, name: str, bar: type | None) -> Path:
    """Download a file into a repository's ``folder``, with the layout and the lock that ``huggingface_hub`` uses."""
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url
    from huggingface_hub.utils import WeakFileLock

    url = hf_hub_url(repository, name, revision=revision)
    found = _resumed(lambda: get_hf_file_metadata(url, headers={"Accept": "*/*"}))  # The default asks for Xet's record.
    commit, etag = found.commit_hash or "", found.etag or ""
    if not (re.fullmatch(REVISION, commit) and re.fullmatch(r"\w[\w.=+-]{0,127}", etag)):  # Both become paths.
        raise NetworkError(
            f"{constants.ENDPOINT} does not answer like the Hugging Face Hub; check your proxy and HF_ENDPOINT"
        )
    blob, pointer = folder / "blobs" / etag, folder / "snapshots" / commit / name
    lock = folder.parent / ".locks" / folder.name / f"{etag}.lock"
    for path in (blob, pointer, lock):
        make_private_folder(path.parent)
    with WeakFileLock(lock):
        if pointer.exists():
            return pointer
        if not blob.exists():
            unfinished = blob.with_name(f"{etag}.incomplete")
            download_checked(url, unfinished, found.size, etag, f"{printable(name)} from {repository}", bar)
            unfinished.replace(blob)
        pointer.unlink(missing_ok=True)  # Its blob may have been deleted.
        try:
            pointer.symlink_to(os.path.relpath(blob, pointer.parent))
        except OSError:  # The file system has no links.
            blob.replace(pointer)
    return pointer


def download_checked(url: str, path: Path, size: int | None, digest: str, what: str, bar: type | None = None) -> None:
    """Complete the download in ``path``, and verify it. Call this within :func:`hub_errors`.

    Args:
        url: The file's address on the Hub.
        path: The file, which may hold the beginning of an earlier attempt. It is removed if it turns out wrong.
        size: Its size in bytes, if that is known.
        digest: The SHA-256 of a large file, or the Git object id of a small one. Other tags of a mirror are ignored.
        what: The file and its repository, for messages.
        bar: The tqdm class that shows the progress.

    Raises:
        NetworkError: The content does not have this hash.
    """
    from huggingface_hub import constants
    from huggingface_hub.file_download import http_get
    from huggingface_hub.utils import build_hf_headers

    headers = build_hf_headers() | {"Accept-Encoding": "identity"}
    # http_get refuses to begin a file if it is told of a larger size.
    expected = size if size is not None and size <= constants.MAX_HTTP_DOWNLOAD_SIZE else None
    with path.open("ab") as file:
        if size is None or file.tell() > size:
            file.seek(0)
            file.truncate()

        def read_rest() -> None:
            if file.tell() != size:
                options = {"displayed_filename": what, "tqdm_class": bar}
                http_get(url, file, resume_size=file.tell(), headers=headers, expected_size=expected, **options)

        _resumed(read_rest)
    if not re.fullmatch("[0-9a-f]{40}|[0-9a-f]{64}", digest):
        return
    hasher = hashlib.sha256() if len(digest) == 64 else hashlib.sha1(b"blob %d\0" % path.stat().st_size)
    if hash_range(path, hasher) != digest:
        path.unlink()
        raise NetworkError(
            f"the download of {what} does not have the pinned hash; check your proxy or the mirror in HF_ENDPOINT"
        )


def _resumed[T](request: Callable[[], T]) -> T:
    """Like :func:`retried`, but also outlast a lost connection. ``http_get`` gives up on one after five seconds."""
    from huggingface_hub import logging
    from huggingface_hub.utils import httpx

    for delay in RETRY_DELAYS:
        try:
            return retried(request)
        except httpx.NetworkError, httpx.TimeoutException, httpx.RemoteProtocolError:
            logging.get_logger().warning(f"The connection to the Hub has failed. Retrying in {delay:.0f} s.")
            time.sleep(delay)
    return retried(request)


def read_range(repository: str, revision: str, name: str, wanted: range, write: Write) -> None:
    """Pass some bytes of a model's file on the Hub to ``write``. A broken connection is resumed."""
    from huggingface_hub import constants, hf_hub_url

    refusal = NetworkError(
        f"{constants.ENDPOINT} does not serve parts of files, which a stage needs; choose another mirror with "
        f"HF_ENDPOINT, or get the whole model with {hf(f'download {repository} --revision {revision}')}"
    )
    with hub_errors(repository):
        read_url_range(hf_hub_url(repository, name, revision=revision), name, wanted, write, refusal)


def read_url_range(url: str, name: str, wanted: range, write: Write, refusal: AtollError) -> None:
    """Do :func:`read_range` for any file, within :func:`hub_errors`. Raises ``refusal`` if the server sends more."""
    from huggingface_hub.file_download import http_get
    from huggingface_hub.utils import build_hf_headers

    class Sink(io.BytesIO):
        left = len(wanted)

        def write(self, data: Any) -> int:
            self.left -= len(data)
            if self.left < 0:
                raise refusal
            write(data)
            return len(data)

        def truncate(self, size: int | None = None) -> int:  # The server has answered a retry with the whole file.
            raise refusal

    def read_rest() -> None:
        rest = {"Range": f"bytes={wanted.stop - sink.left}-{wanted[-1]}", "Accept-Encoding": "identity"}
        http_get(url, sink, headers=build_hf_headers() | rest, expected_size=sink.left, tqdm_class=bar)

    sink = Sink()
    bar = _progress_bar(name, lambda *_: None)
    _resumed(read_rest)


def _progress_bar(name: str, on_progress: OnProgress) -> type:
    """Return a tqdm class that draws nothing and calls ``on_progress``."""
    from huggingface_hub.utils import tqdm

    class Reporter(tqdm):  # type: ignore[misc]
        def __init__(self, *arguments: Any, **options: Any) -> None:
            options.pop("name", None)
            super().__init__(*arguments, **options | {"disable": True})

        def update(self, n: float = 1) -> None:
            self.n += n
            on_progress(name, int(self.n), int(self.total or 0))

    return Reporter


def check_space(folder: Path, size: int, what: str, setting: str = "ATOLL_CACHE") -> None:
    """Raise :class:`DiskFull` unless ``size`` bytes fit into ``folder``, whose location ``setting`` selects."""
    existing = next(path for path in (folder.absolute(), *folder.absolute().parents) if path.exists())
    free = shutil.disk_usage(existing).free
    if size > free:
        raise DiskFull(
            f"{what} needs {size / 1e6:,.0f} MB in {folder}, but only {free / 1e6:,.0f} MB are free; free some space, "
            f"or choose another disk with {setting}"
        )

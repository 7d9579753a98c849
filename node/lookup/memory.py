"""The run that a peer has found at a page. Each page has a file with the address, which ``@FILE`` can read too."""

import hashlib
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AtollError, StateError
from atoll.protocol.base.private_files import make_private_folder
from atoll.protocol.base.state_folder import folder_error, state_home
from atoll.protocol.wire.address import RunAddress, read_address_file


class PageMemory:
    """The file is in the peer's ``state`` folder, or beside the default ones, whose names depend on the run."""

    def __init__(self, page: str, state: Path | None) -> None:
        self._page = page
        self._folder = state_home() if state is None else state
        name = hashlib.sha256(page.encode()).hexdigest()[:16]
        self.file = self._folder / "pages" / f"{name}.address"

    def read(self) -> RunAddress | None:
        """Return the remembered address, if there is one. Raises :class:`StateError` if the file is unusable."""
        try:
            text = read_address_file(self.file)
            return RunAddress.parse(text) if text else None
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            raise folder_error(self._folder, error) from None
        except AtollError, UnicodeDecodeError:
            raise StateError(f"{self.file} is damaged; delete it to accept the run that {self._page} shows") from None

    def write(self, address: RunAddress) -> None:
        self._write_private(self.file, address.with_secret())

    def keep_link(self, link: str) -> Path:
        """Store a link for a service, whose command line appears in logs, and return the file."""
        file = self.file.with_suffix(".link").absolute()
        self._write_private(file, link)
        return file

    def _write_private(self, file: Path, text: str) -> None:
        try:
            make_private_folder(file.parent)
            replace_file(file, f"{text}\n".encode(), durable=True)
        except OSError as error:
            raise folder_error(self._folder, error) from None

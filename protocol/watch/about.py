"""What an organiser publishes about a run. The command line imports this, so it loads nothing heavy."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import harmless, printable, repair_text

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.wire.address import RunAddress

LIMITS = {"description": 2000, "contact": 200, "hardware": 300, "install": 500, "invitation": 4000}
"""The most characters of each option."""
MAX_PLANNED = 300
"""The most characters of :attr:`Recruiting.planned_traffic` that are shown."""


@dataclass(frozen=True)
class Recruiting:
    """What the organiser publishes on the page. Each field but the last is the option of the same name."""

    description: str | None = None
    contact: str | None = None
    hardware: str | None = None
    """What a node needs. By default, the page shows what the present nodes use."""
    install: str | None = None
    """The git URL or archive from which volunteers install atoll. The default is the one that this copy came from."""
    invitation: str | None = None
    """In a run with tickets, the invitation that every visitor may use."""
    planned_traffic: str | None = None
    """What the plan of ``atoll host`` has said of a volunteer's traffic. It is known before any node trains."""

    def check(self, manifest: Manifest | None = None) -> None:
        """Raise :class:`UsageError` if a text is too long, or the URL or the invitation is unusable."""
        from atoll.protocol.wire.ticket import is_public

        for name, most in LIMITS.items():
            if (length := len(getattr(self, name) or "")) > most:
                raise UsageError(f"--{name} takes at most {most:,} characters, found {length:,}; shorten it")
        if self.install and not is_public_url(self.install):
            raise UsageError(
                "--install takes the http(s) URL of a git repository or an archive, without a user name or password, "
                "such as https://example.org/atoll.git"
            )
        if (invited := self.invited()) is not None and manifest is not None:
            if not manifest.access.has_tickets:
                raise UsageError(f"the run {manifest.name} takes no invitations; leave out --invitation")
            if invited.run_id != manifest.first.run_id:
                raise UsageError("--invitation belongs to another run; make one with `atoll ticket issue`")
            assert invited.invitation is not None
            if manifest.access.admit == "earned" and not is_public(invited.invitation.ticket, invited.run_id):
                raise UsageError(
                    "with this --invitation, every visitor would be trusted without an audit; make one with "
                    "`atoll ticket issue ADDRESS --public`"
                )

    def invited(self) -> RunAddress | None:
        """Return the published invitation. Raises :class:`UsageError` if the text is not one that admits nodes."""
        from atoll.protocol.wire.address import RunAddress

        if not self.invitation:
            return None
        address = RunAddress.parse(self.invitation)
        if address.invitation is None or not address.invitation.ticket.uses:
            raise UsageError("--invitation admits no node; make one with `atoll ticket issue ADDRESS --uses 100`")
        return address

    def texts(self) -> dict[str, str | None]:
        """Return the organiser's texts as the API shows them. Only the description may have several lines."""
        lines = "\n".join(repair_text(self.description or "").strip().splitlines())
        return {
            "description": harmless(lines) or None,
            "contact": printable(self.contact or "") or None,
            "hardware": printable(self.hardware or "") or None,
            "planned_traffic": printable(self.planned_traffic or "", MAX_PLANNED) or None,
        }


def is_public_url(url: str) -> bool:
    """Return whether ``url`` is one of http or https, without a user name or password."""
    return re.fullmatch(r"(git\+)?https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d+)?/[!-~]+", url, re.ASCII) is not None


def script_command(model: Mapping[str, object]) -> str:
    """Return the command to suggest for the training script of a ``[model]`` table.

    Volunteers copy it, so it takes from the manifest at most a plain file name: no folder, option or shell syntax.
    """
    last_part = re.split(r"[/\s]", str(model.get("script", "")))[-1]
    is_plain = re.fullmatch(r"\w[\w-]{0,60}\.py", last_part, re.ASCII) is not None
    return f"python {last_part if is_plain else 'train.py'}"

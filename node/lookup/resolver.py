"""Decides which run a URL means, from what its page shows now and what a peer has found there before."""

import contextlib
import shlex
import time
from pathlib import Path

from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import NetworkError, PageDown, PagePrivate, StateError, TicketRefused, UsageError
from atoll.protocol.base.state_folder import default_state, state_home
from atoll.protocol.libp2p.peers import shortcuts
from atoll.protocol.watch.hosted_links import hosted_links
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.private_link import split_link

from . import directions
from .memory import PageMemory
from .page import ShownRun, ask, is_protected, page_url

RETRY_EVERY = 2.0


def join(url: str, state: Path | None, timeout: float) -> RunAddress:
    """Return the address for a peer, and remember it. A first start waits ``timeout`` seconds for the page.

    Raises:
        UsageError: The page shows another run than before. A service is not restarted after this error.
        NetworkError: The page gives no address and none is remembered, or the run needs an invitation.
    """
    page, secret = page_url(url), split_link(url)[1]
    memory = PageMemory(page, state)
    known = memory.read()
    if known is not None and _may_fall_back(known, state, secret):
        shown = _refreshed(page, known, secret)
    else:
        shown = _wait_for(page, timeout, secret)
    if known is not None and shown.address.run_id != known.run_id:
        file = shlex.quote(str(memory.file))
        to_switch = how_to_switch(memory, state)
        if shown.succession is not None:
            to_switch = f"add --follow to `atoll node`, or {to_switch}"
        raise UsageError(
            f"{_other_run(page, known, shown)}. If the organiser has started a new run and you want to join it, "
            f"{to_switch}. To stay in the old one, give @{file} in place of the URL"
        )
    # An invitation has only the public address, so a machine in the server's home needs these directions with it.
    directions.remember(shown.address, state, page, secret)
    if shown.has_tickets and shown.address.invitation is None and not _may_have_badge(shown.address, state):
        raise TicketRefused(
            f"the run at {page} admits only nodes with an invitation, and its page publishes no valid one; ask the "
            "organiser for one, and give that in place of the URL"
        )
    if known is None or known.with_secret() != shown.address.with_secret():
        memory.write(shown.address)
    return shown.address


def look_up(url: str, state: Path | None, *, is_signing: bool) -> RunAddress:
    """Return the address for a command that does not join. Nothing is stored. Raises :class:`NetworkError`."""
    page, secret = page_url(url), split_link(url)[1]
    known = remembered(page, state)
    if known is not None and _may_fall_back(known, state, secret):
        shown = _refreshed(page, known, secret)
    else:
        shown = ask_and_note(page, secret)
    address = shown.address
    if known is not None and address.run_id != known.run_id:
        print_warning(f"{_other_run(page, known, shown)}; this command uses the new one")
    if not is_signing:
        return address
    if not is_protected(page):  # Also with a link: whoever else has it can pose as the page.
        print_warning(
            f"plain http does not prove that the run's servers are {', '.join(address.peer_ids)}; with the owner's "
            "key, prefer https or the full address"
        )
    return RunAddress(address.run_id, address.peers)  # The key replaces a published invitation.


def remembered(url: str, state: Path | None) -> RunAddress | None:
    """Return the run that a peer has joined through a URL, without asking the page."""
    try:
        return PageMemory(page_url(url), state).read()
    except StateError:  # Only a peer needs a usable state folder.
        return None


def ask_and_note(page: str, secret: str | None = None) -> ShownRun:
    """Ask a page, and let this process dial the shortcut that it offers. Raises :class:`NetworkError`."""
    shown = _ask_as_organiser(page) if secret is None else ask(page, secret)
    if shown.shortcut is not None:
        shortcuts.add(shown.shortcut)
    return shown


def _ask_as_organiser(page: str) -> ShownRun:
    """Ask without a link. If the page is private, try those of this user's own servers, which reveals none of them."""
    try:
        return ask(page)
    except PagePrivate:
        for secret in filter(None, (files.stored_secret() for files in hosted_links())):
            with contextlib.suppress(PagePrivate):
                return ask(page, secret)
        raise


def _may_fall_back(known: RunAddress, state: Path | None, secret: str | None) -> bool:
    """Return whether a remembered run stands in for a failed answer. For a link, a link must have led to it."""
    return secret is None or directions.read(known, state).secret is not None


def _may_have_badge(address: RunAddress, state: Path | None) -> bool:
    """Return whether a peer of this machine has used an invitation to the run before, and so needs none now."""
    if state is not None:
        return any(state.glob("tickets-*"))
    return any(state_home().glob(f"*{default_state(address.run_id).name}/tickets-*"))


def _wait_for(page: str, timeout: float, secret: str | None) -> ShownRun:
    """Ask until the page answers, because a node may start before its server or its network."""
    deadline = time.monotonic() + timeout
    is_first_try = True
    while True:
        try:
            return ask_and_note(page, secret)
        except PageDown as error:
            if time.monotonic() + RETRY_EVERY > deadline:
                raise
            if is_first_try:
                print_warning(f"{error}. Trying again for up to {timeout:.0f} s")
        is_first_try = False
        time.sleep(RETRY_EVERY)


def how_to_switch(memory: PageMemory, state: Path | None) -> str:
    """Return what a user must do so that a peer accepts another run at a page."""
    if state is not None:
        return "choose another folder with --state"
    return f"run `rm {shlex.quote(str(memory.file))}` and start again"


def _refreshed(page: str, known: RunAddress, secret: str | None) -> ShownRun:
    """Return what a page shows now, completed by what it has shown before."""
    try:
        shown = ask_and_note(page, secret)
    except NetworkError as error:
        print_warning(f"continuing with run {known.run_id.hex()[:12]} as before, although {error}")
        return ShownRun(known)
    return completed(page, known, shown)


def completed(page: str, known: RunAddress, shown: ShownRun) -> ShownRun:
    """Add to a page's answer what it has shown of the same run before, and warn of new servers."""
    address = shown.address
    if address.run_id != known.run_id:
        return shown
    new_servers = [peer for peer in address.peer_ids if peer not in known.peer_ids]
    if new_servers:
        print_warning(f"{page} lists servers that it did not list before: {', '.join(new_servers)}")
    # A page withdraws an invitation that is used up, although this peer has one of its uses.
    invitation = address.invitation or known.invitation
    return ShownRun(RunAddress(address.run_id, address.peers, invitation), shown.has_tickets)


def _other_run(page: str, known: RunAddress, shown: ShownRun) -> str:
    now = shown.address.run_id.hex()[:12]
    return f"{page} now shows run {now}, but this machine has joined run {known.run_id.hex()[:12]} there"

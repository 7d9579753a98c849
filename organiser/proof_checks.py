"""Verifies what accuses a peer, for ``atoll verify``: the proofs of lies, and the auditor's stored records."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.watch import lies
from atoll.protocol.watch.lies import GetProof, LieRow
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.transport import PeerId, Transport


@dataclass
class Checked:
    """The lies that were proven, and a message for each proof that is invalid."""

    lies: list[LieRow] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)


def check_stored(folder: Path, log: PhaseLog) -> Checked:
    """Verify the proofs in a state folder, which may be in use."""
    checked, chains = Checked(), lies.chains_of(log.known.values())
    for path in lies.proof_paths(folder):
        try:
            lie, proof = lies.read_proof(path)
            lies.confirm(lie, proof, chains, Ed25519Signer.generate())
        except FileNotFoundError:
            pass  # A running peer has just made room for another.
        except (OSError, PeerMisbehaved) as error:
            checked.faults.append(f"{path} is invalid: {error}")
        else:
            checked.lies.append(lie)
    return checked


def check_audit_book(stored: AuditBook, log: PhaseLog) -> tuple[AuditBook, list[str]]:
    """Return the stored records that an auditor of the run has signed, and a message for each of the others."""
    auditors = {phase.manifest.audit.auditor for phase in log.known.values()}
    verifier = Ed25519Signer.generate()
    genuine = []
    faults = []
    for signed in stored.all():
        if signed.auditor in auditors and signed.is_genuine(log.first.run_id, verifier):
            genuine.append(signed)
        else:
            subject = signed.subject or "the auditor's activity"
            faults.append(f"the stored record about {subject} is not signed by an auditor of the run")
    book = AuditBook()
    book.load(encode(genuine))
    return book, faults


async def check_served(transport: Transport, bootstrap: Iterable[PeerId], log: PhaseLog) -> Checked:
    """Download and verify the proofs that the bootstrap peers list. One that is not sent causes a warning."""
    checked, chains = Checked(), lies.chains_of(log.known.values())
    if not any(chain.ruleset.is_checked for chain in chains.values()):
        return checked
    for peer, listed in (await lies.lies_by_peer(transport, dict.fromkeys(bootstrap))).items():
        # Only the phases that lead to the newest one are exchanged, so a rival's proof cannot be checked here.
        for lie in [lie for lie in listed if lie.chain in chains and lie not in checked.lies]:
            try:
                async with lies.requesting(transport, peer, GetProof(lie.peer)) as stream:
                    proof = await lies.receive_proof(stream, chains[lie.chain])
                await transport.offload(lies.confirm, lie, proof, chains, Ed25519Signer.generate())
            except PeerMisbehaved as error:
                checked.faults.append(f"the proof that {peer} holds against {lie.peer} is invalid: {error}")
            except TransportError, TimeoutError:
                print_warning(f"{peer} lists a proof against {lie.peer} and has not sent it, so it was not checked")
            else:
                checked.lies.append(lie)
    return checked

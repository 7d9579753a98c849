"""A machine other than machine 0 of an island. It runs ranks as machine 0 orders, and has no peer, state or data."""

import asyncio
import hashlib
from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from atoll.node.hub.access import cache_home, check_space
from atoll.node.models.config import read_model_table
from atoll.node.models.files import MissingFile, cache_errors, new_file, obtain, stored
from atoll.protocol.base.errors import AtollError, NetworkError, error_named
from atoll.protocol.base.printable import printable
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.libp2p.peers.names import NEXT_ADDRESS_AFTER

from ..trainer.base_supervisor import Log
from ..trainer.channel import Failed
from .local_ranks import LocalRanks, setups_of, working
from .rendezvous import (
    HELLO_TIMEOUT,
    MAX_LINE,
    PIECE,
    REPORT_EVERY,
    Bye,
    Connection,
    File,
    Hello,
    Prepare,
    Prepared,
    Start,
    Stop,
    ToMember,
    Want,
    Welcome,
    interface_of,
    versions,
)
from .world_options import WorldOptions

RETRY_DELAY = 0.5
"""Seconds between two attempts to reach machine 0."""


class Member:
    """Runs this machine's ranks for the node on machine 0.

    Args:
        options: The island's options.
        run: The run id in hexadecimal.
        devices: The device of each rank.
        threads: The CPU threads of each rank. None chooses by the size of the model.
        log: Called with an event's name and fields.
    """

    def __init__(self, options: WorldOptions, run: str, devices: Sequence[str], threads: int | None, log: Log) -> None:
        assert options.endpoint is not None
        assert options.machine is not None
        self._endpoint, self._timeout = options.endpoint, options.timeout
        self._offered = devices
        self._devices = devices
        """Those of the offered devices that worked when the ranks were last prepared."""
        self._threads = threads
        self._log = log
        self._hello = Hello(
            run,
            options.id,
            versions(),
            options.machines,
            options.machine,
            "cpu" if devices[0] == "cpu" else "cuda",
            len(devices),
        )
        self._ranks = LocalRanks()

    async def run(self) -> None:
        """Follow machine 0 until its node ends. A lost connection stops the ranks and is made again.

        Raises:
            NetworkError: Machine 0 cannot be reached within the timeout.
            AtollError: Machine 0 refuses this machine or has failed, or the model cannot be stored here.
        """
        while True:
            connection = await self._connect()
            try:
                bye = await self._follow(connection)
            except OSError as error:
                self._log("warning", {"message": f"machine 0 was lost ({_words(error)}), so the ranks are stopped"})
            else:
                if bye.kind:
                    raise error_named(bye.kind, f"the node on machine 0 has failed: {printable(bye.message)}")
                return
            finally:
                connection.writer.close()
                await self._ranks.stop()
            await asyncio.sleep(RETRY_DELAY)

    async def _connect(self) -> Connection:
        now = asyncio.get_running_loop().time
        deadline, report = now() + self._timeout, now()
        while True:
            try:
                async with asyncio.timeout(min(HELLO_TIMEOUT, max(deadline - now(), 1.0))):
                    return await self._introduce()
            except OSError as error:
                why = _words(error)
            if now() >= deadline:
                raise NetworkError(
                    f"the rendezvous at {self._endpoint} did not complete within {self._timeout:g} s: machine "
                    f"{self._hello.machine} of {self._hello.machines} could not join machine 0 ({why}); start the node "
                    "there with --node-rank 0 and check the firewall, or raise --rdzv-timeout"
                )
            if now() >= report:
                report = now() + REPORT_EVERY
                self._log("island", {"message": f"waiting for machine 0 at {self._endpoint}: {why}"})
            await asyncio.sleep(RETRY_DELAY)

    async def _introduce(self) -> Connection:
        reader, writer = await asyncio.open_connection(
            *self._endpoint, limit=MAX_LINE, happy_eyeballs_delay=NEXT_ADDRESS_AFTER
        )
        try:
            connection = Connection(reader, writer, ToMember)
            connection.send(self._hello)
            answer = await connection.receive()
            if isinstance(answer, Bye) and answer.is_final:
                refusal = f"machine 0 at {self._endpoint} refuses this machine: {printable(answer.message)}"
                raise error_named(answer.kind, refusal)
            if not isinstance(answer, Welcome):
                raise ConnectionError(printable(answer.message) if isinstance(answer, Bye) else "it did not greet")
        except BaseException:
            writer.close()
            raise
        self._log("island", {"message": f"joined machine 0 at {self._endpoint}"})
        return connection

    async def _follow(self, connection: Connection) -> Bye:
        while not isinstance(message := await connection.receive(), Bye):
            if isinstance(message, Prepare):
                try:
                    if bye := await self._fetch_model(message.model, connection):
                        return bye
                except AtollError as error:
                    connection.send(Failed(type(error).__name__, str(error)))
                    raise
                self._devices = await working(self._offered) or self._devices
                connection.send(Prepared(len(self._devices)))
            elif isinstance(message, Start) and message.setup.rank is not None:
                await self._ranks.stop()
                rank = msgspec.structs.replace(
                    message.setup.rank,
                    host=connection.writer.get_extra_info("peername")[0],
                    interface=interface_of(connection.own_address),
                )
                setup = msgspec.structs.replace(message.setup, threads=self._threads)
                await self._ranks.start(setups_of(setup, rank, self._devices), partial(self._report, connection))
                last = rank.number + len(self._devices) - 1
                which = f"ranks {rank.number} to {last}" if last > rank.number else f"rank {last}"
                text = f"running {which} of {rank.size} on {', '.join(dict.fromkeys(self._devices))}"
                self._log("island", {"message": text, "pids": self._ranks.pids})
            elif isinstance(message, Stop):
                await self._ranks.stop()
            else:
                raise ConnectionError("it sent an unexpected message")
        return message

    def _report(self, connection: Connection, failure: Failed) -> None:
        self._log("warning", {"message": failure.message})
        connection.send(failure)

    async def _fetch_model(self, table: dict[str, Any], connection: Connection) -> Bye | None:
        """Copy the files that a rank needs and this machine lacks from machine 0, unless that says goodbye first."""
        for pin in read_model_table(table).pins().values():
            while pin.part in ("config", "weights"):
                try:
                    # Machine 0 has the files of the Hub too, and this machine may have no access to it.
                    await run_in_thread(partial(obtain, pin._replace(repository=None)))
                    break
                except MissingFile as missing:
                    check_space(cache_home(), missing.limit, missing.name)
                    connection.send(Want(missing.digest))
                    if isinstance(answer := await connection.receive(), Bye):
                        return answer
                    if not isinstance(answer, File) or answer.size > missing.limit:
                        raise ConnectionError(f"it did not send {missing.name}") from None
                    await self._receive_file(missing, answer.size, connection.reader)
        return None

    async def _receive_file(self, file: MissingFile, size: int, reader: asyncio.StreamReader) -> None:
        now, digest, done = asyncio.get_running_loop().time, hashlib.sha256(), 0
        report = now()
        with cache_errors(), new_file(stored(file.digest)) as temporary, temporary.open("wb") as out:
            while done < size:
                try:
                    data = await reader.readexactly(min(PIECE, size - done))
                except OSError, EOFError:
                    break
                digest.update(data)
                out.write(data)
                done += len(data)
                if now() >= report or done == size:
                    report = now() + REPORT_EVERY
                    self._log("download", {"file": file.name, "done": done, "total": size})
            if digest.hexdigest() != file.digest:
                raise NetworkError(
                    f"machine 0 sent {done:,} of the {size:,} bytes of {file.name}, and they are not the pinned file; "
                    "start the node on this machine again"
                )


def _words(error: OSError) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "nothing listens there"
    return error.strerror or str(error) or "no answer"

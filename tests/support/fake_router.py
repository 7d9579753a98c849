"""Stands in for a router's UPnP service, so that no test searches the machine's own network."""

from types import SimpleNamespace

from async_upnp_client.exceptions import UpnpActionError, UpnpConnectionError

from atoll.protocol.libp2p.nat import router

INSIDE = "192.168.1.2"


class FakeRouter:
    """``table`` maps each outside port to the inside address, the port and the lease."""

    def __init__(self, monkeypatch, outside="11.0.0.1"):
        self.outside = outside
        self.table = {}
        self.refusal = None
        self.has_leases = True
        self.is_down = False
        self.searches = 0
        self.additions = 0
        self._starts = 0
        monkeypatch.setattr(router, "find_router", self._find)

    def restart(self, outside):
        self._starts += 1
        self.outside = outside
        self.table.clear()

    async def _find(self):
        self.searches += 1
        started = self._starts

        def action(name):
            async def async_call(**arguments):
                if self.is_down or started != self._starts:
                    raise UpnpConnectionError
                return getattr(self, f"_{name}")(SimpleNamespace(**arguments)) or {}

            return SimpleNamespace(async_call=async_call)

        return router.Router(SimpleNamespace(action=action), INSIDE)

    def _GetExternalIPAddress(self, _):
        return {"NewExternalIPAddress": self.outside}

    def _GetSpecificPortMappingEntry(self, asked):
        if asked.NewExternalPort not in self.table:
            raise UpnpActionError(error_code=714)
        client, port, _ = self.table[asked.NewExternalPort]
        return {"NewInternalClient": client, "NewInternalPort": port}

    def _AddPortMapping(self, asked):
        if self.refusal is not None:
            raise UpnpActionError(error_code=self.refusal, error_desc="no\x1b[2J")
        if self.table.get(asked.NewExternalPort, [INSIDE])[0] != INSIDE:
            raise UpnpActionError(error_code=718)
        if asked.NewLeaseDuration and not self.has_leases:
            raise UpnpActionError(error_code=725)
        self.additions += 1
        self.table[asked.NewExternalPort] = asked.NewInternalClient, asked.NewInternalPort, asked.NewLeaseDuration

    def _DeletePortMapping(self, asked):
        self.table.pop(asked.NewExternalPort, None)

"""Stands in for a router's UPnP service, so that no test searches the machine's own network."""

from types import SimpleNamespace

from async_upnp_client.exceptions import UpnpActionError, UpnpConnectionError

from atoll.protocol.libp2p.nat import router

INSIDE = "192.168.1.2"


class FakeRouter:
    """``table`` maps each outside port to the inside address, the port and the lease, and ``labels`` to its name."""

    def __init__(self, monkeypatch, outside="11.0.0.1"):
        self.outside = outside
        self.table = {}
        self.labels = {}
        self.inside = INSIDE
        self.refusal = None
        self.lease_refusal = None
        self.on_repeat = "same host"
        """Which existing entries a request replaces: "any", "none", or those of the "same host"."""
        self.is_secure = False
        """Whether only the address in an entry may remove it, as in miniupnpd's secure mode."""
        self.keeps_labels = True
        self.lists_entries = True
        self.is_down = False
        self.searches = 0
        self.additions = 0
        self._starts = 0
        monkeypatch.setattr(router, "find_router", self._find)
        monkeypatch.setattr(router, "source_address", lambda host: self.inside)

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

        return router.Router(SimpleNamespace(action=action), "192.168.1.1")

    def _GetExternalIPAddress(self, _):
        return {"NewExternalIPAddress": self.outside}

    def _GetSpecificPortMappingEntry(self, asked):
        if not self.lists_entries or asked.NewExternalPort not in self.table:
            raise UpnpActionError(error_code=714)
        client, port, _ = self.table[asked.NewExternalPort]
        label = self.labels.get(asked.NewExternalPort, "")
        return {"NewInternalClient": client, "NewInternalPort": port, "NewPortMappingDescription": label}

    def _AddPortMapping(self, asked):
        if self.refusal is not None:
            raise UpnpActionError(error_code=self.refusal, error_desc="no\x1b[2J")
        if asked.NewLeaseDuration and self.lease_refusal is not None:
            raise UpnpActionError(error_code=self.lease_refusal)
        holder, *_ = self.table.get(asked.NewExternalPort, [None])
        may_replace = {"any": True, "none": False, "same host": holder == asked.NewInternalClient}[self.on_repeat]
        if holder is not None and not may_replace:
            raise UpnpActionError(error_code=718)
        self.additions += 1
        self.table[asked.NewExternalPort] = asked.NewInternalClient, asked.NewInternalPort, asked.NewLeaseDuration
        self.labels[asked.NewExternalPort] = asked.NewPortMappingDescription if self.keeps_labels else "UPnP"

    def _DeletePortMapping(self, asked):
        if self.is_secure and self.table.get(asked.NewExternalPort, [self.inside])[0] != self.inside:
            raise UpnpActionError(error_code=606)
        self.table.pop(asked.NewExternalPort, None)

"""A local imitation of the Hub's routes for uploading a model, with Git LFS for the weights."""

from __future__ import annotations

import base64
import hashlib
import json
import re
from urllib.parse import unquote, urlsplit

from .mock_hub import COMMIT, MockHub, _Handler

USER, TOKEN = "reef", "hf_writes"


class UploadHub(MockHub):
    """Accepts uploads to the models of :data:`USER`. ``models`` has the files of each repository by name."""

    def __init__(self):
        super().__init__({})
        self.RequestHandlerClass = _UploadHandler
        self.models, self.private, self.blobs, self.messages = {}, set(), {}, []


class _UploadHandler(_Handler):
    def answer(self, status, body=b"", headers=(), length=None):
        self.command = "GET"  # The base class sends a body only for these.
        super().answer(status, body, headers, length)

    def content(self):
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def do_GET(self):
        hub, found = self.server, re.match(r"/api/models/([^/]+/[^/]+)(/tree)?", urlsplit(self.path).path)
        if found is None or found[1] not in hub.models:
            return self.answer(404, headers={"X-Error-Code": "RepoNotFound"})
        files = hub.models[found[1]]
        if found[2]:
            return self.answer(200, [{"type": "file", "path": name, "size": 1, "oid": COMMIT} for name in files])
        return self.answer(200, {"id": found[1], "sha": COMMIT, "private": found[1] in hub.private})

    def do_PUT(self):
        data = self.content()
        self.server.blobs[hashlib.sha256(data).hexdigest()] = data
        self.answer(int(self.server.faults.pop()) if self.server.faults else 200)

    def do_POST(self):
        hub, path, data = self.server, unquote(urlsplit(self.path).path), self.content()
        if self.headers.get("Authorization") != f"Bearer {TOKEN}":
            return self.answer(401, {"error": "Invalid credentials"})
        if path == "/api/repos/create":
            return self.create(json.loads(data))
        if path == "/api/validate-yaml":
            return self.answer(200, {"errors": [], "warnings": []})
        if "/preupload/" in path:
            modes = {
                one["path"]: "lfs" if "safetensors" in one["path"] else "regular" for one in json.loads(data)["files"]
            }
            files = [{"path": name, "uploadMode": mode, "shouldIgnore": False} for name, mode in modes.items()]
            return self.answer(200, {"files": files})
        if path.endswith("/info/lfs/objects/batch"):
            actions = {"actions": {"upload": {"href": f"{hub.endpoint}/lfs"}}}
            return self.answer(200, {"objects": [one | actions for one in json.loads(data)["objects"]]})
        return self.commit(re.fullmatch("/api/models/(.+)/commit/main", path)[1], data)

    def create(self, request):
        hub, name = self.server, f"{request['organization'] or USER}/{request['name']}"
        if not name.startswith(f"{USER}/"):
            return self.answer(403, {"error": "You don't have the rights to create a model under this namespace"})
        is_new = name not in hub.models
        hub.models.setdefault(name, {})
        if is_new and (request.get("private") or request.get("visibility") == "private"):
            hub.private.add(name)
        return self.answer(200 if is_new else 409, {"url": f"{hub.endpoint}/{name}"})

    def commit(self, name, data):
        hub, files = self.server, self.server.models[name]
        for line in map(json.loads, data.splitlines()):
            kind, value = line["key"], line["value"]
            if kind == "header":
                hub.messages.append(value["summary"])
            elif kind == "deletedFile":
                del files[value["path"]]
            else:
                files[value["path"]] = base64.b64decode(value["content"]) if kind == "file" else hub.blobs[value["oid"]]
        return self.answer(200, {"commitUrl": f"{hub.endpoint}/{name}/commit/{COMMIT}", "commitOid": COMMIT})

"""A local imitation of the Hub's routes for uploading a model, with Git LFS for the weights."""

import base64
import contextlib
import hashlib
import json
import math
import re
import uuid
from collections import defaultdict
from urllib.parse import parse_qs, unquote, urlsplit

import yaml

from .mock_hub import MockHub, _Handler, _hashes

USER, TOKEN = "reef", "hf_writes"
FULL = "Private repository storage limit reached, please upgrade your plan"
EXPIRED = "The access token has expired"
LICENSES = {"apache-2.0", "mit", "bsd-3-clause", "cc-by-4.0", "cc-by-nc-4.0", "gemma", "llama3.2", "other", "unknown"}
"""A few of the identifiers that the Hub accepts."""
COMMITS_PER_PAGE = 5
DATE = "2026-01-01T00:00:00.000Z"


class Commit(dict):
    """The files at a commit."""

    def __init__(self, files, title, description=""):
        super().__init__(files)
        self.id = uuid.uuid4().hex.ljust(40, "0")
        self.title = title
        self.description = description


class UploadHub(MockHub):
    """Accepts uploads to the models of :data:`USER`.

    For each repository by name, ``models`` has the newest files, ``tags`` the :class:`Commit` of each tag, and
    ``stored`` the names of the large files of all commits by their hashes. A test's change to ``models`` becomes a
    commit by the owner.
    """

    def __init__(self):
        super().__init__({})
        self.RequestHandlerClass = _UploadHandler
        self.models, self.private, self.blobs, self.messages = {}, set(), {}, []
        self.token = TOKEN
        self.tags, self.stored = defaultdict(dict), defaultdict(dict)
        self.history = defaultdict(lambda: [Commit({}, "initial commit")])
        self.expired = set()
        self.quota = math.inf
        """The bytes that the large files of all commits and repositories may have."""
        self.may_delete = True
        self.on_transfer = lambda: None

    def renew(self, token):
        """Let the present token expire, and accept another."""
        self.expired.add(self.token)
        self.token = token

    def commit(self, name, files, title="Update by the owner", description=""):
        """Make ``files`` the whole content of a repository, and return the commit."""
        self.models[name] = dict(files)
        self.history[name].append(Commit(files, title, description))
        for path, data in files.items():
            if _is_large(path):
                self.blobs[_hashes(data)[1]] = data
                self.stored[name].setdefault(_hashes(data)[1], path)
        return self.history[name][-1]

    def at(self, name, revision="main"):
        """Return the commit with a name or an id, or None."""
        if self.models[name] != self.history[name][-1]:
            self.commit(name, self.models[name])
        commits = {commit.id: commit for commit in self.history[name]}
        commits |= {commit.id[::-1]: commit for commit in self.tags[name].values()}  # The ids of the tags themselves.
        return (commits | self.tags[name] | {"main": self.history[name][-1]}).get(revision)

    def used(self):
        return sum(len(self.blobs[digest]) for stored in self.stored.values() for digest in stored)


def card_errors(text):
    """Return the Hub's objections to the header of a model card."""
    found = re.match(r"---\n(.*?)\n---", text, re.DOTALL)
    try:
        header = yaml.safe_load(found[1]) if found else {}
    except yaml.YAMLError as error:
        return [str(error)]
    repository = r"\w[\w.-]*(/\w[\w.-]*)?"
    forms = {
        "license": "|".join(map(re.escape, LICENSES)),
        "license_name": r"[a-z0-9.-]+",
        "license_link": r"https://\S+|LICENSE(\.md)?",
        "base_model": repository,
        "datasets": repository,
    }
    errors = []
    for key, form in forms.items():
        values = header.get(key, [])
        for value in values if isinstance(values, list) else [values]:
            if not isinstance(value, str) or not re.fullmatch(form, value):
                errors.append(f'"{key}" with value "{value}" is not valid')
    return errors


@contextlib.contextmanager
def logged_in(monkeypatch, tmp_path):
    """Yield an :class:`UploadHub`, to which this process may write."""
    from huggingface_hub import constants

    with UploadHub() as server:
        monkeypatch.setattr(constants, "ENDPOINT", server.endpoint)
        template = server.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", True)
        monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(tmp_path / "token"))
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        yield server


class _UploadHandler(_Handler):
    def answer(self, status, body=b"", headers=(), length=None):
        if self.command != "HEAD":
            self.command = "GET"  # The base class sends a body only for these.
        super().answer(status, body, headers, length)

    def content(self):
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def refuse(self, status, words):
        self.answer(status, {"error": words}, {"X-Error-Message": words})

    def is_refused(self):
        """Refuse a request without the valid token."""
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        if token == self.server.token:
            return False
        self.refuse(401, EXPIRED if token in self.server.expired else "Invalid credentials")
        return True

    def do_GET(self):
        hub, path = self.server, unquote(urlsplit(self.path).path)
        found = re.fullmatch(r"(?:/api/models)?/([^/]+/[^/]+)/?([^/]*)/?(.*)", path)
        if found is None or found[1] not in hub.models:
            return super().do_GET()  # It may be a data set.
        name, route, rest = found.groups()
        needs_token = name in hub.private or route in ("auth-check", "lfs-files", "xet-write-token")
        if needs_token and self.is_refused():
            return None
        revision, _, file = rest.partition("/")
        commit = hub.at(name, revision if route in ("tree", "resolve", "revision") else "main")
        if commit is None:
            return self.answer(404, headers={"X-Error-Code": "RevisionNotFound"})
        if route == "xet-write-token" and hub.used() >= hub.quota:  # Only this refusal of Xet is imitated.
            return self.refuse(403, FULL)
        if route == "tree":
            return self.answer(200, [_entry(*file) for file in commit.items()])
        if route == "commits":
            return self.list_commits(name)
        if route == "refs":  # An annotated tag has an id of its own.
            tags = hub.tags[name]
            refs = [{"name": tag, "ref": f"refs/tags/{tag}", "targetCommit": tags[tag].id[::-1]} for tag in tags]
            main = {"name": "main", "ref": "refs/heads/main", "targetCommit": commit.id}
            return self.answer(200, {"branches": [main], "tags": refs, "converts": [], "pullRequests": []})
        if route == "lfs-files":
            more = {"oid": commit.id, "pushedAt": DATE}
            stored = hub.stored[name]
            files = [{"fileOid": key, "filename": stored[key], "size": len(hub.blobs[key])} | more for key in stored]
            return self.answer(200, files)
        if route == "resolve":
            data = commit.get(file)
            if data is None or (_is_large(file) and _hashes(data)[1] not in hub.stored[name]):
                return self.answer(404, headers={"X-Error-Code": "EntryNotFound"})
            return self.answer(200, data, {"X-Repo-Commit": commit.id, "ETag": _hashes(data)[1]})
        return self.answer(200, {"id": name, "sha": commit.id, "private": name in hub.private})

    do_HEAD = do_GET

    def list_commits(self, name):
        url = urlsplit(self.path)
        start = int(parse_qs(url.query).get("cursor", ["0"])[0])
        end = start + COMMITS_PER_PAGE
        commits = [
            {"id": commit.id, "title": commit.title, "message": commit.description, "authors": [], "date": DATE}
            for commit in reversed(self.server.history[name])
        ]
        link = {"Link": f'<{self.server.endpoint}{url.path}?cursor={end}>; rel="next"'}
        self.answer(200, commits[start:end], link if end < len(commits) else {})

    def do_DELETE(self):
        if not self.is_refused():
            name, tag = re.fullmatch("/api/models/(.+)/tag/(.+)", unquote(self.path)).groups()
            del self.server.tags[name][tag]
            self.answer(200, {})

    def do_PUT(self):
        data = self.content()
        self.server.blobs[hashlib.sha256(data).hexdigest()] = data
        self.server.on_transfer()
        self.answer(int(self.server.faults.pop()) if self.server.faults else 200)

    def do_POST(self):
        hub, path, data = self.server, unquote(urlsplit(self.path).path), self.content()
        if self.is_refused():
            return None
        if path == "/api/repos/create":
            return self.create(json.loads(data))
        if path == "/api/validate-yaml":
            errors = [{"message": error} for error in card_errors(json.loads(data)["content"])]
            return self.answer(400 if errors else 200, {"errors": errors, "warnings": []})
        if "/preupload/" in path:
            modes = {one["path"]: "lfs" if _is_large(one["path"]) else "regular" for one in json.loads(data)["files"]}
            files = [{"path": name, "uploadMode": mode, "shouldIgnore": False} for name, mode in modes.items()]
            return self.answer(200, {"files": files})
        if path.endswith("/info/lfs/objects/batch"):
            if hub.used() + sum(file["size"] for file in json.loads(data)["objects"]) > hub.quota:
                return self.refuse(403, FULL)
            actions = {"actions": {"upload": {"href": f"{hub.endpoint}/lfs"}}}
            return self.answer(200, {"objects": [one | actions for one in json.loads(data)["objects"]]})
        if found := re.fullmatch("/api/models/(.+)/tag/(.+)", path):
            tags, tag = hub.tags[found[1]], json.loads(data)["tag"]
            if tag in tags:
                return self.answer(409, {"error": "The tag exists"})
            tags[tag] = hub.at(found[1], found[2])
            return self.answer(200, {})
        if found := re.fullmatch("/api/models/(.+)/lfs-files/batch", path):
            if not hub.may_delete:
                return self.refuse(403, "Deleting files is not allowed")
            for digest in json.loads(data)["deletions"]["sha"]:
                del hub.stored[found[1]][digest]
            return self.answer(200, {})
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
        hub = self.server
        parent = hub.at(name)
        files = dict(parent)
        first, *changes = map(json.loads, data.splitlines())
        header = first["value"]
        if header.get("parentCommit", parent.id) != parent.id:
            return self.refuse(412, "A commit has happened since")
        for line in changes:
            kind, value = line["key"], line["value"]
            if kind == "deletedFile":
                del files[value["path"]]
            else:
                files[value["path"]] = base64.b64decode(value["content"]) if kind == "file" else hub.blobs[value["oid"]]
        hub.messages.append(header["summary"])
        commit = hub.commit(name, files, header["summary"], header["description"])
        return self.answer(200, {"commitUrl": f"{hub.endpoint}/{name}/commit/{commit.id}", "commitOid": commit.id})


def _is_large(name):
    return name.endswith(".safetensors")


def _entry(name, data):
    entry = {"type": "file", "path": name, "size": len(data), "oid": _hashes(data)[0]}
    if _is_large(name):
        entry["lfs"] = {"oid": hashlib.sha256(data).hexdigest(), "size": len(data), "pointerSize": 1}
    return entry

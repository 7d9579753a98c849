"""A local imitation of the parts of the Hugging Face Hub's HTTP API that huggingface_hub uses for downloads."""

import functools
import hashlib
import json
import re
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, quote, unquote, urlsplit

NAME = "reef/corpus"
MODEL = "reef/model"
COMMIT = "c0" * 20
ALLOWANCE = "The monthly download allowance of this account is used up."
PAGE = 2
BLOCK = 1 << 16
REFUSALS = {
    "gated": (403, {"X-Error-Code": "GatedRepo"}),
    "deleted": (404, {"X-Error-Code": "RepoNotFound"}),
    "missing": (404, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": COMMIT}),
    "disabled": (403, {"X-Error-Message": "Access to this resource is disabled."}),
    "allowance": (402, {"X-Error-Code": "EgressLimitReached", "X-Error-Message": ALLOWANCE}),
}


@functools.lru_cache(maxsize=256)
def _hashes(data):
    return hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest(), hashlib.sha256(data).hexdigest()


class MockHub(ThreadingHTTPServer):
    """Serves the ``files`` of the data set :data:`NAME`, and the ``model_files`` of :data:`MODEL`.

    ``faults`` lists what the storage does with the next downloads: a status, "cut", "drop" or "corrupt".
    """

    def __init__(self, files, model_files=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.files, self.faults, self.downloads = files, [], []
        self.is_gated, self.card, self.throttled_pages = False, None, 0
        self.masks_hashes = False
        self.model_files = model_files or {}
        self.refusals = {}
        """For a repository or a file's name, why the Hub refuses it: a key of :data:`REFUSALS`."""
        self.starts = []
        """The first byte that each download has asked for."""
        self.sent = 0
        """The bytes of all downloads."""
        self.requests = []
        """The path of every request, whatever its method."""
        self.xet_requests = 0
        self.rate = None
        """The bytes per second of each download, or None for no limit."""
        self.endpoint = f"http://127.0.0.1:{self.server_port}"

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *exception):
        self.shutdown()
        self.server_close()

    def handle_error(self, request, address):
        if not isinstance(sys.exception(), ConnectionError):  # A client may be stopped during a download.
            super().handle_error(request, address)

    def entry(self, name):
        data = (self.files | self.model_files)[name]
        oid, sha256 = _hashes(data)
        lfs = {"oid": sha256, "size": len(data), "pointerSize": 130}
        if self.masks_hashes:
            lfs["oid"] = "*" * 64
        is_large = name.endswith((".gz", ".parquet", ".safetensors"))
        return {"type": "file", "path": name, "size": len(data), "oid": oid} | ({"lfs": lfs} if is_large else {})


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *arguments):
        pass

    def parse_request(self):
        is_valid = super().parse_request()
        if is_valid:
            self.server.requests.append(urlsplit(self.path).path)
        return is_valid

    def answer(self, status, body=b"", headers=(), length=None):
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for name, value in {"Content-Length": length or len(body), **dict(headers)}.items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command == "GET":
            for start in range(0, len(body), BLOCK):
                if self.server.rate:
                    time.sleep(min(BLOCK, len(body) - start) / self.server.rate)
                self.wfile.write(body[start : start + BLOCK])

    def do_GET(self):
        hub, url = self.server, urlsplit(self.path)
        path = unquote(url.path)
        for name, why in list(hub.refusals.items()):
            is_concerned = "/resolve/" in path or why == "deleted"  # Anybody may list a gated repository.
            if is_concerned and f"/{name}/" in f"{path}/":
                return self.answer(REFUSALS[why][0], headers=REFUSALS[why][1])
        if re.fullmatch(f"/api/models/{MODEL}(/revision/(main|{COMMIT}))?", path):
            siblings = [{"rfilename": name, "size": len(data)} for name, data in hub.model_files.items()]
            return self.answer(200, {"id": MODEL, "sha": COMMIT, "siblings": siblings})
        if match := re.fullmatch(f"/{MODEL}/resolve/{COMMIT}/(.+)", path):
            return self.resolve_model(match[1])
        if path.startswith("/xet/"):
            hub.xet_requests += 1
            return self.answer(403)
        if re.fullmatch(f"/api/datasets/{NAME}(/revision/(main|{COMMIT}))?", path):
            return self.answer(200, {"id": NAME, "sha": COMMIT, "cardData": hub.card, "gated": hub.is_gated and "auto"})
        if match := re.fullmatch(f"/api/datasets/{NAME}/tree/{COMMIT}/?(.*)", path):
            start = int(parse_qs(url.query).get("cursor", ["0"])[0])
            if start and hub.throttled_pages:
                hub.throttled_pages -= 1
                return self.answer(429, headers={"Retry-After": 0})
            names = [None, *(name for name in sorted(hub.files) if name.startswith(match[1]))]
            folder = {"type": "directory", "path": "data", "oid": "0" * 40}
            entries = [folder if name is None else hub.entry(name) for name in names[start : start + PAGE]]
            link = {"Link": f'<{hub.endpoint}{url.path}?cursor={start + PAGE}>; rel="next"'}
            return self.answer(200, entries, link if start + PAGE < len(names) else {})
        if match := re.fullmatch(f"/datasets/{NAME}/resolve/{COMMIT}/(.+)", path):
            if hub.is_gated:
                return self.answer(403, headers={"X-Error-Code": "GatedRepo"})
            return self.answer(302, headers={"Location": f"/cdn/{quote(match[1])}", "X-Repo-Commit": COMMIT})
        if path.startswith("/cdn/"):
            return self.download(path.removeprefix("/cdn/"))
        return self.answer(404, headers={"X-Error-Code": "RepoNotFound"})

    do_HEAD = do_GET

    def resolve_model(self, name):
        """Redirect to the storage, and offer a large file by Xet too, as the Hub does."""
        hub = self.server
        if name not in hub.model_files:
            return self.answer(REFUSALS["missing"][0], headers=REFUSALS["missing"][1])
        entry = hub.entry(name)
        headers = {"Location": f"/cdn/{quote(name)}", "X-Repo-Commit": COMMIT, "X-Linked-Size": entry["size"]}
        headers["X-Linked-ETag"] = f'"{entry.get("lfs", entry)["oid"]}"'
        if "lfs" in entry:
            headers |= {"X-Xet-Hash": "ab" * 32, "X-Xet-Refresh-Route": f"{hub.endpoint}/xet/token"}
        return self.answer(302, headers=headers)

    def download(self, name):
        hub = self.server
        data = (hub.files | hub.model_files)[name]
        if self.command == "HEAD":
            return self.answer(200, data, {"ETag": hub.entry(name)["oid"]})
        fault = hub.faults.pop(0) if hub.faults else None
        first, _, last = self.headers.get("Range", "bytes=0-")[6:].partition("-")
        start, stop = int(first), int(last) + 1 if last else len(data)
        hub.downloads.append(name)
        hub.starts.append(start)
        if fault == "drop":
            return None
        if fault in ("403", "429", "503"):
            return self.answer(int(fault), headers={"Retry-After": 0})
        body = (bytes(len(data)) if fault == "corrupt" else data)[start:stop]
        hub.sent += len(body)
        headers = {"Content-Range": f"bytes {start}-{stop - 1}/{len(data)}"} if start or last else {}
        return self.answer(
            206 if headers else 200, body[: len(body) // 2] if fault == "cut" else body, headers, len(body)
        )

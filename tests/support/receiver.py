"""A webhook on loopback that records the notifications which it gets."""

import contextlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Queue

SECRET = "s3cret-t0ken"


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        server = self.server
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"]))) | {"path": self.path}
        server.may_answer.wait()
        status = server.statuses.pop(0) if server.statuses else server.judge(message)
        if status == 200:
            server.messages.append(message)
            server.arrived.put(message)
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *arguments):
        pass


@contextlib.contextmanager
def receiver():
    """Yield a server with ``url``, its ``messages``, a queue ``arrived`` of them, and ``statuses`` to answer first."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.url = f"http://127.0.0.1:{server.server_port}/hooks/{SECRET}"
        server.messages, server.arrived, server.statuses, server.may_answer = [], Queue(), [], threading.Event()
        server.may_answer.set()
        server.judge = lambda message: 200
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.may_answer.set()
            server.shutdown()
            thread.join()

"""Opens pages in headless Chromium, and starts monitor processes for generated runs."""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import urllib.request

import msgspec

from atoll.protocol.status.options import url_of
from atoll.protocol.status.updates import Settings
from atoll.protocol.wire.private_link import split_link, view_token

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
PLAIN_HOST = "reef.test"
"""It leads to 127.0.0.1, but a page there is no secure context, like one that is served over plain http."""
# Chromium may resolve no other name, so a page that needs the internet fails.
RULES = f"MAP {PLAIN_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
FLAGS = ["--disable-gpu", "--disable-quic", "--no-proxy-server", f"--host-resolver-rules={RULES}"]


@contextlib.contextmanager
def chromium():
    """Yield a Playwright browser."""
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        with contextlib.closing(browser):
            yield browser


def open_page(browser, url, **options):
    """Return a page, and the list in which its errors, dialogs and requests to other hosts are collected."""
    page, problems = browser.new_page(**options), []
    page.set_default_timeout(60_000)
    page.on("pageerror", lambda error: problems.append(str(error)))
    page.on("dialog", lambda dialog: (problems.append(dialog.message), dialog.dismiss()))
    page.on("console", lambda message: message.type == "error" and problems.append(message.text))
    page.on("request", lambda request: request.url.startswith(url.partition("#")[0]) or problems.append(request.url))
    page.goto(url)
    return page, problems


def copied(page, button):
    """Press a Copy button, and return what the clipboard pastes."""
    page.click(button)
    page.evaluate("document.body.append(document.createElement('textarea'))")
    page.press("textarea", "Control+V")
    text = page.input_value("textarea")
    page.evaluate("document.querySelector('textarea').remove()")
    return text


def fetch(url, link=""):
    """Return the body of a URL on this machine as text, without using a proxy. ``link`` opens a private page."""
    secret = split_link(link)[1]
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {view_token(secret)}"} if secret else {})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        return response.read().decode()


class MonitorProcess:
    """A monitor process on a free loopback port, which is fed by the caller instead of by a peer."""

    def __init__(self, run, folder, env=None, **settings):
        self.channel, theirs = socket.socketpair()
        with theirs, socket.create_server(("127.0.0.1", 0)) as listener:
            self.url = url_of(listener)
            self.popen = subprocess.Popen(
                [sys.executable, "-m", "atoll.bootstrap.monitor.process"],
                stdin=theirs,
                pass_fds=[listener.fileno()],
                env=os.environ | (env or {}),
            )
            self.send(Settings(run, os.fsencode(folder), "peer", listener.fileno(), **settings))
        self.notices = b""

    def send(self, message):
        self.channel.sendall(msgspec.json.encode(message) + b"\n")

    def __enter__(self):
        return self

    def __exit__(self, *error):
        with self.popen, self.channel, self.channel.makefile("rb") as notices:
            try:
                self.channel.shutdown(socket.SHUT_WR)
                self.popen.wait(120)
                self.notices = notices.read()
            finally:
                self.popen.kill()

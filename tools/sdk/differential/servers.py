"""The three servers. The processes listen on loopback, and end with the `ExitStack` that they were started in."""

import asyncio
import importlib
import json
import logging
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from typing import Protocol
from urllib.parse import urlsplit

from .model import Json, Response

HEADERS = {
    "content-type": "application/x-amz-json-1.0",
    "x-amz-date": "20260101T000000Z",
    # No server verifies it, but Dynoxide checks its form.
    "authorization": "AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/dynamodb/aws4_request, SignedHeaders=host, Signature=0",
}
STREAM_OPERATIONS = {"ListStreams", "DescribeStream", "GetShardIterator", "GetRecords"}
TIMEOUT_SECONDS = 60


def target(operation: str) -> str:
    return f"DynamoDB{'Streams' if operation in STREAM_OPERATIONS else ''}_20120810.{operation}"


class Server(Protocol):
    name: str

    def call(self, operation: str, body: Json) -> Response: ...


def require(server: Server, operation: str, body: Json) -> Json:
    response = server.call(operation, body)
    if response.status != 200:
        raise RuntimeError(f"{server.name} rejects {operation} {body}: {response.body}")
    return response.body


class HttpServer:
    """One keep-alive connection. `http.client` would take more CPU time than the servers do."""

    def __init__(self, stack: ExitStack, name: str, port: int) -> None:
        self.name = name
        self.socket = stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS))
        self.reader = stack.enter_context(self.socket.makefile("rb"))
        self.head = f"POST / HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\n" + "".join(
            f"{name}: {value}\r\n" for name, value in HEADERS.items()
        )

    def call(self, operation: str, body: Json) -> Response:
        text = json.dumps(body)
        self.socket.sendall(
            f"{self.head}x-amz-target: {target(operation)}\r\ncontent-length: {len(text)}\r\n\r\n{text}".encode()
        )
        status_line = self.reader.readline()
        if not status_line:
            raise ConnectionError(f"{self.name} closed the connection at {operation} {text[:2000]}")
        length = 0
        while line := self.reader.readline().strip().lower():
            if line.startswith(b"content-length:"):
                length = int(line.split(b":")[1])
        return Response(int(status_line.split()[1]), json.loads(self.reader.read(length) or "{}"))


class Ministack:
    """Calls Ministack's DynamoDB modules in this process. Its server would start dozens of other services."""

    name = "Ministack"

    def __init__(self, stack: ExitStack) -> None:
        logging.disable()  # It logs every expression that it rejects.
        self.module = importlib.import_module("ministack.services.dynamodb")
        self.streams_module = importlib.import_module("ministack.services.dynamodb_streams")
        self.loop = stack.enter_context(asyncio.Runner()).get_loop()

    def call(self, operation: str, body: Json) -> Response:
        module = self.streams_module if operation in STREAM_OPERATIONS else self.module
        handler = module.handle_request(
            "POST", "/", HEADERS | {"x-amz-target": target(operation)}, json.dumps(body).encode(), {}
        )
        try:
            status, _, text = self.loop.run_until_complete(handler)
        except Exception as error:  # Its server, too, turns any exception into status 500.
            return Response(500, {"__type": "InternalError", "message": repr(error)})
        return Response(status, json.loads(text or "{}"))


def spawn(stack: ExitStack, *command: str, stderr: int | None = None) -> subprocess.Popen[str]:
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr, text=True))
    stack.callback(process.kill)
    return process


def start_forebay(stack: ExitStack, binary: str, nodes: int, directory: str) -> Server:
    data = stack.enter_context(tempfile.TemporaryDirectory(dir=directory))
    options = [
        "--nodes",
        str(nodes),
        "--native",
        "127.0.0.1:0",
        "--http",
        "off",
        "--memory",
        "256MiB",
        "--log",
        "64MiB",
        "--no-pin",
    ]
    process = spawn(stack, binary, "dev", "--data", f"{data}/data", *options)
    assert process.stdout
    _, found, url = process.stdout.readline().partition("dynamodb=")
    if not found:
        raise RuntimeError("forebay dev did not start")
    return HttpServer(stack, "Forebay", urlsplit(url.split()[0]).port or 80)


def start_dynoxide(stack: ExitStack, binary: str) -> Server:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    process = spawn(stack, binary, "serve", "--host", "127.0.0.1", "--port", str(port), stderr=subprocess.DEVNULL)
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        try:
            return HttpServer(stack, "Dynoxide", port)
        except ConnectionRefusedError:
            time.sleep(0.05)
    raise RuntimeError("dynoxide did not start")

"""Ministack's DynamoDB and Streams modules on a loopback port. Its own server would start dozens of other services."""

import json
import logging
import re
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import boto3
import support  # noqa: F401 (it keeps the SDK from looking for real credentials)
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from differential.servers import Ministack

KEY = Credentials("temporary", "made-up", "made-up-token")


def variables(end):
    """The key for one end of a copy."""
    names = ["ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN"]
    return {f"{end}_AWS_{name}": value for name, value in zip(names, [KEY.access_key, KEY.secret_key, KEY.token])}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def is_signed(self, body):
        """Whether botocore computes the same signature."""
        names, signature = re.search(r"SignedHeaders=(.*), Signature=(.*)", self.headers["Authorization"]).groups()
        request = AWSRequest("POST", self.server.url + self.path, {it: self.headers[it] for it in names.split(";")}, body)
        request.context["timestamp"] = self.headers["X-Amz-Date"]
        signer = SigV4Auth(KEY, "dynamodb", "eu-west-1")
        expected = signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request)
        return signature == expected and request.headers["x-amz-security-token"] == KEY.token

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        status, answer = 400, {"__type": "InvalidSignatureException"}
        if self.is_signed(body):
            with self.server.lock:
                status, answer = self.server.call(self.headers["X-Amz-Target"].partition(".")[2], json.loads(body))
        text = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    """It also does what DynamoDB may: it throttles, leaves parts of batches unprocessed, and lets iterators expire."""

    request_queue_size = 128

    def __init__(self, stack: ExitStack):
        super().__init__(("127.0.0.1", 0), Handler)
        stack.enter_context(self)
        self.ministack, self.lock, self.calls = Ministack(stack), threading.Lock(), {}
        stack.callback(logging.disable, logging.NOTSET)
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever).start()
        stack.callback(self.shutdown)
        key = {"aws_access_key_id": KEY.access_key, "aws_secret_access_key": KEY.secret_key, "aws_session_token": KEY.token}
        self.client = boto3.client("dynamodb", endpoint_url=self.url, **key)
        stack.callback(self.client.close)

    def handle_error(self, *_):
        """A killed copy resets its connections."""

    def call(self, operation, body):
        self.calls[operation] = self.calls.get(operation, 0) + 1
        unprocessed = {}
        match operation if self.calls[operation] % 5 == 0 else None, *body.get("RequestItems", {}).items():
            case ["Scan"]:
                return 400, {"__type": "ProvisionedThroughputExceededException"}
            case ["GetRecords"]:
                return 400, {"__type": "ExpiredIteratorException"}
            case "BatchWriteItem", (table, [_, _, *_] as writes):
                unprocessed = {"UnprocessedItems": {table: [writes.pop()]}}
            case "BatchGetItem", (table, {"Keys": [_, _, *_] as keys}):
                unprocessed = {"UnprocessedKeys": {table: {"Keys": [keys.pop()]}}}
        response = self.ministack.call(operation, body)
        return response.status, response.body | unprocessed

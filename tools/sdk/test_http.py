"""HTTP on real sockets: what SDKs rarely do, and bad input."""

import gzip
import json
import socket
import time
import zlib
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, parse_headers
from urllib.parse import urlsplit

from support import Case, Dev, eventually


def post(operation, body, headers=""):
    head = f"POST / HTTP/1.1\r\nX-Amz-Target: DynamoDB_20120810.{operation}\r\n{headers}"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


class Http(Case):
    def connect(self):
        url = urlsplit(self.dev.url)
        connection = socket.create_connection((url.hostname, url.port), timeout=60)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        stream = connection.makefile("rb")
        self.addCleanup(connection.close)
        self.addCleanup(stream.close)
        return connection, stream

    def response(self, stream):
        status, headers = int(stream.readline().split()[1]), parse_headers(stream)
        body = stream.read(int(headers["Content-Length"]))
        self.assertEqual(int(headers["x-amz-crc32"]), zlib.crc32(body))
        self.assertTrue(headers["x-amzn-RequestId"])
        self.assertLess(abs(parsedate_to_datetime(headers["Date"]).timestamp() - time.time()), 600)
        self.assertLess(len(body), 4096, "a longer response is compressed")
        return status, gzip.decompress(body) if headers["Content-Encoding"] == "gzip" else body

    def test_pipelined_requests_of_a_half_closed_client_are_answered_in_order(self):
        name = self.create().name
        connection, stream = self.connect()
        for number in range(50):
            item = {"TableName": name, "Item": {"pk": {"S": "a"}, "n": {"N": str(number)}, "v": {"S": "x" * 4200}}, "ReturnValues": "ALL_OLD"}
            headers = "Accept-Encoding: gzip\r\n"
            connection.sendall(post("PutItem", json.dumps(item).encode(), headers))
        connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
        connection.shutdown(socket.SHUT_WR)
        old = [json.loads(self.response(stream)[1]).get("Attributes", {}).get("n") for _ in range(50)]
        self.assertEqual(old, [None] + [{"N": str(number)} for number in range(49)])
        self.assertEqual((self.response(stream), stream.read()), ((200, b"healthy: forebay\n"), b""))

    def test_a_chunked_gzip_body_follows_100_continue(self):
        connection, stream = self.connect()
        connection.sendall(
            b"POST / HTTP/1.1\r\nX-Amz-Target: DynamoDB_20120810.ListTables\r\nExpect: 100-continue\r\n"
            b"Transfer-Encoding: chunked\r\nContent-Encoding: gzip\r\n\r\n"
        )
        self.assertEqual(stream.readline() + stream.readline(), b"HTTP/1.1 100 Continue\r\n\r\n")
        connection.sendall(b"".join(b"1\r\n%c\r\n" % byte for byte in gzip.compress(b"{}")) + b"0\r\n\r\n")
        self.assertIn(b"TableNames", self.response(stream)[1])

    def test_a_deflated_body_with_an_unknown_member_is_served(self):
        connection, stream = self.connect()
        connection.sendall(post("ListTables", zlib.compress(b'{"Novelty":1}'), "Content-Encoding: deflate\r\n"))
        self.assertIn(b"TableNames", self.response(stream)[1])
        eventually(lambda: "Novelty" in self.dev.log())

    def test_any_path_is_served_so_that_proxies_and_health_checks_may_choose_one(self):
        connection, stream = self.connect()
        connection.sendall(post("ListTables", b"{}").replace(b"/", b"/prefix", 1) + b"GET /health HTTP/1.1\r\n\r\n")
        self.assertEqual([self.response(stream)[0] for _ in range(2)], [200, 200])

    def test_browsers_may_call_only_from_a_named_origin(self):
        dev, page = Dev("--nodes", "1", "--allow-origin", "http://localhost:3000"), "http://localhost:3000"
        self.addCleanup(dev.remove)
        connection = HTTPConnection(urlsplit(dev.url).netloc, timeout=60)
        self.addCleanup(connection.close)
        for method, path in [("OPTIONS", "/"), ("POST", "/"), ("POST", "/faults")]:
            for origin, expected in [(page, (200, page)), ("http://other", (403, None))]:
                connection.request(method, path, b"{}", {"Origin": origin, "X-Amz-Target": "DynamoDB_20120810.DescribeLimits"})
                response = connection.getresponse()
                response.read()
                self.assertEqual((response.status, response.getheader("Access-Control-Allow-Origin")), expected)

    def test_a_request_cut_at_any_byte_gets_an_error_while_stalled_clients_wait(self):
        request = post("ListTables", b"{}")
        stalled = [self.connect() for _ in range(20)]
        for connection, _ in stalled:
            connection.sendall(request[:-1])
        for length in range(1, len(request)):
            connection, stream = self.connect()
            connection.sendall(request[:length])
            connection.shutdown(socket.SHUT_WR)
            self.assertEqual((self.response(stream)[0], stream.read()), (408, b""), length)
        for connection, stream in stalled:
            connection.sendall(request[-1:])
            self.assertEqual(self.response(stream)[0], 200)

    def test_bad_json_keeps_the_connection_and_an_oversized_body_ends_it(self):
        connection, stream = self.connect()
        for body in [b"{", b"\xff", b'{"Limit":"1"}', b"[" * 1_000_000, b'{"Limit":' + b"[" * 1_000_000]:
            connection.sendall(post("ListTables", body))
            status, error = self.response(stream)
            self.assertEqual((status, json.loads(error)["__type"]), (400, "com.amazon.coral.service#SerializationException"))
        connection.sendall(post("ListTables", gzip.compress(b" " * (17 << 20)), "Content-Encoding: gzip\r\n"))
        self.assertEqual((self.response(stream)[0], stream.read()), (413, b""))

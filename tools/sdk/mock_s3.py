"""An S3 server in memory, with latency and errors on request."""

import collections
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit


class MockS3(ThreadingHTTPServer):
    """Keys begin with their bucket. `fault(method, key)` may return a status."""

    request_queue_size = 512

    def __init__(self, case):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url, self.objects = f"http://127.0.0.1:{self.server_port}", {}
        self.latency, self.fault = 0, lambda method, key: None
        # The bytes of the objects that each access key has sent or received.
        self.traffic = collections.Counter()
        threading.Thread(target=self.serve_forever, daemon=True).start()
        case.addCleanup(self.server_close)
        case.addCleanup(self.shutdown)

    def keys(self, prefix):
        return sorted(key for key in list(self.objects) if key.startswith(prefix))

    def handle_error(self, *_):
        """Clients are killed in the middle of requests."""


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def serve(self):
        s3, url, length = self.server, urlsplit(self.path), int(self.headers.get("Content-Length", 0))
        key, query, sent = unquote(url.path).strip("/"), dict(parse_qsl(url.query)), self.rfile.read(length)
        if len(sent) < length:
            return
        time.sleep(s3.latency)
        if status := s3.fault(self.command, key):
            self.respond(status, b'<?xml version="1.0"?><Error><Message>A planned fault.</Message></Error>')
        elif "list-type" in query:
            self.respond(200, self.listing(key, query.get("prefix", ""), "delimiter" in query))
        elif self.command == "PUT":
            s3.objects[key] = sent
            self.respond(200)
        elif self.command == "DELETE":
            s3.objects.pop(key, None)
            self.respond(200)
        elif (found := s3.objects.get(key)) is None:
            self.respond(404, b'<?xml version="1.0"?><Error><Code>NoSuchKey</Code></Error>')
        elif part := re.match(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            first, last = int(part[1]), min(int(part[2]), len(found) - 1)
            self.respond(206, sent := found[first : last + 1], ("Content-Range", f"bytes {first}-{last}/{len(found)}"))
        else:
            self.respond(200, sent := found)
        s3.traffic[re.search("Credential=([^/]+)", self.headers["Authorization"])[1]] += len(sent)

    do_GET = do_PUT = do_DELETE = serve

    def listing(self, bucket, prefix, has_delimiter):
        rows = set()
        for key, value in self.server.objects.copy().items():
            if (name := key.removeprefix(f"{bucket}/{prefix}")) == key:
                continue
            if has_delimiter and "/" in name:
                rows.add(f"<CommonPrefixes><Prefix>{prefix}{name.split('/')[0]}/</Prefix></CommonPrefixes>")
            else:
                rows.add(f"<Contents><Key>{prefix}{name}</Key><Size>{len(value)}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>")
        return f"<ListBucketResult>{''.join(sorted(rows))}</ListBucketResult>".encode()

    def respond(self, status, body=b"", *headers):
        self.send_response_only(status)
        for name, value in [("Content-Length", len(body)), ("ETag", '"1"'), ("Last-Modified", self.date_time_string(0)), *headers]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

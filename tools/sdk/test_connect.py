"""Each example of the manual's page connect.md completes a burst of calls, although its router dies in the middle."""

import asyncio
import os
import re
import ssl
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from support import CLIENTS, Case, definition, forebay

PAGE = (Path(__file__).parent.parent / "docs/start/connect.md").read_text()
CONNECTIONS = int(re.search(r"\| connections \| (\d+) \|", PAGE)[1])
CALLS = 1000
ADD = """{"TableName": "app-orders", "Key": {"id": {"S": "%s"}}, "UpdateExpression": "ADD n :one", "ExpressionAttributeValues": {":one": {"N": "1"}}}"""


class Relay:
    """Ends TLS, and delays each response by 100 ms. Once all connections await a response, it breaks them, one time."""

    def __init__(self, case, upstream, certificates):
        self.upstream, self.waiting, self.has_broken = upstream.removeprefix("http://").split(":"), set(), False
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificates / "relay.pem", certificates / "relay.key")
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(asyncio.start_server(self.serve, "127.0.0.1", 0, ssl=context))
        self.url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()
        case.addCleanup(loop.call_soon_threadsafe, server.close)

    async def serve(self, requests, client):
        responses, router = await asyncio.open_connection(*self.upstream)
        try:
            while True:
                router.write(await self.message(requests))
                response = await self.message(responses)
                self.waiting.add(client)
                if len(self.waiting) == CONNECTIONS and not self.has_broken:
                    self.has_broken = True
                    for connection in self.waiting:
                        connection.transport.abort()
                await asyncio.sleep(0.1 if self.has_broken else 0.5)
                self.waiting.discard(client)
                client.write(response)
        except (EOFError, OSError):
            pass
        finally:
            client.close()
            router.close()

    @staticmethod
    async def message(stream):
        head = await stream.readuntil(b"\r\n\r\n")
        return head + await stream.readexactly(int(re.search(rb"(?i)content-length: (\d+)", head)[1]))


class ExampleCase(Case):
    def run_example(self, language, name, with_burst, *program, **variables):
        """`with_burst` returns the page's example, extended by a burst that adds CALLS to the item named `language`."""
        if "app-orders" not in self.client.list_tables()["TableNames"]:
            key = {"KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}], "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}]}
            self.client.create_table(**definition("app-orders") | key)
            self.addCleanup(self.client.delete_table, TableName="app-orders")
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(dir=CLIENTS)))
        forebay("certs", directory / "certificates", "relay", "--host", "127.0.0.1").check_returncode()
        relay = Relay(self, self.dev.url, directory / "certificates")
        example = re.search(f"(?s)```{language}\n(.*?)```", PAGE)[1]
        (directory / name).write_text(with_burst(example))
        env = os.environ | {"AWS_ENDPOINT_URL_DYNAMODB": relay.url} | variables
        ended = subprocess.run(
            [*program, name], cwd=directory, env=env, capture_output=True, text=True, timeout=300, check=False
        )
        self.assertEqual((ended.returncode, ended.stdout.split()[:1]), (0, ["paid"]), ended.stderr[-2000:])
        self.assertTrue(relay.has_broken)
        counter = self.client.get_item(TableName="app-orders", Key={"id": {"S": language}}, ConsistentRead=True)
        # `dev` executes the retries of other SDKs again.
        repeated_max = 0 if language in ("python", "go") else CONNECTIONS
        self.assertIn(int(counter["Item"]["n"]["N"]) - CALLS, range(repeated_max + 1))


class Examples(ExampleCase):
    def test_python(self):
        burst = "from concurrent.futures import ThreadPoolExecutor\n"
        burst += f"list(ThreadPoolExecutor({CONNECTIONS}).map(lambda _: db.update_item(**%s), range({CALLS})))\n"

        def with_burst(example):
            # The broken connections use up the retry quota, so one timeout on a busy machine would fail a call.
            return re.sub(r"_timeout=\d+", "_timeout=60", example) + burst % (ADD % "python")

        self.run_example("python", "orders.py", with_burst, sys.executable)

    def test_javascript(self):
        burst = f"await Promise.all(Array.from({{ length: {CALLS} }}, () => db.updateItem(%s)));\n"
        self.run_example("js", "orders.mjs", lambda it: it + burst % (ADD % "js"), "node", "--no-warnings")

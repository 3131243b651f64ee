"""Keys and values of items reach only those who may read their table."""

import contextlib
import json
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.error import HTTPError

from botocore.exceptions import ClientError
from support import FOREBAY, ONCE, Case, definition, eventually
from test_production import Cluster, error_of

KEY, VALUE = "key-4be07f3258d1", "value-c9a61e77b0d4"
# Boundaries of partitions are shown in hexadecimal.
MARKERS = [KEY, VALUE, KEY.encode().hex(), VALUE.encode().hex()]
TABLE = {"TableName": "payroll"}
PAGES = ["/health", "/ready", "/metrics", "/status", "/heat", "/overview", "/quorums"]


class Echo(BaseHTTPRequestHandler):
    """A handler that fails, and quotes the event in its error."""

    def do_POST(self):
        [record] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["Records"]
        body = json.dumps(record["dynamodb"]["NewImage"]).encode()
        self.wfile.write(b"HTTP/1.0 500 Failed\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    def log_message(self, *_):
        pass


def key(number):
    return {"pk": {"S": KEY}, "sk": {"N": str(number)}}


def response_to(call, **parameters):
    try:
        return str(call(**parameters))
    except ClientError as error:
        return str(error.response)


def page(server, path):
    try:
        return server.page(path)
    except HTTPError as error:
        with error:
            return error.read().decode()


class Leaks(Case):
    def setUp(self):
        self.cluster = Cluster()
        self.owner = self.cluster.client(self.cluster.root, config=ONCE)
        self.node = ["--node", self.cluster.nodes[0].ready["native"]]

    def fail_in_a_trigger(self):
        handler = self.enterContext(HTTPServer(("127.0.0.1", 0), Echo))
        threading.Thread(target=handler.serve_forever).start()
        self.addCleanup(handler.shutdown)
        command = [FOREBAY, "trigger", "payroll", "--endpoint", self.cluster.http.ready["dynamodb"], "--retries", "0"]
        command += ["--url", f"http://127.0.0.1:{handler.server_port}", "--batch-size", "1"]
        root = self.cluster.root
        variables = os.environ | {"AWS_ACCESS_KEY_ID": root["AccessKeyId"], "AWS_SECRET_ACCESS_KEY": root["SecretAccessKey"]}
        log = self.enterContext(open(f"{self.cluster.directory}/trigger.log", "w"))
        process = self.enterContext(subprocess.Popen(command, env=variables, stdout=log, stderr=log))
        self.addCleanup(process.kill)
        eventually(lambda: "gave up" in Path(log.name).read_text())
        self.assertIn(VALUE, response_to(self.owner.scan, TableName="payroll.trigger-failures", ConsistentRead=True))

    def keep_hot(self):
        stop = threading.Event()

        def read():
            while not stop.is_set():
                keys = {"Keys": [key(it) for it in range(2, 102)], "ConsistentRead": True}
                response_to(self.owner.batch_get_item, RequestItems={"payroll": keys})

        for thread in [threading.Thread(target=read) for _ in range(3)]:
            thread.start()
            self.addCleanup(thread.join)
        self.addCleanup(stop.set)
        eventually(lambda: KEY in self.cluster.admin("heat", "payroll", *self.node))

    def denied_the_payroll(self):
        """A client that may read every table, except by the payroll's resource policy."""
        client = self.cluster.client(self.cluster.create_key("analyst", "--read", "*"), config=ONCE)
        arn = self.owner.describe_table(**TABLE)["Table"]["TableArn"]
        analyst = {"AWS": "arn:aws:iam::000000000000:user/analyst"}
        deny = {"Effect": "Deny", "Principal": analyst, "Action": "dynamodb:*", "Resource": arn}
        self.owner.put_resource_policy(ResourceArn=arn, Policy=json.dumps({"Statement": deny}))
        eventually(lambda: "explicit deny" in response_to(client.describe_table, **TABLE))
        return client

    def files_outside_the_data_directories(self):
        """With the files that a node has open and has not named."""
        cluster = self.cluster
        data = tuple(f"{os.path.realpath(cluster.directory)}/{it}/" for it in "abc")
        paths = list(Path(cluster.directory).rglob("*"))
        paths += [it for node in cluster.nodes for it in Path(f"/proc/{node.process.pid}/fd").iterdir()]
        for path in paths:
            with contextlib.suppress(OSError):
                if path.is_file() and not os.path.realpath(path).startswith((*data, "/proc/", "/sys/", "/memfd:")):
                    yield str(path), path.read_bytes().decode("latin-1")

    def test_hot_throttled_invalid_and_failed_items_appear_nowhere_else(self):
        cluster, owner, seen = self.cluster, self.owner, []
        settings = {
            "ProvisionedThroughput": {"ReadCapacityUnits": 3000, "WriteCapacityUnits": 1},
            "StreamSpecification": {"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"},
        }
        owner.create_table(**definition("payroll", "N", **settings))
        eventually(lambda: error_of(lambda: owner.put_item(**TABLE, Item=key(1) | {"salary": {"S": VALUE}})) is None)
        self.fail_in_a_trigger()
        cluster.admin("split", "--table", "payroll", "--at", KEY, "1", *self.node)
        self.keep_hot()
        for item in [key(1) | {"salary": {"N": VALUE}}, key(1) | {"sk": {"S": VALUE}}, key(1) | {"set": {"SS": [VALUE] * 2}}]:
            self.fails("ValidationException", "", owner.put_item, **TABLE, Item=item)

        # This key has all rights for another team's tables and the shared ones of triggers, and may write the payroll.
        rights = [word for it in ["--read", "--write", "--admin"] for word in [it, "shop*", it, "forebay-trigger*"]]
        other = cluster.client(cluster.create_key("shop", *rights, "--write", "payroll"), config=ONCE)
        large = {"padding": {"S": "x" * 100_000}}

        def is_throttled(client, item):
            seen.append(("a write", response_to(client.put_item, **TABLE, Item=item | large)))
            return "ThroughputExceeded" in seen[-1][1]

        eventually(lambda: is_throttled(owner, key(0) | {"salary": {"S": VALUE}}))
        eventually(lambda: is_throttled(other, key(0) | {"pk": {"S": "own"}}))
        for name in other.list_tables()["TableNames"]:
            seen += [(name, response_to(call, TableName=name)) for call in [other.scan, other.describe_table]]
        denied = self.denied_the_payroll()
        seen.append(("a Deny", response_to(denied.scan, TableName="payroll.trigger-failures", ConsistentRead=True)))
        self.assertIn("table/payroll with an explicit deny", seen[-1][1])
        for server in [*cluster.nodes, *cluster.memds, cluster.https, cluster.http]:
            seen += [(path, page(server, path)) for path in PAGES]
        seen += self.files_outside_the_data_directories()

        for path in ["/heat", "/overview"]:
            self.assertTrue(any("payroll" in text for place, text in seen if place == path), path)
        self.assertEqual([(place, it) for place, text in seen for it in MARKERS if it in text], [])

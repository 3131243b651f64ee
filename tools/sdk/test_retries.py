"""With the SDKs' default retries and recognised ids, no call fails or counts twice when leaders die, routers die or responses are lost.

FOREBAY_KILLS sets how many leaders and routers are killed.
"""

import collections
import contextlib
import functools
import http.client
import http.server
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import threading
import unittest
import urllib.error
from concurrent.futures import ThreadPoolExecutor

import boto3
import test_production
from botocore.config import Config
from support import CLIENTS, definition, eventually, until_processed

KILLS = int(os.environ.get("FOREBAY_KILLS", "2"))
WRITERS_PER_SDK = 16
PORT_IN_USE = 13
cluster = functools.cache(test_production.Cluster)


@functools.cache
def javascript_key():
    """Routers ignore the ids of this SDK by default."""
    return cluster().create_key("javascript", "--read", "*", "--write", "*", "--retry-ids", "on")


def address_of(router):
    return router.ready["dynamodb"].removeprefix("http://")


def total(metric, servers):
    pages = "".join(server.page("/metrics") for server in servers)
    return sum(int(value) for value in re.findall(rf"^forebay_{metric}_total\S* (\d+)$", pages, re.MULTILINE))


def is_ready(server):
    try:
        server.page("/ready")
    except urllib.error.HTTPError as error:
        error.close()
        return False
    return True


def keep_addresses(server, **addresses):
    """Makes a server listen at these addresses after its next start."""
    file = pathlib.Path(server.file)
    for setting, address in addresses.items():
        file.write_text(file.read_text().replace(f'{setting} = "127.0.0.1:0"', f'{setting} = "{address}"'))


def restart(server):
    def starts():
        try:
            server.start()
        except AssertionError:
            server.process.communicate()
            # Another test's connection may hold the port for a moment.
            if server.process.returncode != PORT_IN_USE:
                raise
        return server.process.returncode is None

    eventually(starts)
    eventually(lambda: is_ready(server))


def kills(has_hit):
    """Counts to KILLS, and goes on until a kill has hit a write in flight."""
    for number in range(KILLS + 10):
        if number >= KILLS and has_hit():
            return
        yield number
    raise AssertionError("no write was retried successfully")


class DroppingProxy(http.server.ThreadingHTTPServer):
    """Passes every request on, and closes the connection instead of every 40th response to a first attempt."""

    request_queue_size = 128

    def __init__(self, upstream):
        super().__init__(("127.0.0.1", 0), self.Handler)
        self.upstream, self.first_attempts, self.dropped = upstream, 0, 0

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_POST(self):
            with contextlib.closing(http.client.HTTPConnection(self.server.upstream)) as router:
                router.request("POST", self.path, self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers))
                response = router.getresponse()
                body = response.read()
            first = "attempt=0" if "aws-sdk-ruby" in self.headers["User-Agent"] else "attempt=1"
            if first in self.headers["amz-sdk-request"]:
                self.server.first_attempts += 1
                if self.server.first_attempts % 40 == 0:
                    self.server.dropped += 1
                    self.close_connection = True
                    return
            self.send_response_only(response.status)
            for header in response.getheaders():
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(body)


class Retries(unittest.TestCase):
    def setUp(self):
        self.cluster, self.table, self.values = cluster(), self._testMethodName, []
        javascript_key()
        self.client = self.connect(address_of(self.cluster.http))
        stream = {"StreamEnabled": True, "StreamViewType": "KEYS_ONLY"}
        self.client.create_table(**definition(self.table, StreamSpecification=stream))
        self.streams = self.connect(address_of(self.cluster.http), "dynamodbstreams")
        self.arn = self.client.describe_table(TableName=self.table)["Table"]["LatestStreamArn"]
        eventually(lambda: self.stream()["StreamStatus"] == "ENABLED")

    def connect(self, address, service="dynamodb"):
        key, config = self.cluster.root, Config(max_pool_connections=WRITERS_PER_SDK)
        credentials = {"aws_access_key_id": key["AccessKeyId"], "aws_secret_access_key": key["SecretAccessKey"]}
        client = boto3.client(service, endpoint_url=f"http://{address}", config=config, **credentials)
        self.addCleanup(client.close)
        return client

    def stream(self):
        return self.streams.describe_stream(StreamArn=self.arn)["StreamDescription"]

    def write(self, client, stop):
        add = {"UpdateExpression": "ADD n :one", "ExpressionAttributeValues": {":one": {"N": "1"}}, "ReturnValues": "UPDATED_NEW"}
        while not stop.is_set():
            value = client.update_item(TableName=self.table, Key={"pk": {"S": "counter"}}, **add)["Attributes"]["n"]["N"]
            item, *rest = [{"pk": {"S": f"{name}-{value}"}} for name in "abc"]
            client.put_item(TableName=self.table, Item=item, ConditionExpression="attribute_not_exists(pk)")
            until_processed(client.batch_write_item, {self.table: [{"PutRequest": {"Item": it}} for it in rest]})
            self.values.append(int(value))

    @contextlib.contextmanager
    def writers(self, address):
        """Runs both SDKs' writers. Then checks that each write has taken effect once."""
        key, client, stop = javascript_key(), self.connect(address), threading.Event()
        env = {**os.environ, "AWS_ACCESS_KEY_ID": key["AccessKeyId"], "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"]}
        command = ["node", "--no-warnings", "writers.test.mjs", f"http://{address}", self.table, str(WRITERS_PER_SDK)]
        node = subprocess.Popen(command, cwd=CLIENTS, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        with node, ThreadPoolExecutor(WRITERS_PER_SDK + 1) as pool:
            self.values.append(int(node.stdout.readline()))
            self.tasks = [pool.submit(self.write, client, stop) for _ in range(WRITERS_PER_SDK)]
            self.tasks.append(pool.submit(lambda: [self.values.append(int(line)) for line in node.stdout]))
            try:
                yield
                self.await_rounds(50)
            finally:
                stop.set()
                node.stdin.close()
        for task in self.tasks:
            task.result()
        self.assertEqual(node.returncode, 0)
        self.assertTrue(sorted(self.values) == list(range(1, len(self.values) + 1)), "each value is returned once")
        expected = collections.Counter(f"{name}-{value}" for value in self.values for name in "abc")
        expected["counter"] = len(self.values)
        found = self.records()
        self.assertEqual((found - expected, expected - found), ({}, {}))

    def await_rounds(self, count):
        wanted = len(self.values) + count
        eventually(lambda: len(self.values) >= wanted or any(task.done() for task in self.tasks))

    def records(self):
        """How many records the stream has for each key, once it has all writes."""
        found = collections.Counter()
        self.streams.meta.events.register("before-sign", lambda request, **_: request.headers.add_header("x-forebay-await-stream", "1"))
        for shard in self.stream()["Shards"]:
            start = {"StreamArn": self.arn, "ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"}
            iterator = self.streams.get_shard_iterator(**start)["ShardIterator"]
            while iterator:
                page = self.streams.get_records(ShardIterator=iterator)
                found.update(record["dynamodb"]["Keys"]["pk"]["S"] for record in page["Records"])
                iterator = page["Records"] and page.get("NextShardIterator")
        return found

    def leader(self):
        """The node that leads the table's busiest partition, which has the counter."""
        def find():
            members = json.loads(self.cluster.admin("groups", "--node", self.cluster.nodes[0].ready["native"], "--json"))
            leaders[:] = [(it["chosen_slot"], shard) for shard, it in members if it["table"] == self.table and it["lease"]]
            return leaders

        leaders = []
        eventually(find)
        return next(node for node in self.cluster.nodes if max(leaders)[1] in node.ready["native"].split(","))

    def test_killed_leaders(self):
        listed = json.loads(self.cluster.admin("nodes", "--node", self.cluster.nodes[0].ready["native"], "--json"))
        for node in self.cluster.nodes:
            own = next(it for it in listed if it["native"][0] in node.ready["native"].split(","))
            keep_addresses(node, native=own["native"][0], peer=own["peer"][0])
        count = lambda metric: total(f"router_{metric}", [self.cluster.http])
        with self.writers(address_of(self.cluster.http)):
            for _ in kills(lambda: count("writes_retried") > count("retries_undecided")):
                self.await_rounds(50)
                leader = self.leader()
                leader.kill()
                self.await_rounds(50)
                restart(leader)
        retried, undecided = count("writes_retried"), count("retries_undecided")
        print(f"{KILLS} kills, {3 * len(self.values)} calls: the router retried {retried} writes, {undecided} stayed undecided")

    def test_dropped_responses(self):
        before = total("shard_retries_recognised", self.cluster.nodes)
        with DroppingProxy(address_of(self.cluster.http)) as proxy:
            threading.Thread(target=proxy.serve_forever).start()
            try:
                with self.writers(f"127.0.0.1:{proxy.server_port}"):
                    self.await_rounds(250)
            finally:
                proxy.shutdown()
        recognised = total("shard_retries_recognised", self.cluster.nodes) - before
        print(f"{proxy.dropped} responses dropped, {recognised} writes recognised")
        self.assertGreater(recognised, 10)

    @unittest.skipUnless(shutil.which("ruby") or os.environ.get("CI"), "SKIPPED: ruby is not installed")
    def test_rubys_retries_count_once_unless_the_access_key_turns_ids_off(self):
        key, node = self.cluster.root, self.cluster.nodes[0].ready["native"]
        env = {**os.environ, "AWS_ACCESS_KEY_ID": key["AccessKeyId"], "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"]}
        set_ids = lambda setting: self.cluster.admin("keys", "set", key["AccessKeyId"], "--retry-ids", setting, "--node", node)

        def counted_beyond_calls():
            with DroppingProxy(address_of(self.cluster.http)) as proxy:
                threading.Thread(target=proxy.serve_forever).start()
                try:
                    script = pathlib.Path(__file__).with_name("counter.rb")
                    subprocess.run(["ruby", script, f"http://127.0.0.1:{proxy.server_port}", self.table, "80"], env=env, check=True)
                finally:
                    proxy.shutdown()
            self.assertEqual(proxy.dropped, 2)
            deleted = self.client.delete_item(TableName=self.table, Key={"pk": {"S": "ruby"}}, ReturnValues="ALL_OLD")
            return int(deleted["Attributes"]["n"]["N"]) - 80

        self.assertEqual(counted_beyond_calls(), 0)
        self.addCleanup(set_ids, "auto")
        set_ids("off")
        eventually(lambda: counted_beyond_calls() >= 2)

    @unittest.skipUnless(shutil.which("haproxy") or os.environ.get("CI"), "SKIPPED: haproxy is not installed")
    def test_killed_routers_behind_haproxy(self):
        with open(self.cluster.http.file) as file:
            settings = file.read().partition("role = ")[2].partition("[tls]")[0]
        # A second router with plain HTTP takes over the name and the certificate of the one with HTTPS.
        self.cluster.https.kill()
        routers = [self.cluster.http, self.cluster.server("https", f"role = {settings}")]
        eventually(lambda: is_ready(routers[1]))
        with socket.create_server(("127.0.0.1", 0)) as listener, open(f"{self.cluster.directory}/haproxy.cfg", "w") as file:
            lines = ["global", "maxconn 200", "listen forebay", f"bind fd@{listener.fileno()}", "mode tcp", "balance leastconn"]
            lines += ["timeout connect 2s", "timeout client 310s", "timeout server 310s", "retries 3", "option redispatch 1"]
            lines += ["option httpchk GET /", "timeout check 10s", "default-server check inter 200ms fall 2 rise 2"]
            lines += [f"server {number} {address_of(it)}" for number, it in enumerate(routers)]
            print(*lines, sep="\n", file=file, flush=True)
            haproxy = subprocess.Popen(["haproxy", "-q", "-db", "-f", file.name], pass_fds=[listener.fileno()])
            address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.addCleanup(haproxy.wait)
        self.addCleanup(haproxy.kill)
        before = total("shard_retries_recognised", self.cluster.nodes)
        with self.writers(address):
            for number in kills(lambda: total("shard_retries_recognised", self.cluster.nodes) > before):
                # Successful calls refill the SDKs' retry quotas.
                self.await_rounds(200)
                router = routers[number % 2]
                keep_addresses(router, listen=address_of(router))
                router.kill()
                self.await_rounds(100)
                restart(router)
                # HAProxy uses it again after two successful health checks.
                eventually(lambda: total("router_dynamodb_responses", [router]) - total("router_dynamodb_server_errors", [router]) > 3)
        print(f"{KILLS} routers killed, {total('shard_retries_recognised', self.cluster.nodes) - before} writes recognised")

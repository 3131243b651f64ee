"""What write_stored.py and test_stored.py share: nodes in one directory, whose clocks show a chosen time."""

import datetime
import glob
import os
import shutil
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError, ReadTimeoutError
from copying import item, key
from support import CLIENTS, FOREBAY, eventually

STORED = Path(__file__).resolve().parents[1] / "tests/stored"
FAKETIME = next((it for folder in ["lib*", "lib/*"] for it in glob.glob(f"/usr/{folder}/faketime/libfaketimeMT.so.1")), None)
# A cluster stores its archive's absolute path, and this one holds wherever the directory is unpacked.
ARCHIVE = '[archive]\nurl = "/proc/self/cwd/archive"\ninterval_seconds = 1\nallowed_buckets = ["/proc/self/cwd/files"]\n'
# The directories keep these addresses, and nodes that open them connect there. No other test listens on them.
HOSTS = [f"127.15.{os.getpid() % 256}.{it}" for it in range(1, 5)]
# Calls with ids, one for each kind of response that a WAL record can hold: the item's number, and ReturnValues.
CALLS = [(0, "NONE"), (1, "UPDATED_NEW"), (2, "ALL_NEW")]


def by_key(items):
    return {(it["pk"]["S"], it["sk"]["N"]): it for it in items}


def orders(version):
    """The table `orders` at first (0), and after its first ten items were changed (1)."""
    return by_key(item(it, version if it < 10 else 0) for it in range(60))


def wide():
    """Just over the 16 MiB from which a job is divided into tasks."""
    return by_key(key(it) | {"text": {"S": str(it % 10) * 100_000}} for it in range(180))


def count(client, number, returned, attempt):
    """Sends this attempt of a call that adds 1 to a counter."""

    def name(request, **_):
        request.headers["amz-sdk-invocation-id"] = f"call-{number}"
        request.headers["amz-sdk-request"] = f"attempt={attempt}"

    values = {":one": {"N": "1"}, ":text": {"S": "x" * 900 * number}}
    update = {"UpdateExpression": "ADD calls :one SET padding = :text", "ExpressionAttributeValues": values}
    client.meta.events.register("before-send", name)
    try:
        return client.update_item(TableName="counters", Key=key(number), ReturnValues=returned, **update).get("Attributes")
    finally:
        client.meta.events.unregister("before-send", name)


class Site(ExitStack):
    """A scratch directory and the processes in it. Their clocks start at `unix_seconds`, so that no record has expired."""

    def __init__(self, unix_seconds, parent=CLIENTS):
        super().__init__()
        self.path, self.offset = Path(tempfile.mkdtemp(prefix="forebay-stored-", dir=parent)), int(unix_seconds - time.time())
        self.callback(shutil.rmtree, self.path)
        clock = {"LD_PRELOAD": FAKETIME, "FAKETIME": f"{self.offset:+}", "FAKETIME_DONT_FAKE_MONOTONIC": "1", "FAKETIME_FORCE_MONOTONIC_FIX": "0"}
        self.options = {"cwd": self.path, "env": os.environ | clock, "text": True}
        signing_time = lambda: datetime.datetime.fromtimestamp(self.now(), datetime.timezone.utc)
        self.enter_context(mock.patch("botocore.auth.get_current_datetime", signing_time))

    def now(self):
        return time.time() + self.offset

    def has(self, pattern):
        return bool(glob.glob(pattern, root_dir=self.path, recursive=True))

    def run(self, *words, code=0):
        """The command's output, or its errors if it is to fail. With `code=None`, it may end in any way."""
        done = subprocess.run([FOREBAY, *map(str, words)], capture_output=True, timeout=120, **self.options)
        assert code in (None, done.returncode), done
        return done.stderr if code else done.stdout

    def spawn(self, *words):
        with open(self.path / "log", "a") as log:
            process = self.enter_context(subprocess.Popen([FOREBAY, *words], stdout=subprocess.PIPE, stderr=log, **self.options))
        self.callback(process.kill)
        return process

    def log(self):
        return (self.path / "log").read_text()

    def ready(self, process):
        timeout = threading.Timer(120, process.kill)
        timeout.start()
        line = process.stdout.readline()
        timeout.cancel()
        assert line.startswith("ready "), self.log()
        return dict(field.split("=") for field in line.split()[1:])

    def configure(self, drives, az=0, host=None, more="", cluster=""):
        """The arguments that start a node with a shard on each drive. Without `host`, it finds its own ports."""
        native, peer = (f"{host}:4700", f"{host}:4800") if host else ["127.0.0.1:0"] * 2
        data = [str(self.path / it) for it in drives]
        (self.path / f"{drives[0]}.toml").write_text(f"""
            data = {data if len(data) > 1 else data[0]!r}
            shards = {len(drives)}
            native = "{native}"
            http = "127.0.0.1:0"
            memory = "{128 * len(drives)}MiB"
            log_segments = 4
            pin_cores = false
            insecure = true
            cluster = {{ peer = "{peer}", az = {az}, rebuild_after_seconds = 5, stop_wait_seconds = 0{cluster} }}
            {more}""")
        return "node", "--config", f"{drives[0]}.toml"

    def start(self, *words):
        node = self.spawn(*words)
        node.ready = self.ready(node)
        node.at = "--node", node.ready["native"].split(",")[0]
        return node

    def start_regions(self, host):
        """The process, and a client of each region."""
        options = "--nodes", "1", "--native", f"{host}:0", "--http", "off", "--memory", "256MiB", "--log", "64MiB", "--no-pin"
        dev = self.start("dev", "--data", "data", "--regions", "2", "--delete-removed-replicas", *options)
        return dev, self.connect(dev.ready), self.connect(self.ready(dev))

    def route(self, node, access_key):
        """A client of the node's cluster, through a MemDS server and a router of its own."""
        server, api = node, 'dynamodb = { listen = "127.0.0.1:0", plain_text = true }'
        for role, source, more in [("memds", "nodes", ""), ("router", "memds", api)]:
            common = 'native = "127.0.0.1:0"\nhttp = "127.0.0.1:0"\nthreads = 1\ninsecure = true'
            (self.path / "role.toml").write_text(f'role = "{role}"\n{source} = ["{server.at[1]}"]\n{common}\n{more}')
            server = self.start("node", "--config", "role.toml")
        return self.connect(server.ready, access_key)

    def connect(self, ready, access_key=("test", "test")):
        credentials = {"aws_access_key_id": access_key[0], "aws_secret_access_key": access_key[1]}
        client = boto3.client("dynamodb", endpoint_url=ready["dynamodb"], config=Config(retries={"total_max_attempts": 10}), **credentials)
        self.callback(client.close)
        # A node that has restarted on another address may publish its old one first. Only a new request looks the
        # route up again, so this client gives each request up after a second.
        impatient = Config(read_timeout=1, retries={"total_max_attempts": 1})
        probe = boto3.client("dynamodb", endpoint_url=ready["dynamodb"], config=impatient, **credentials)
        self.callback(probe.close)

        def accepts_key():
            try:
                return probe.list_tables()
            except (ClientError, ReadTimeoutError):
                return False

        until(accepts_key)
        return client


def until(is_so):
    """Like `eventually`, for a question that costs a request or a process."""
    eventually(lambda: is_so() or time.sleep(0.2))


def ended(client, arn):
    """The last description of an export or import."""
    kind, member = ("Export", "ExportDescription") if "/export/" in arn else ("Import", "ImportTableDescription")
    describe = lambda: getattr(client, f"describe_{kind.lower()}")(**{f"{kind}Arn": arn})[member]
    until(lambda: describe()[f"{kind}Status"] != "IN_PROGRESS")
    return describe()


def wait_until_active(client, table):
    until(lambda: client.describe_table(TableName=table)["Table"]["TableStatus"] == "ACTIVE")

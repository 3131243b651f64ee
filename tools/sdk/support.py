"""Starts `forebay dev` for the tests, and makes clients that can reach nothing else."""

import atexit
import functools
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import time
import unittest

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

FOREBAY = os.environ["FOREBAY"]
CLIENTS = os.environ["SDK_CLIENTS"]
RESTRICTED = bool(os.environ.get("SDK_RESTRICTED"))
USER = "nobody" if RESTRICTED and os.geteuid() == 0 else None
# Runs `dev`, and the commands that write to its directory.
DEV_FOREBAY = [FOREBAY]
if RESTRICTED:
    wrapper = os.path.join(os.path.dirname(__file__), "without_io_uring.py")
    DEV_FOREBAY = [sys.executable, wrapper, *(["--user", USER] if USER else []), FOREBAY]

for name in [name for name in os.environ if name.startswith("AWS_")]:
    del os.environ[name]
os.environ.update(
    AWS_ACCESS_KEY_ID="test",
    AWS_SECRET_ACCESS_KEY="test",
    AWS_DEFAULT_REGION="eu-west-1",
    AWS_REGION="eu-west-1",
    AWS_EC2_METADATA_DISABLED="true",
    AWS_CONFIG_FILE=os.devnull,
    AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    no_proxy="127.0.0.1",
)

ONCE = Config(retries={"total_max_attempts": 1})


def dev_directory():
    """A new directory that `dev` may write to. Another user may have no access to the checkout."""
    directory = tempfile.mkdtemp(prefix="forebay-sdk-", dir=None if USER else CLIENTS)
    if USER:
        shutil.chown(directory, USER)
    return directory


class Dev:
    """A `forebay dev` process with a data directory of its own."""

    def __init__(self, *options):
        self.directory = dev_directory()
        self.options = options
        self.process = None
        atexit.register(self.remove)
        self.start()

    def start(self):
        command = [*DEV_FOREBAY, "dev", "--data", f"{self.directory}/data", "--native", "127.0.0.1:0", "--http", "off"]
        command += ["--memory", "256MiB", "--log", "64MiB", "--no-pin", *self.options]
        with open(f"{self.directory}/log", "a") as log:
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)
        line = self.process.stdout.readline()
        assert line.startswith("ready "), self.log()
        if RESTRICTED:
            eventually(lambda: "portable driver, because io_uring is forbidden" in self.log())
            assert os.stat(f"{self.directory}/data").st_uid != 0
        self.ready = dict(field.split("=") for field in line.split()[1:])
        self.url = self.ready["dynamodb"]
        self.node = self.ready["native"].split(",")[0]
        self.client = self.connect()

    def connect(self, config=None):
        return boto3.client("dynamodb", endpoint_url=self.url, config=config)

    def log(self):
        with open(f"{self.directory}/log") as log:
            return log.read()

    def kill(self):
        self.process.kill()
        self.process.communicate()

    def remove(self):
        if self.process.returncode is None:
            self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)


@functools.cache
def shared():
    """The three-node cluster that most tests use."""
    return Dev()


def forebay(*arguments, program=(FOREBAY,)):
    return subprocess.run([*program, *arguments], capture_output=True, text=True, timeout=120)


def definition(name, sort=None, key="S", **more):
    """CreateTable's parameters: the partition key is `pk`, the sort key `sk`."""
    keys = [("pk", key, "HASH")] + ([("sk", sort, "RANGE")] if sort else [])
    billing = {} if "ProvisionedThroughput" in more else {"BillingMode": "PAY_PER_REQUEST"}
    return {
        "TableName": name,
        "KeySchema": [{"AttributeName": name, "KeyType": role} for name, _, role in keys],
        "AttributeDefinitions": [{"AttributeName": name, "AttributeType": kind} for name, kind, _ in keys],
        **billing,
        **more,
    }


def until_processed(call, items, **parameters):
    """The responses of a batch call and of its repetitions: the API may leave any part of a batch unprocessed."""
    responses = []
    while items:
        assert len(responses) < 20, f"still unprocessed: {items}"
        time.sleep(0.1 * len(responses))
        responses.append(call(RequestItems=items, **parameters))
        items = responses[-1].get("UnprocessedItems") or responses[-1].get("UnprocessedKeys")
    return responses


def eventually(is_so):
    deadline = time.monotonic() + 120
    while not is_so():
        assert time.monotonic() < deadline, "two minutes have passed"
        time.sleep(0.02)


def pages(read, **parameters):
    found = [read(**parameters)]
    while "LastEvaluatedKey" in found[-1]:
        found.append(read(**parameters, ExclusiveStartKey=found[-1]["LastEvaluatedKey"]))
    return found


def values(found, name):
    return [item[name] for page in found for item in page["Items"]]


class Case(unittest.TestCase):
    numbers = itertools.count()

    def setUp(self):
        self.dev = shared()
        self.client = self.dev.client

    def create(self, sort=None, **more):
        """A new table, as a boto3 resource."""
        resource = boto3.resource("dynamodb", endpoint_url=self.dev.url)
        self.addCleanup(resource.meta.client.close)
        table = resource.create_table(**definition(f"table-{next(self.numbers)}", sort, **more))
        if table.table_status != "ACTIVE":
            table.wait_until_exists(WaiterConfig={"Delay": 1, "MaxAttempts": 120})
        return table

    def fails(self, code, words, call, **parameters):
        """Returns the error response."""
        with self.assertRaises(ClientError) as caught:
            call(**parameters)
        self.assertEqual(caught.exception.response["Error"]["Code"], code, caught.exception)
        self.assertIn(words, caught.exception.response["Error"]["Message"])
        return caught.exception.response

"""An application that uses boto3 with its default retries and timeouts.

Arguments: the endpoint, the number of threads, and an access key's id and secret. Each call prints a line of JSON.
"""

import itertools
import json
import os
import random
import sys
import threading
import time

# No setting or credential of this machine applies.
for name in list(os.environ):
    if name.startswith(("AWS_", "BOTO")) or name.lower().endswith("_proxy"):
        del os.environ[name]
os.environ.update(AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull, AWS_EC2_METADATA_DISABLED="true")

import boto3
import urllib3

ENDPOINT, THREADS, KEY_ID, SECRET = sys.argv[1:]
TABLE = "application"
KEYS = 12
# An item is larger than a packet.
PADDING = "x" * 3000
# The bound on an eventually consistent read's age is one second.
STALE_SECONDS = 2
output = threading.Lock()
urllib3.disable_warnings()


def connect():
    # The nodes' certificates do not name the load balancer.
    return boto3.Session(KEY_ID, SECRET, region_name="local").client("dynamodb", endpoint_url=ENDPOINT, verify=False)


class Caller:
    """The only writer of its keys, each of which has a rising version."""

    def __init__(self, number):
        self.number, self.db, self.random = number, connect(), random.Random(number)
        self.versions = itertools.count(1)
        # For each key, the acknowledged versions with their times.
        self.history = {f"{number}-{key}": [(0, 0)] for key in range(KEYS)}

    def write(self, keys, send):
        version = next(self.versions)
        send([{"id": {"S": key}, "version": {"N": str(version)}, "padding": {"S": PADDING}} for key in keys])
        for key in keys:
            self.history[key].append((version, time.time()))

    def lacks_write(self, key, item, before):
        """Whether the item lacks a write that was acknowledged before that time."""
        version = int(item["version"]["N"]) if item else 0
        return any(newer > version and at < before for newer, at in self.history[key])

    def put(self, keys):
        self.write(keys[:1], lambda items: self.db.put_item(TableName=TABLE, Item=items[0]))

    def transact(self, keys):
        put = lambda item: {"Put": {"TableName": TABLE, "Item": item}}
        self.write(keys, lambda items: self.db.transact_write_items(TransactItems=list(map(put, items))))

    def batch(self, keys):
        def send(items):
            left = {TABLE: [{"PutRequest": {"Item": item}} for item in items]}
            while left:
                left = self.db.batch_write_item(RequestItems=left)["UnprocessedItems"]

        self.write(keys, send)

    def strong_get(self, keys):
        item = self.db.get_item(TableName=TABLE, Key={"id": {"S": keys[0]}}, ConsistentRead=True).get("Item")
        return "wrong" if self.lacks_write(keys[0], item, time.time()) else None

    def get(self, keys):
        before = time.time() - STALE_SECONDS
        item = self.db.get_item(TableName=TABLE, Key={"id": {"S": keys[0]}}).get("Item")
        return "stale" if self.lacks_write(keys[0], item, before) else "fresh"

    def scan(self, _keys):
        self.db.scan(TableName=TABLE, Limit=10)

    def describe(self, _keys):
        self.db.describe_table(TableName=TABLE)

    def run(self):
        calls = [self.put, self.get] * 4 + [self.strong_get] * 2 + [self.transact, self.batch, self.scan, self.describe]
        while True:
            call, keys = self.random.choice(calls), self.random.sample(list(self.history), 2)
            line = {"thread": self.number, "name": call.__name__, "start_s": time.time()}
            try:
                line["finding"] = call(keys)
            except Exception as error:  # noqa: BLE001 (the game day counts every kind of failure)
                line["error"] = str(error)
            with output:
                print(json.dumps({**line, "end_s": time.time()}), flush=True)
            time.sleep(0.1)


def create_table():
    db = connect()
    # The load balancer and the routers' access keys may need a moment.
    for attempts_left in reversed(range(60)):
        try:
            db.create_table(
                TableName=TABLE,
                KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
                AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
                BillingMode="PAY_PER_REQUEST",
            )
            break
        except db.exceptions.ResourceInUseException:
            break
        except Exception:
            if not attempts_left:
                raise
            time.sleep(1)
    db.get_waiter("table_exists").wait(TableName=TABLE, WaiterConfig={"Delay": 1})


create_table()
for caller in [Caller(number) for number in range(int(THREADS))]:
    threading.Thread(target=caller.run).start()

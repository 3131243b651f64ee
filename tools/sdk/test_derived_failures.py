"""An index and a stream stay equal to their table while nodes are killed, partitions split, and a node is drained."""

import itertools
import json
import pathlib
import random
import threading
import time
import unittest

import boto3
from botocore.exceptions import BotoCoreError, ClientError
from support import DEV_FOREBAY, ONCE, Dev, definition, forebay
from test_production import Cluster, eventually

INDEX = {
    "IndexName": "by-owner",
    "KeySchema": [{"AttributeName": "owner", "KeyType": "HASH"}],
    "Projection": {"ProjectionType": "INCLUDE", "NonKeyAttributes": ["serial"]},
}


class Ledger:
    """Writers that put and delete a few keys. Every put has a serial number of its own."""

    def __init__(self, client):
        self.client, self.acknowledged, self.serials, self.stop = client, [], itertools.count(), threading.Event()
        self.writers = [threading.Thread(target=self.write, args=[random.Random(seed)]) for seed in range(3)]
        for writer in self.writers:
            writer.start()

    def write(self, dice):
        while not self.stop.is_set():
            key, serial = {"pk": {"S": f"key-{dice.randrange(400)}"}}, str(next(self.serials))
            owner = {"owner": {"S": f"owner-{dice.randrange(9)}"}} if dice.randrange(5) else {}
            try:
                if dice.randrange(6) == 0:
                    self.client.delete_item(TableName="ledger", Key=key)
                else:
                    item = {**key, **owner, "serial": {"N": serial}, "text": {"S": "x" * 200}}
                    self.client.put_item(TableName="ledger", Item=item)
                    self.acknowledged.append(serial)
            except (BotoCoreError, ClientError):
                time.sleep(0.02)

    def await_more(self, count=100):
        wanted = len(self.acknowledged) + count
        eventually(lambda: len(self.acknowledged) >= wanted)

    def end(self):
        self.stop.set()
        for writer in self.writers:
            writer.join()


def scan(client, **more):
    pages = client.get_paginator("scan").paginate(TableName="ledger", **more)
    return sorted((item for page in pages for item in page["Items"]), key=lambda item: item["pk"]["S"])


def read_stream(streams, arn):
    """The shards, and all records so far, with those of each parent before its children's."""
    shards, records, read = streams.describe_stream(StreamArn=arn)["StreamDescription"]["Shards"], [], {None}
    for shard in shards:
        assert shard.get("ParentShardId") in read, shards
        read.add(shard["ShardId"])
        start = {"StreamArn": arn, "ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"}
        page = {"NextShardIterator": streams.get_shard_iterator(**start)["ShardIterator"], "Records": [None]}
        while page["Records"] and page.get("NextShardIterator"):
            page = streams.get_records(ShardIterator=page["NextShardIterator"])
            records += page["Records"]
    return shards, records


class DerivedFailures(unittest.TestCase):
    def test_an_index_added_under_load_and_the_stream_end_equal_to_the_table(self):
        cluster = Cluster()
        nodes, client = cluster.nodes, cluster.client(cluster.root)
        stream = {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}
        client.create_table(**definition("ledger", StreamSpecification=stream))
        describe = lambda: client.describe_table(TableName="ledger")["Table"]
        eventually(lambda: describe()["TableStatus"] == "ACTIVE")
        ledger = Ledger(cluster.client(cluster.root, cluster.http, ONCE))
        self.addCleanup(ledger.end)

        def split():
            cluster.admin("split", "--table", "ledger", "--node", nodes[0].ready["native"])

        def restart(node):
            listed = json.loads(cluster.admin("nodes", "--node", node.ready["native"], "--json"))
            own = next(it for it in listed if it["native"][0] == node.ready["native"])
            file = pathlib.Path(node.file)
            for port in ["native", "peer"]:
                file.write_text(file.read_text().replace(f'{port} = "127.0.0.1:0"', f'{port} = "{own[port][0]}"'))
            node.kill()
            ledger.await_more()
            node.start()
            ledger.await_more()

        ledger.await_more(400)
        attributes = [{"AttributeName": "owner", "AttributeType": "S"}]
        client.update_table(TableName="ledger", AttributeDefinitions=attributes, GlobalSecondaryIndexUpdates=[{"Create": INDEX}])
        for node in nodes:
            restart(node)
            split()
        made = forebay("certs", f"{cluster.directory}/certificates", "d")
        self.assertEqual(made.returncode, 0, made.stderr)
        spare = cluster.node("d", 2)
        cluster.admin("join", spare.ready["native"], "--node", nodes[0].ready["native"])
        cluster.admin("drain", nodes[2].ready["native"])
        ledger.await_more()
        ledger.end()

        eventually(lambda: describe()["GlobalSecondaryIndexes"][0]["IndexStatus"] == "ACTIVE")
        projection = lambda: [
            {name: item[name] for name in ["pk", "owner", "serial"]} for item in scan(client, ConsistentRead=True) if "owner" in item
        ]
        eventually(lambda: scan(client, IndexName="by-owner") == projection())
        self.assertGreater(len(projection()), 100)

        credentials = {"aws_access_key_id": cluster.root["AccessKeyId"], "aws_secret_access_key": cluster.root["SecretAccessKey"]}
        streams = boto3.client("dynamodbstreams", endpoint_url=cluster.http.ready["dynamodb"], **credentials)

        def replays_to_the_table():
            shards, records = read_stream(streams, describe()["LatestStreamArn"])
            items, serials = {}, []
            for change in (record["dynamodb"] for record in records):
                key = change["Keys"]["pk"]["S"]
                self.assertEqual(change.get("OldImage"), items.pop(key, None))
                if "NewImage" in change:
                    items[key] = change["NewImage"]
                    serials.append(change["NewImage"]["serial"]["N"])
            self.assertEqual(len(serials), len(set(serials)))
            is_whole = set(ledger.acknowledged) <= set(serials) and sum("ParentShardId" in it for it in shards) >= 6
            return is_whole and [items[key] for key in sorted(items)] == scan(client, ConsistentRead=True)

        eventually(replays_to_the_table)

    def test_a_recovered_node_rebuilds_its_indexes(self):
        dev = Dev("--nodes", "1")
        self.addCleanup(dev.remove)
        table = definition("ledger", GlobalSecondaryIndexes=[INDEX])
        table["AttributeDefinitions"].append({"AttributeName": "owner", "AttributeType": "S"})
        dev.client.create_table(**table)
        items = [{"pk": {"S": f"key-{number:02}"}, "owner": {"S": "ada"}, "serial": {"N": str(number)}} for number in range(40)]
        for item in items:
            dev.client.put_item(TableName="ledger", Item=item)
        dev.kill()
        recovered = forebay("recover", "--yes", f"{dev.directory}/data", program=DEV_FOREBAY)
        self.assertEqual(recovered.returncode, 0, recovered.stderr)
        dev.start()
        dev.client.delete_item(TableName="ledger", Key={"pk": items.pop()["pk"]})
        eventually(lambda: "rebuilding the index by-owner" in dev.log())
        eventually(lambda: scan(dev.client, IndexName="by-owner") == items)

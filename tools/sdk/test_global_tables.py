"""A table gets a replica through UpdateTable, and is written in both regions."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import boto3
from support import Case, Dev, definition, eventually, forebay
from test_index_keys import TYPED_ITEM, WITH_INDEX, is_indexed


class GlobalTables(Case):
    def setUp(self):
        pass

    def start(self, *options):
        self.dev = Dev("--regions", "2", *options)
        self.addCleanup(self.dev.remove)
        self.client = self.dev.client
        second = dict(field.split("=") for field in self.dev.process.stdout.readline().split()[1:])
        self.far = boto3.client("dynamodb", endpoint_url=second["dynamodb"])
        self.addCleanup(self.far.close)

    def update(self, action):
        return self.client.update_table(TableName="users", ReplicaUpdates=[{action: {"RegionName": "region-2"}}])

    def test_a_replica_gets_old_and_new_items_and_keeps_them_when_it_is_removed(self):
        def names(client):
            return {item["pk"]["S"] for item in client.scan(TableName="users")["Items"]}

        def replicas():
            return self.client.describe_table(TableName="users")["Table"].get("Replicas")

        self.start()
        self.client.create_table(**definition("users", **WITH_INDEX))
        self.client.get_waiter("table_exists").wait(TableName="users", WaiterConfig={"Delay": 1, "MaxAttempts": 120})
        self.client.put_item(TableName="users", Item=TYPED_ITEM | {"pk": {"S": "ada"}})
        self.assertEqual(self.update("Create")["TableDescription"]["GlobalTableVersion"], "2019.11.21")
        self.fails("ValidationException", "already has a replica", self.update, action="Create")
        arn = "arn:aws:dynamodb:region-2:000000000000:table/users"
        eventually(lambda: replicas() == [{"RegionName": "region-2", "ReplicaArn": arn, "ReplicaStatus": "ACTIVE"}])
        self.assertEqual(names(self.far), {"ada"})
        eventually(lambda: is_indexed(self.far, "users"))
        tag = {"ResourceArn": arn, "Tags": [{"Key": "for", "Value": "region-2"}]}
        self.fails("ValidationException", "endpoint of region-2", self.client.tag_resource, **tag)
        self.fails("ValidationException", "endpoint of region-2", self.client.update_table, TableName=arn, DeletionProtectionEnabled=True)
        self.far.tag_resource(**tag)
        misnamed = boto3.client("dynamodb", "region-2", endpoint_url=self.dev.url)
        self.addCleanup(misnamed.close)
        self.assertEqual(misnamed.list_tags_of_resource(ResourceArn=misnamed.describe_table(TableName="users")["Table"]["TableArn"])["Tags"], [])

        largest = {"pk": {"S": "grace"}, "text": {"S": "x" * (400 * 1024 - len("pkgracetext"))}}
        delete = {"Delete": {"TableName": "users", "Key": {"pk": {"S": "ada"}}}}
        self.far.transact_write_items(TransactItems=[{"Put": {"TableName": "users", "Item": largest}}, delete])
        eventually(lambda: names(self.client) == {"grace"})
        self.assertEqual(self.client.get_item(TableName="users", Key={"pk": {"S": "grace"}})["Item"], largest)

        self.update("Delete")
        eventually(lambda: replicas() is None)
        self.client.delete_table(TableName="users")
        self.assertEqual(names(self.far), {"grace"})
        self.fails("ResourceInUseException", "replicas release", self.far.put_item, TableName="users", Item={"pk": {"S": "late"}})

    def test_a_region_that_deletes_removed_replicas_loses_no_write_and_takes_the_replica_again(self):
        def add():
            self.update("Create")
            eventually(lambda: "'ReplicaStatus': 'ACTIVE'" in str(self.client.describe_table(TableName="users")))

        def write_until_deleted():
            deadline = time.monotonic() + 120
            for key in map(str, itertools.count()):
                self.assertLess(time.monotonic(), deadline)
                try:
                    self.far.put_item(TableName="users", Item={"pk": {"S": key}})
                    written.add(key)
                except self.far.exceptions.ResourceInUseException:
                    time.sleep(0.005)
                except self.far.exceptions.ResourceNotFoundException:
                    return

        self.start("--nodes", "1", "--delete-removed-replicas")
        self.client.create_table(**definition("users"))
        add()
        written = set()
        with ThreadPoolExecutor() as pool:
            writer = pool.submit(write_until_deleted)
            eventually(lambda: written)
            self.update("Delete")
            writer.result()
        eventually(lambda: self.far.list_tables()["TableNames"] == [])
        add()
        self.assertEqual(written - {it["pk"]["S"] for it in self.far.scan(TableName="users")["Items"]}, set())
        self.assertNotIn("may be lost", self.dev.log())
        removal = forebay("replicas", "remove", "users", "region-1", "--yes", "--node", self.dev.node)
        self.assertIn("was deleted in this region", removal.stderr)
        # The directory knows its regions.
        self.dev.kill()
        self.dev.options = ["--delete-removed-replicas"]
        self.dev.start()

"""`forebay copy` between Ministack and Forebay, and within Forebay."""

import json
import time
from contextlib import ExitStack
from unittest import mock

import ministack_server
from copying import Copy, contents, fill, item, key, writing
from support import Case, definition, eventually, forebay

ITEMS = 600


def stream(view):
    return {"StreamSpecification": {"StreamEnabled": True, "StreamViewType": view}}


def ttl(client, table):
    return client.describe_time_to_live(TableName=table)["TimeToLiveDescription"]["TimeToLiveStatus"]


class Copies(Case):
    def setUp(self):
        super().setUp()
        self.other = ministack_server.Server(self.enterContext(ExitStack()))

    def inward(self, table, *options):
        return Copy(self, table, self.other.url, self.dev.url, *options, **ministack_server.variables("FROM"))

    def move(self, copy, source, target, meanwhile=lambda: None):
        """Under writes, with one kill during the scan and one after it."""
        scan = lambda: json.loads(copy.state.read_text())["scans"][0]
        with writing(source, "moved", ITEMS) as written:
            copy.start("--read-units", "1")
            copy.wait(lambda: copy.state.exists() and scan()["items"] > 0)
            copy.kill()
            meanwhile()
            copy.start()
            copy.wait(copy.is_in_sync)
            self.assertRegex(copy.log.read_text(), r"(?s)resuming.*verified: no item differed")
            self.assertIn("stop it first", copy.run("--finish", code=14))
            copy.kill()
            count = len(written)
            eventually(lambda: len(written) > count + 30)
            self.assertEqual(ttl(target, "moved"), "DISABLED")
        self.assertIn("safe to switch", copy.run("--finish"))
        self.assertEqual(contents(target, "moved"), contents(source, "moved"))
        self.assertEqual(ttl(target, "moved"), "ENABLED")
        self.assertIn("is finished", copy.run("--finish", code=2))

    def test_a_table_in_use_moves_in_and_back_through_kills_and_a_split(self):
        other, tags = self.other.client, [{"Key": "team", "Value": "shop"}]
        table = definition("moved", "N", Tags=tags, DeletionProtectionEnabled=True, **stream("NEW_AND_OLD_IMAGES"))
        table["AttributeDefinitions"].append({"AttributeName": "color", "AttributeType": "S"})
        by = lambda *names: [{"AttributeName": name, "KeyType": role} for name, role in zip(names, ["HASH", "RANGE"])]
        for kind, schema in [("Global", by("color")), ("Local", by("pk", "color"))]:
            table[f"{kind}SecondaryIndexes"] = [{"IndexName": kind, "KeySchema": schema, "Projection": {"ProjectionType": "ALL"}}]
        other.create_table(**table)
        other.update_time_to_live(TableName="moved", TimeToLiveSpecification={"Enabled": True, "AttributeName": "ends"})
        fill(other, "moved", ITEMS)
        self.move(self.inward("moved", "--follow", "--verify"), other, self.client)
        created = self.client.describe_table(TableName="moved")["Table"]
        for member in ["StreamSpecification", "DeletionProtectionEnabled"]:
            self.assertEqual(created[member], table[member])
        self.assertEqual(self.client.list_tags_of_resource(ResourceArn=created["TableArn"])["Tags"], tags)
        for index in ["Global", "Local"]:
            self.assertEqual(self.client.scan(TableName="moved", IndexName=index)["Count"], len(contents(other, "moved")))

        other.put_item(TableName="moved", Item=item(10 * ITEMS))
        back = Copy(self, "moved", self.dev.url, self.other.url, "--follow", "--verify", **ministack_server.variables("TO"))
        self.assertIn("has items", back.run(code=2))
        back.command.append("--overwrite")
        self.assertIn("has TTL enabled", back.run(code=2))
        other.update_time_to_live(TableName="moved", TimeToLiveSpecification={"Enabled": False, "AttributeName": "ends"})
        split = lambda: forebay("admin", "split", "--node", self.dev.node, "--table", "moved", "--at", "key-0", "1").check_returncode()
        self.move(back, self.client, other, split)
        self.assertIn('"parent":"shardId', back.state.read_text())

    def test_forged_differences_are_named_and_prevent_the_switch(self):
        self.other.client.create_table(**definition("forged", "N"))
        fill(self.other.client, "forged", 30)
        spelling = {"set": {"NS": ["3", "1.50", "2e1"]}, "texts": {"SS": ["b", "a"]}}
        self.other.client.put_item(TableName="forged", Item=item(9) | spelling)
        copy = self.inward("forged", "--follow")
        copy.start()
        copy.wait(copy.is_in_sync)
        copy.kill()
        self.client.put_item(TableName="forged", Item=item(0, 5))
        self.client.delete_item(TableName="forged", Key=key(3))
        self.client.put_item(TableName="forged", Item=item(90))
        expected = [
            'differs: {"pk":{"S":"key-0"},"sk":{"N":"0"}} in the attributes ["version"]',
            'differs: {"pk":{"S":"key-1"},"sk":{"N":"0"}} is missing in the target',
            'differs: {"pk":{"S":"key-30"},"sk":{"N":"0"}} is only in the target',
        ]
        self.assertEqual(sorted(it for it in copy.run("--verify", code=17).splitlines() if "differs" in it), expected)
        self.assertIn("differ in 3 items", copy.run("--finish", code=17))
        copy.state.unlink()
        self.assertIn("verified: no item differed", copy.run("--overwrite", "--verify", "--finish"))

    def test_the_finish_waits_until_the_writes_have_ended(self):
        self.other.client.create_table(**definition("busy", "N"))
        call, numbers = self.other.call, list(range(10))

        def write_before_each_poll(operation, body):
            if operation == "GetRecords" and numbers:
                call("PutItem", {"TableName": "busy", "Item": key(numbers.pop())})
            return call(operation, body)

        self.other.call = write_before_each_poll
        self.assertIn("safe to switch", self.inward("busy").run("--follow", "--finish"))
        self.assertEqual(len(contents(self.client, "busy")), 10)

    def test_a_verified_finish_finds_a_write_behind_empty_pages(self):
        self.other.client.create_table(**definition("hidden", "N"))
        copy, call = self.inward("hidden", "--follow", "--verify"), self.other.call
        copy.start()
        copy.wait(copy.is_in_sync)
        copy.kill()
        self.other.client.put_item(TableName="hidden", Item=item(1))

        def empty_pages(operation, body):
            if operation == "GetRecords":
                return 200, {"Records": [], "NextShardIterator": body["ShardIterator"]}
            return call(operation, body)

        with mock.patch.object(self.other, "call", empty_pages):
            self.assertIn("is missing in the target", copy.run("--finish", code=17))
        self.assertIn("safe to switch", copy.run("--finish", "--repair"))
        self.assertEqual(list(contents(self.client, "hidden").values()), [item(1)])

    def test_a_trimmed_or_disabled_stream_is_an_error(self):
        other = self.other.client
        other.create_table(**definition("trimmed", "N", **stream("KEYS_ONLY")))
        copy = self.inward("trimmed", "--follow")
        copy.start()
        copy.wait(copy.is_in_sync)
        other.put_item(TableName="trimmed", Item=item(1))
        copy.wait(lambda: '"last":[' in copy.state.read_text())
        copy.kill()
        self.assertEqual(list(contents(self.client, "trimmed").values()), [item(1)])
        with mock.patch.object(self.other.ministack.module, "_STREAM_RETENTION_SECONDS", -60):
            other.put_item(TableName="trimmed", Item=item(2))
        # With a valid iterator, and with an expired one.
        for self.other.calls["GetRecords"] in [0, 4]:
            self.assertRegex(copy.run("--finish", code=17), "no longer has all changes.*trimmed")
        other.update_table(TableName="trimmed", StreamSpecification={"StreamEnabled": False})
        self.assertIn("it was disabled", copy.run("--finish", code=17))

    def test_a_copy_within_a_cluster_takes_its_share_and_only_its_own_target(self):
        name = self.create("N", ProvisionedThroughput={"ReadCapacityUnits": 900, "WriteCapacityUnits": 7}).name
        fill(self.client, name, 50)
        copy = Copy(self, name, self.dev.url, self.dev.url)
        self.assertIn("the source itself", copy.run("--overwrite", code=2))
        self.assertIn("another key", copy.run("--to-table", self.create().name, code=2))
        self.assertIn("up to 90 read units", copy.run("--to-table", "twin", "--share", "10"))
        self.assertEqual(contents(self.client, "twin"), contents(self.client, name))
        self.assertIn("began without --follow", copy.run("--to-table", "twin", "--follow", code=2))
        deleted = self.client.delete_table(TableName="twin")["TableDescription"]
        self.assertEqual(deleted["ProvisionedThroughput"]["WriteCapacityUnits"], 7)
        self.assertIn("was deleted", copy.run("--to-table", "twin", code=2))

    def within(self, **options):
        name = self.create("N", **options).name
        return name, Copy(self, name, self.dev.url, self.dev.url, "--to-table", f"{name}-copy")

    def test_a_finish_without_a_stream_compares(self):
        name, copy = self.within()
        copy.run()
        self.client.put_item(TableName=name, Item=item(1))
        self.assertIn("is missing in the target", copy.run("--finish", code=17))

    def test_an_item_that_has_expired_since_its_copy_is_no_difference(self):
        name, copy = self.within()
        self.client.put_item(TableName=name, Item=key(1) | {"ends": {"N": str(int(time.time()) - 60)}})
        copy.run()
        self.client.update_time_to_live(TableName=name, TimeToLiveSpecification={"Enabled": True, "AttributeName": "ends"})
        eventually(lambda: not contents(self.client, name))
        self.assertIn("verified: no item differed", copy.run("--finish"))

    def test_a_lost_position_reverts_no_item_and_makes_the_finish_compare(self):
        other, call = self.other.client, self.other.call
        other.create_table(**definition("rewound", "N", **stream("NEW_IMAGE")))
        for version in [1, 2]:
            other.put_item(TableName="rewound", Item=item(0, version))
        copy = self.inward("rewound", "--follow")

        def only_the_oldest_record(operation, body):
            if operation == "GetRecords" and not expired and contents(self.client, "rewound"):
                expired.append(body)
                return 400, {"__type": "ExpiredIteratorException"}
            status, response = call(operation, body)
            if "Records" in response:
                response["Records"] = [it for it in response["Records"] if it["dynamodb"]["NewImage"]["version"]["N"] == "1"]
            return status, response

        expired = []
        self.other.call = only_the_oldest_record
        self.assertIn("verified: no item differed", copy.run("--finish", "--trust-stream"))
        self.assertEqual(list(contents(self.client, "rewound").values()), [item(0, 2)])

    def test_swapped_ends_do_not_empty_a_protected_table(self):
        name, copy = self.within()
        self.client.create_table(**definition(f"{name}-copy", "N", DeletionProtectionEnabled=True))
        fill(self.client, f"{name}-copy", 30)
        self.assertIn("has deletion protection", copy.run("--overwrite", code=2))
        self.assertEqual(len(contents(self.client, f"{name}-copy")), 30)
        copy.run("--overwrite", "--delete-protected")
        self.assertEqual(contents(self.client, f"{name}-copy"), {})

    def test_an_item_that_the_target_rejects_is_named(self):
        name, copy = self.within()
        fill(self.client, name, 30)
        self.client.put_item(TableName=name, Item=key(7) | {"color": {"NULL": True}})
        index = {"IndexName": "color", "KeySchema": [{"AttributeName": "color", "KeyType": "HASH"}], "Projection": {"ProjectionType": "ALL"}}
        table = definition(f"{name}-copy", "N", GlobalSecondaryIndexes=[index])
        table["AttributeDefinitions"].append({"AttributeName": "color", "AttributeType": "S"})
        self.client.create_table(**table)
        self.assertIn('key is {"pk":{"S":"key-2"},"sk":{"N":"1"}}', copy.run(code=1))

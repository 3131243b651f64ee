"""A table's settings through `forebay export` and `forebay import`."""

import tempfile
import time
from pathlib import Path

from support import Case, forebay
from test_index_keys import TYPED_ITEM, WITH_INDEX, is_indexed
from test_indexes import attributes, index


class Export(Case):
    def setUp(self):
        super().setUp()
        self.directory = self.enterContext(tempfile.TemporaryDirectory())

    def transfer(self, verb, table, path="folder", *options):
        options += ("--scan",) * (verb == "export")
        result = forebay(verb, table, f"{self.directory}/{path}", "--node", self.dev.node, *options)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stderr

    def ttl(self, name):
        return self.client.describe_time_to_live(TableName=name)["TimeToLiveDescription"].get("AttributeName")

    def settings(self, name):
        table = self.client.describe_table(TableName=name)["Table"]
        members = ["TableStatus", "StreamSpecification", "ProvisionedThroughput", "TableClassSummary"]
        indexes = [it | {"IndexArn": ""} for it in table["GlobalSecondaryIndexes"] + table["LocalSecondaryIndexes"]]
        tags = self.client.list_tags_of_resource(ResourceArn=table["TableArn"])["Tags"]
        return [table[it] for it in members], indexes, tags, self.ttl(name)

    def test_the_settings_travel_with_a_folder_and_every_loss_is_named(self):
        units = {"ProvisionedThroughput": {"ReadCapacityUnits": 5, "WriteCapacityUnits": 7}}
        table = self.create(
            "N",
            AttributeDefinitions=attributes("pk", "sk", "color"),
            GlobalSecondaryIndexes=[index("global", ["color"]) | units],
            LocalSecondaryIndexes=[index("local", ["pk", "color"])],
            StreamSpecification={"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"},
            Tags=[{"Key": "team", "Value": "a"}],
            DeletionProtectionEnabled=True,
            TableClass="STANDARD_INFREQUENT_ACCESS",
            **units,
        )
        self.client.update_time_to_live(TableName=table.name, TimeToLiveSpecification={"Enabled": True, "AttributeName": "ends"})
        table.put_item(Item={"pk": "a", "sk": 1, "color": "red", "ends": int(time.time()) + 86_400})
        self.transfer("export", table.name)
        self.assertIn("TTL on ends", self.transfer("import", "imported"))
        for name in ["global", "local"]:
            self.assertEqual([self.client.scan(TableName=it, IndexName=name)["Count"] for it in [table.name, "imported"]], [1, 1])
        self.assertEqual(self.settings("imported"), self.settings(table.name))
        # The copy has no deletion protection.
        self.client.delete_table(TableName="imported")

        self.transfer("import", "bare", "folder", "--no-settings")
        self.assertIn("without the export's: index local, index global, TTL on ends", self.transfer("import", "bare"))
        self.assertIn("index global", self.transfer("export", table.name, "items.json"))

    def test_an_index_keeps_its_key_of_several_attributes_and_its_maximum(self):
        name = self.create(**WITH_INDEX).name
        self.client.put_item(TableName=name, Item=TYPED_ITEM)
        self.transfer("export", name)
        self.transfer("import", "dated")
        self.assertTrue(is_indexed(self.client, "dated"))

    def test_an_import_does_not_expire_its_items_silently(self):
        table = self.create()
        table.put_item(Item={"pk": "a", "ends": int(time.time()) - 60})
        self.client.update_time_to_live(TableName=table.name, TimeToLiveSpecification={"Enabled": True, "AttributeName": "unused"})
        self.transfer("export", table.name)
        # As if the item had expired since the export.
        path = Path(self.directory, "folder", "table.json")
        path.write_text(path.read_text().replace("unused", "ends"))
        self.assertIn("1 expired item; `forebay ttl expired ends`", self.transfer("import", "expired"))
        self.assertEqual((self.ttl("expired"), self.client.scan(TableName="expired")["Count"]), (None, 1))
        forebay("ttl", "expired", "ends", "--node", self.dev.node)
        self.assertIn("the TTL of table expired will delete 1 expired item", self.transfer("import", "expired"))

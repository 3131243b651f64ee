"""Backups and point-in-time recovery, against `forebay dev --archive`."""

import contextlib
import datetime
import functools
import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support import DEV_FOREBAY, Case, Dev, definition, dev_directory, forebay
from test_index_keys import TYPED_ITEM, WITH_INDEX, is_indexed
from test_indexes import attributes, index

MISSING_ARN = "arn:aws:dynamodb:eu-west-1:000000000000:table/absent/backup/01700000000000-0123abcd"
THROUGHPUT = {"ReadCapacityUnits": 3, "WriteCapacityUnits": 4}


def wait_for(find):
    """The first result of `find` that is true."""
    deadline = time.monotonic() + 120
    while not (found := find()):
        assert time.monotonic() < deadline, "the wait has timed out"
        time.sleep(0.2)
    return found


class WithArchive(Case):
    @classmethod
    def setUpClass(cls):
        archive = cls.archive = dev_directory()
        cls.addClassCleanup(shutil.rmtree, archive, ignore_errors=True)
        cls.dev = Dev("--archive", archive)
        cls.addClassCleanup(cls.dev.remove)

    def setUp(self):
        pass

    @property
    def client(self):
        return self.dev.client

    def put(self, table, *keys):
        for key in keys:
            self.client.put_item(TableName=table, Item={"pk": {"S": key}})

    def restored_keys(self, table):
        wait_for(lambda: self.client.describe_table(TableName=table)["Table"]["TableStatus"] == "ACTIVE")
        return sorted(item["pk"]["S"] for item in self.client.scan(TableName=table)["Items"])

    def recovery(self, table):
        description = self.client.describe_continuous_backups(TableName=table)["ContinuousBackupsDescription"]
        return description["PointInTimeRecoveryDescription"]

    def set_recovery(self, table, **specification):
        response = self.client.update_continuous_backups(TableName=table, PointInTimeRecoverySpecification=specification)
        return response["ContinuousBackupsDescription"]["PointInTimeRecoveryDescription"]["PointInTimeRecoveryStatus"]

    def restart(self):
        self.dev.kill()
        self.dev.start()

    def test_a_restore_keeps_an_index_of_several_attributes_and_takes_overrides(self):
        self.client.create_table(**definition("dated", **WITH_INDEX))
        self.client.put_item(TableName="dated", Item=TYPED_ITEM)
        arn = self.client.create_backup(TableName="dated", BackupName="dated")["BackupDetails"]["BackupArn"]
        self.addCleanup(self.client.delete_backup, BackupArn=arn)
        wait_for(lambda: "AVAILABLE" in str(self.client.describe_backup(BackupArn=arn)))
        maximum = {"MaxReadRequestUnits": 7}
        overrides = {"OnDemandThroughputOverride": maximum, "SSESpecificationOverride": {"Enabled": True}}
        table = self.client.restore_table_from_backup(BackupArn=arn, TargetTableName="redated", **overrides)["TableDescription"]
        self.assertEqual((table["OnDemandThroughput"], table["SSEDescription"]["Status"]), (maximum, "ENABLED"))
        wait_for(lambda: is_indexed(self.client, "redated"))

    def back_up(self, table):
        arn = self.client.create_backup(TableName=table, BackupName=table)["BackupDetails"]["BackupArn"]
        wait_for(lambda: "AVAILABLE" in str(self.client.describe_backup(BackupArn=arn)))
        return arn

    def test_a_restored_table_is_archived_although_its_source_is_excluded(self):
        self.client.create_table(**definition("excluded"))
        self.put("excluded", "a")
        self.set_recovery("excluded", PointInTimeRecoveryEnabled=False)
        arn = self.back_up("excluded")
        self.addCleanup(self.client.delete_backup, BackupArn=arn)
        self.client.restore_table_from_backup(BackupArn=arn, TargetTableName="included")
        self.assertEqual(self.restored_keys("included"), ["a"])
        self.assertEqual(self.recovery("included")["PointInTimeRecoveryStatus"], "ENABLED")

    def test_a_backup_in_use_is_not_deleted_and_a_restore_whose_backup_is_gone_leaves_no_table(self):
        self.client.create_table(**definition("needed"))
        self.put("needed", "a")
        arn = self.back_up("needed")
        # Without its chunk, the restore stays unfinished.
        [chunk] = [it for it in Path(self.archive).glob(f"*/backup-chunks/{arn.split('/')[-1]}/**/*") if it.is_file()]
        chunk.unlink()
        self.client.restore_table_from_backup(BackupArn=arn, TargetTableName="orphan")
        self.fails("BackupInUseException", "restored to table orphan", self.client.delete_backup, BackupArn=arn)
        # This command does not ask the cluster.
        forebay("backup", "delete", "needed", "needed", "--archive", self.archive, "--yes", program=DEV_FOREBAY).check_returncode()
        self.client.get_waiter("table_not_exists").wait(TableName="orphan", WaiterConfig={"Delay": 1, "MaxAttempts": 120})

    def test_of_concurrent_deletions_of_a_backup_one_succeeds(self):
        self.client.create_table(**definition("contested"))
        arn = self.back_up("contested")
        with ThreadPoolExecutor(6) as pool:
            errors = [it.exception() for it in [pool.submit(self.client.delete_backup, BackupArn=arn) for _ in range(6)]]
        codes = [error.response["Error"]["Code"] for error in errors if error]
        self.assertEqual(len(codes), 5)
        self.assertLessEqual(set(codes), {"BackupInUseException", "BackupNotFoundException"})
        self.fails("BackupNotFoundException", f"Backup not found: {arn}", self.client.describe_backup, BackupArn=arn)

    def test_the_status_of_the_archive_leaves_out_internal_tables(self):
        self.client.create_table(**definition("indexed", **WITH_INDEX))
        self.client.put_item(TableName="indexed", Item=TYPED_ITEM)
        wait_for(lambda: is_indexed(self.client, "indexed"))
        status = json.loads(forebay("archive", "status", "--json", "--node", self.dev.node).stdout)
        names = {table["name"] for table in status["tables"] if table["state"] != "deleted"}
        self.assertIn("indexed", names)
        self.assertLessEqual(names, set(self.client.list_tables()["TableNames"]))

    def test_a_provisioned_table_is_not_restored_with_an_on_demand_maximum(self):
        billing = {"BillingMode": "PROVISIONED", "ProvisionedThroughput": {"ReadCapacityUnits": 5, "WriteCapacityUnits": 5}}
        self.client.create_table(**definition("fixed") | billing)
        wait_for(lambda: "EarliestRestorableDateTime" in self.recovery("fixed"))
        names = {"SourceTableName": "fixed", "TargetTableName": "never", "UseLatestRestorableTime": True}
        restore, maximum = self.client.restore_table_to_point_in_time, {"MaxReadRequestUnits": 7}
        self.fails("ValidationException", "BillingModeOverride", restore, **names, OnDemandThroughputOverride=maximum)

    def test_a_restore_to_a_time_that_has_just_passed_waits_for_the_archive(self):
        self.client.create_table(**definition("recent"))
        wait_for(lambda: "EarliestRestorableDateTime" in self.recovery("recent"))
        self.put("recent", "a")
        written = int(time.time()) + 1
        time.sleep(written + 0.1 - time.time())
        restore = functools.partial(self.client.restore_table_to_point_in_time, SourceTableName="recent", TargetTableName="just-now")
        for _ in range(5):
            # One attempt waits for less than the archive's interval, and SDKs retry this error.
            with contextlib.suppress(self.client.exceptions.InternalServerError):
                restore(RestoreDateTime=written)
                break
        self.assertEqual(self.restored_keys("just-now"), ["a"])

    def test_a_table_is_restored_to_a_time_between_two_writes(self):
        tags = [{"Key": "team", "Value": "shop"}]
        source = self.client.create_table(**definition("orders", Tags=tags))["TableDescription"]["TableArn"]
        self.put("orders", "a")
        wait_for(lambda: "EarliestRestorableDateTime" in self.recovery("orders"))
        between = int(time.time()) + 1
        time.sleep(between + 0.1 - time.time())
        self.put("orders", "b")
        written = time.time()
        wait_for(lambda: self.recovery("orders")["LatestRestorableDateTime"].timestamp() > written)

        restore = functools.partial(self.client.restore_table_to_point_in_time, SourceTableName="orders")
        self.fails("InvalidRestoreTimeException", "must be within EarliestRestorableDateTime", restore, TargetTableName="early", RestoreDateTime=1)
        self.fails("TableAlreadyExistsException", "orders", restore, TargetTableName="orders", RestoreDateTime=between)
        # A wrong time is reported before a taken name, even if the time is wrong by only a millisecond.
        earliest = self.recovery("orders")["EarliestRestorableDateTime"]
        for wrong in [1, earliest - datetime.timedelta(milliseconds=1), time.time() + 3600]:
            self.fails("InvalidRestoreTimeException", "must be within", restore, TargetTableName="orders", RestoreDateTime=wrong)
        self.fails("ValidationException", "Either one of", restore, TargetTableName="never")
        self.fails(
            "TableNotFoundException", "absent", restore, SourceTableName="absent", TargetTableName="never", RestoreDateTime=1
        )
        table = restore(TargetTableName="then", RestoreDateTime=between)["TableDescription"]
        self.assertEqual((table["TableStatus"], table["RestoreSummary"]["RestoreInProgress"]), ("CREATING", True))
        restore(TargetTableName="latest", UseLatestRestorableTime=True)
        self.assertEqual((self.restored_keys("then"), self.restored_keys("latest")), (["a"], ["a", "b"]))

        table = self.client.describe_table(TableName="then")["Table"]
        summary = table["RestoreSummary"]
        self.assertEqual(summary.pop("RestoreDateTime").timestamp(), between)
        self.assertEqual(summary, {"SourceTableArn": source, "RestoreInProgress": False})
        self.assertEqual(self.client.list_tags_of_resource(ResourceArn=table["TableArn"])["Tags"], tags)

        self.assertEqual(self.set_recovery("orders", PointInTimeRecoveryEnabled=False), "DISABLED")
        self.fails(
            "PointInTimeRecoveryUnavailableException", "orders", restore, TargetTableName="never", UseLatestRestorableTime=True
        )
        for days in [35, 7, 1, 35]:
            self.assertEqual(self.set_recovery("orders", PointInTimeRecoveryEnabled=True, RecoveryPeriodInDays=days), "ENABLED")
            self.assertEqual(self.recovery("orders")["RecoveryPeriodInDays"], days)

    def test_a_restore_keeps_the_indexes_that_it_names(self):
        kept, local = index("kept", ["color"]), index("local", ["pk", "color"])
        indexes = {"GlobalSecondaryIndexes": [kept, index("dropped", ["sk"])], "LocalSecondaryIndexes": [local]}
        self.client.create_table(**definition("chosen", "N", AttributeDefinitions=attributes("pk", "sk", "color"), **indexes))
        wait_for(lambda: "EarliestRestorableDateTime" in self.recovery("chosen"))
        names = {"SourceTableName": "chosen", "TargetTableName": "fewer", "UseLatestRestorableTime": True}
        restore = functools.partial(self.client.restore_table_to_point_in_time, **names, LocalSecondaryIndexOverride=[local])
        for other, words in [(index("new", ["color"]), "no index new"), (index("kept", ["sk"]), "KeySchema"), (local, "of this kind")]:
            self.fails("ValidationException", words, restore, GlobalSecondaryIndexOverride=[other])
        own = {"GlobalSecondaryIndexOverride": [kept | {"ProvisionedThroughput": THROUGHPUT | {"ReadCapacityUnits": 9}}]}
        self.fails("ValidationException", "billing mode", restore, **own)
        table = restore(**own, BillingModeOverride="PROVISIONED", ProvisionedThroughputOverride=THROUGHPUT)["TableDescription"]
        [found], [_] = table["GlobalSecondaryIndexes"], table["LocalSecondaryIndexes"]
        self.assertEqual((found["IndexName"], found["ProvisionedThroughput"]["ReadCapacityUnits"]), ("kept", 9))

    def test_backups_and_restores_survive_kills_and_the_tables_deletion(self):
        self.client.create_table(**definition("users"))
        self.put("users", "a", "b")
        details = [self.client.create_backup(TableName="users", BackupName="daily")["BackupDetails"] for _ in range(2)]
        self.assertEqual([it["BackupStatus"] for it in details], ["CREATING"] * 2)
        first, second = sorted(it["BackupArn"] for it in details)
        self.restart()

        def describe(arn):
            return self.client.describe_backup(BackupArn=arn)["BackupDescription"]

        wait_for(lambda: all(describe(arn)["BackupDetails"]["BackupStatus"] == "AVAILABLE" for arn in (first, second)))
        self.put("users", "c")
        self.client.delete_table(TableName="users")
        source = describe(first)["SourceTableDetails"]
        self.assertEqual((source["TableName"], source["ItemCount"], source["BillingMode"]), ("users", 2, "PAY_PER_REQUEST"))
        # Rights follow the table in the ARN.
        self.fails("BackupNotFoundException", "other", describe, arn=first.replace("table/users", "table/other"))

        def listed(**parameters):
            page = self.client.list_backups(**parameters)
            return [summary["BackupArn"] for summary in page["BackupSummaries"]], page.get("LastEvaluatedBackupArn")

        self.assertEqual(listed(TableName="users", Limit=1), ([first], first))
        self.assertEqual(listed(Limit=1, ExclusiveStartBackupArn=first), ([second], None))
        for nothing in [{"TableName": "other"}, {"BackupType": "SYSTEM"}, {"TimeRangeUpperBound": 1}]:
            self.assertEqual(listed(**nothing), ([], None))

        self.client.restore_table_from_backup(
            TargetTableName="users", BackupArn=first, BillingModeOverride="PROVISIONED", ProvisionedThroughputOverride=THROUGHPUT
        )
        self.restart()
        self.assertEqual(self.restored_keys("users"), ["a", "b"])
        table = self.client.describe_table(TableName="users")["Table"]
        self.assertEqual((table["RestoreSummary"]["SourceBackupArn"], table["ProvisionedThroughput"]["WriteCapacityUnits"]), (first, 4))

        deleted = self.client.delete_backup(BackupArn=first)["BackupDescription"]
        self.assertEqual(deleted["BackupDetails"]["BackupStatus"], "DELETED")
        self.assertEqual(listed(), ([second], None))
        self.fails("BackupNotFoundException", "no backup", self.client.restore_table_from_backup, TargetTableName="never", BackupArn=first)


class WithoutArchive(Case):
    def test_operations_that_start_no_archive_say_that_there_is_none(self):
        client, name = self.client, self.create().name
        description = client.describe_continuous_backups(TableName=name)["ContinuousBackupsDescription"]
        self.assertEqual(description["PointInTimeRecoveryDescription"], {"PointInTimeRecoveryStatus": "DISABLED"})
        self.assertEqual(client.list_backups()["BackupSummaries"], [])
        latest = {"SourceTableName": name, "TargetTableName": "never", "UseLatestRestorableTime": True}
        self.fails("PointInTimeRecoveryUnavailableException", "not enabled", client.restore_table_to_point_in_time, **latest)
        self.fails("BackupNotFoundException", "has no archive", client.describe_backup, BackupArn=MISSING_ARN)

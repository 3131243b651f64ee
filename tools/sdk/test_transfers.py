"""ExportTableToPointInTime and ImportTable, with a directory or a mock of S3 as the bucket."""

import functools
import gzip
import hashlib
import json
import shutil
import time
from pathlib import Path

from copying import contents, fill, item, key
from mock_s3 import MockS3
from support import Case, Dev, definition, dev_directory, eventually, forebay


def ended(dev, description):
    """The last description of an export or import."""
    kind, member = ("Export", "ExportDescription") if "ExportArn" in description else ("Import", "ImportTableDescription")
    describe = lambda: getattr(dev.client, f"describe_{kind.lower()}")(**{f"{kind}Arn": description[f"{kind}Arn"]})[member]
    eventually(lambda: describe()[f"{kind}Status"] != "IN_PROGRESS" or time.sleep(0.1))
    return describe()


def ranked(name: str) -> dict:
    """A table with an index on the number `rank`."""
    table = definition(name, "N")
    table["AttributeDefinitions"].append({"AttributeName": "rank", "AttributeType": "N"})
    schema = [{"AttributeName": "rank", "KeyType": "HASH"}]
    table["GlobalSecondaryIndexes"] = [{"IndexName": "ranks", "KeySchema": schema, "Projection": {"ProjectionType": "ALL"}}]
    return table


class Transfers(Case):
    @classmethod
    def setUpClass(cls):
        cls.bucket = Path(dev_directory())
        cls.addClassCleanup(shutil.rmtree, cls.bucket, ignore_errors=True)
        cls.dev = Dev("--allow-bucket", cls.bucket)
        cls.addClassCleanup(cls.dev.remove)

    def setUp(self):
        self.client = self.dev.client

    def restart(self):
        self.dev.kill()
        self.dev.start()
        self.setUp()

    def export(self, **more):
        return self.client.export_table_to_point_in_time(**{"S3Bucket": self.bucket.name} | more)["ExportDescription"]

    def load(self, table, prefix, **more):
        source = {"S3Bucket": self.bucket.name, "S3KeyPrefix": prefix}
        request = {"S3BucketSource": source, "InputFormat": "DYNAMODB_JSON", "TableCreationParameters": definition(table, "N")}
        return self.client.import_table(**request | more)["ImportTableDescription"]

    def imported(self, table):
        eventually(lambda: self.client.describe_table(TableName=table)["Table"]["TableStatus"] == "ACTIVE")
        return contents(self.client, table)

    def test_an_export_of_one_moment_survives_a_kill_and_both_imports_read_it(self):
        arn = self.client.create_table(**definition("orders", "N"))["TableDescription"]["TableArn"]
        fill(self.client, "orders", 300)
        export, expected = functools.partial(self.export, TableArn=arn), contents(self.client, "orders")
        present = ended(self.dev, export(S3Prefix="now"))
        self.assertEqual((present["ExportStatus"], present["ItemCount"]), ("COMPLETED", 300))
        second = int(time.time()) + 1
        eventually(lambda: time.time() > second + 0.1)
        self.client.put_item(TableName="orders", Item=item(1000))
        begun = export(S3Prefix="a b/", ExportTime=second, ClientToken="once")
        self.restart()
        self.assertEqual(export(S3Prefix="a b/", ExportTime=second, ClientToken="once")["ExportArn"], begun["ExportArn"])
        self.fails("ExportConflictException", "other parameters", export, ClientToken="once")
        self.fails("InvalidExportTimeException", "until now", export, ExportTime=second + 86400)
        self.fails("TableNotFoundException", "orders2", export, TableArn=arn + "2")
        self.fails("ValidationException", "allowed_buckets", export, S3Bucket="other")
        self.fails("ValidationException", "`..`", export, S3Prefix="a/../b")
        self.fails("ValidationException", "does not support", export, S3SseAlgorithm="KMS")
        self.fails("ExportNotFoundException", "Export not found", self.client.describe_export, ExportArn=begun["ExportArn"].replace("orders", "other"))
        manifest = Path(ended(self.dev, begun)["ExportManifest"])
        summary = json.loads((self.bucket / manifest).read_text())
        self.assertEqual([summary[it] for it in ["tableId", "s3SseAlgorithm", "s3SseKmsKeyId"]], [present["TableId"], None, None])
        file = json.loads((self.bucket / summary["manifestFilesS3Key"]).read_text().splitlines()[0])
        self.assertEqual(file["etag"], hashlib.md5((self.bucket / file["dataFileS3Key"]).read_bytes()).hexdigest())
        first = self.client.list_exports(TableArn=arn, MaxResults=1)
        rest = self.client.list_exports(TableArn=arn, NextToken=first["NextToken"])
        listed = [it["ExportArn"] for it in first["ExportSummaries"] + rest["ExportSummaries"]]
        self.assertEqual(listed, [begun["ExportArn"], present["ExportArn"]])

        forebay("import", "by-command", self.bucket / "a b", "--node", self.dev.node).check_returncode()
        self.assertEqual(self.imported("by-command"), expected)
        self.fails("ResourceInUseException", "orders", self.load, table="orders", prefix="now")
        self.fails("ValidationException", "No object", self.load, table="never", prefix="absent")
        begun = self.load("by-api", f"{manifest.parent}/data/", InputCompressionType="GZIP")
        self.restart()
        done = ended(self.dev, begun)
        self.assertEqual((done["ImportStatus"], done["ImportedItemCount"], done["ProcessedItemCount"]), ("COMPLETED", 300, 300))
        self.assertEqual(self.imported("by-api"), expected)
        self.assertIn("exists (an import)", forebay("restore", "orders", "--to", "by-api", "--node", self.dev.node).stderr)
        table = self.client.describe_table(TableName="by-api")["Table"]
        self.assertEqual((table["TableId"], table.get("RestoreSummary")), (done["TableId"], None))
        [summary] = self.client.list_imports(TableArn=table["TableArn"])["ImportSummaryList"]
        self.assertEqual(summary["ImportArn"], begun["ImportArn"])

    def lines(self, export):
        manifest = (self.bucket / ended(self.dev, export)["ExportManifest"]).with_name("manifest-files.json")
        files = [self.bucket / json.loads(it)["dataFileS3Key"] for it in manifest.read_text().splitlines()]
        return [line for file in files for line in gzip.decompress(file.read_bytes()).decode().splitlines()]

    def command(self, *words):
        return forebay(*words, "--node", self.dev.node)

    def test_ion_returns_unchanged_and_an_increment_has_what_differs(self):
        arn = self.client.create_table(**ranked("events"))["TableDescription"]["TableArn"]
        fill(self.client, "events", 30)
        full, expected = ended(self.dev, self.export(TableArn=arn, S3Prefix="ion", ExportFormat="ION")), contents(self.client, "events")
        self.assertTrue(self.lines(full)[0].startswith("$ion_1_0 {Item:"))
        for table, place in [("by-nodes", f"s3://{self.bucket.name}/ion"), ("by-file", self.bucket / "ion")]:
            self.assertIn("index ranks", self.command("import", table, place).stderr)
            self.assertEqual(self.imported(table), expected)
        before = time.time()
        for number, version in [(1, 1), (1, 2), (40, 0), (41, 0)]:
            self.client.put_item(TableName="events", Item=item(number, version))
        for number in [2, 41]:
            self.client.delete_item(TableName="events", Key=key(number))
        since = {"ExportFromTime": int(before) if int(before) > full["ExportTime"].timestamp() else full["ExportTime"]}
        changes = functools.partial(self.export, TableArn=arn, S3Prefix="changes", ExportType="INCREMENTAL_EXPORT")
        both, new = changes(IncrementalExportSpecification=since), changes(IncrementalExportSpecification=since | {"ExportViewType": "NEW_IMAGE"}, ExportFormat="ION")
        records = [json.loads(it) for it in self.lines(both)]
        found = [(it["Keys"], *(it.get(image, {}).get("version") for image in ["OldImage", "NewImage"])) for it in records]
        self.assertCountEqual(found, [(key(1), {"N": "0"}, {"N": "2"}), (key(40), None, {"N": "0"}), (key(2), {"N": "0"}, None)])
        self.assertTrue(all(before - 1 < int(it["Metadata"]["WriteTimestampMicros"]["N"]) / 1e6 < time.time() for it in records))
        self.assertEqual(["".join(self.lines(new)).count(it) for it in ["{Record:", "NewImage", "OldImage"]], [3, 2, 0])
        for table, export in [("by-nodes", both), ("by-file", new)]:
            self.command("import", table, (self.bucket / ended(self.dev, export)["ExportManifest"]).parent)
            self.assertEqual(contents(self.client, table), contents(self.client, "events"))
        self.fails("InvalidExportTimeException", "until now", changes, IncrementalExportSpecification={"ExportFromTime": 1})

    def test_the_commands_move_a_table_in_ranges_and_notice_a_missing_file(self):
        for file in range(3):
            rows = "".join(f"{n // 3},{n % 3},{'x' * 100_000}\n" for n in range(70 * file, 70 * file + 70 + file // 2))
            (self.bucket / f"wide-{file}.csv").write_text("pk,sk,text\n" + rows)
        place = f"s3://{self.bucket.name}/wide"
        self.assertIn("211 items stored", self.command("import", "wide", place + "-", "--key", "pk:S", "--sort", "sk:N").stderr)
        url = self.command("export", "wide", place).stdout.strip()
        self.assertIn("211 items stored", self.command("import", "wide-again", url).stderr)
        self.assertTrue(self.imported("wide-again") == self.imported("wide"))
        min(self.bucket.glob("wide/**/*.gz")).unlink()
        self.assertIn("manifest counts 211", self.command("import", "wide-part", url).stderr)
        # Unlike ImportTable, the command leaves no incomplete table.
        eventually(lambda: "wide-part" not in self.client.list_tables()["TableNames"])
        (self.bucket / "wide-twice.csv").write_text("pk,text\na,first\na,second\n")
        self.assertIn("the key of another", self.command("import", "twice", place + "-twice", "--key", "pk:S").stderr)

    def test_only_an_unfinished_job_is_cancelled(self):
        arn = self.client.create_table(**definition("stuck"))["TableDescription"]["TableArn"]
        # A file where the export needs a folder is an outage.
        (self.bucket / "stuck").write_text("x")
        begun = self.export(TableArn=arn, S3Prefix="stuck")
        self.assertIn("--yes", self.command("jobs", "cancel", "stuck", "export").stderr)
        self.command("jobs", "cancel", "stuck", "export", "--yes").check_returncode()
        self.assertEqual([ended(self.dev, begun)[it] for it in ["ExportStatus", "FailureCode"]], ["FAILED", "Cancelled"])
        for job in ["export", "import", "restore", "backup"]:
            self.assertIn("no such unfinished", self.command("jobs", "cancel", "stuck", job, "--yes").stderr)
        # A hundred gigabytes of blank lines.
        (self.bucket / "endless.zst").write_bytes(b"\x28\xb5\x2f\xfd\x00\x38" + b"\x02\x00\x10\n" * 800_000)
        begun = self.load("endless", "endless", InputCompressionType="ZSTD")
        self.command("jobs", "cancel", "endless", "import", "--yes").check_returncode()
        self.assertEqual(ended(self.dev, begun)["ImportStatus"], "CANCELLED")
        eventually(lambda: "endless" not in self.client.list_tables()["TableNames"])

    def test_csv_has_text_except_for_keys_and_its_indexes_are_built(self):
        (self.bucket / "rows-1.csv").write_text('a;1;7;"x;\n""y"""\r\nb;2;; 007\n')
        (self.bucket / "rows-2.csv").write_text("c;3;9;")
        options = {"Csv": {"Delimiter": ";", "HeaderList": ["pk", "sk", "rank", "note"]}}
        begun = self.load("rows", "rows-", InputFormat="CSV", InputFormatOptions=options, TableCreationParameters=ranked("rows"))
        self.assertEqual(ended(self.dev, begun)["ImportStatus"], "COMPLETED")
        found = [(it.get("rank"), it.get("note")) for _, it in sorted(self.imported("rows").items())]
        self.assertEqual(found, [({"N": "7"}, {"S": 'x;\n"y"'}), (None, {"S": " 007"}), ({"N": "9"}, None)])
        eventually(lambda: "CREATING" not in str(self.client.describe_table(TableName="rows")))
        self.assertEqual(self.client.scan(TableName="rows", IndexName="ranks")["Count"], 2)

    def test_invalid_items_and_objects_are_counted_and_fail_the_import(self):
        line = lambda key, **more: json.dumps({"Item": {"pk": key, "sk": {"N": "1"}, **more}})
        large = line({"S": "c"}, text={"S": "x" * 410_000})
        lines = [line({"S": "a"}), line({"N": "1"}), "{", large, line({"S": "d"}, **{"": {"N": "1"}}), line({"S": "a"}), line({"S": "b"})]
        lines.append(line({"S": "e"}, rank={"S": "no number"}))
        (self.bucket / "bad-1.json").write_text("\n".join(lines))
        (self.bucket / "bad-2.json.gz").write_bytes(gzip.compress(large.encode())[:-20])
        done = ended(self.dev, self.load("bad", "bad", TableCreationParameters=ranked("bad")))
        counts = [done[it] for it in ["ImportStatus", "ErrorCount", "ProcessedItemCount", "ImportedItemCount"]]
        self.assertEqual(counts, ["FAILED", 6, 8, 2])
        self.assertIn("bad-1.json, line 2: invalid key", done["FailureMessage"])
        # The reason may quote an item, so the log lacks it.
        eventually(lambda: "of table bad failed with" in self.dev.log())
        self.assertNotIn("invalid key", self.dev.log())
        self.assertEqual(sorted(self.imported("bad")), [("a", "1"), ("b", "1")])


class ThroughS3(Case):
    def setUp(self):
        self.s3 = MockS3(self)
        self.dev = Dev("--nodes", "1", "--archive", "s3://archive/a", "--archive-endpoint", self.s3.url, "--allow-bucket", "s3://files")
        self.addCleanup(self.dev.remove)

    def command(self, *words):
        return forebay(*words, "--node", self.dev.node).stderr

    def test_a_request_outlasts_an_outage_and_a_lasting_error_fails_the_job_with_its_cause(self):
        self.s3.objects["files/in.csv"] = b"pk\na\n"
        statuses = iter([503] * 7 + [None] + [503] * 7)
        self.s3.fault = lambda _, key: key.endswith((".csv", ".gz")) and next(statuses, None)
        self.assertIn("1 item stored", self.command("import", "rows", "s3://files/in", "--key", "pk:S"))
        self.assertIn("1 item of rows", self.command("export", "rows", "s3://files/out"))
        self.assertNotRegex(self.dev.log(), "will be retried.*503")
        self.s3.fault = lambda _, key: 403 if key.endswith(".csv") else key.endswith("manifest-summary.json") and 301
        self.assertRegex(self.command("import", "denied", "s3://files/in", "--key", "pk:S"), "import failed: access was denied")
        self.assertRegex(self.command("export", "rows", "s3://files/moved"), "export failed: .* region")
        self.assertEqual(self.s3.keys("files/moved"), [])
        self.s3.fault = lambda method, key: method == "PUT" and key.endswith("manifest-summary.json") and 503
        self.dev.client.export_table_to_point_in_time(TableArn="rows", S3Bucket="files", S3Prefix="stuck")
        eventually(lambda: "manifest-summary.md5" in str(self.s3.keys("files/stuck")))
        self.assertIn("cancelled it", self.command("jobs", "cancel", "rows", "export", "--yes"))
        self.assertEqual(self.s3.keys("files/stuck/AWSDynamoDB"), [])

"""Moving in and out at full size: OpenTofu's AWS provider, a large copy, and export and import through S3."""

import json
import os
import re
import shutil
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from unittest import mock
from urllib.parse import urlsplit

import boto3
import install
from copying import Copy, writing
from programs import HERE, ProgramCase
from support import CLIENTS, Dev, definition, eventually, forebay
from test_transfers import ended

COPIED_ITEMS = int(os.environ.get("FOREBAY_COPY_ITEMS", 1_000_000))


class Plain:
    """Unsigned requests to `dev`. boto3 would take minutes for a million items."""

    def __init__(self, dev: Dev) -> None:
        self.connection = HTTPConnection(urlsplit(dev.url).netloc)

    def __del__(self) -> None:
        self.connection.close()

    def call(self, operation: str, **body) -> dict:
        def is_served() -> bool:
            self.connection.request("POST", "/", json.dumps(body).encode(), {"X-Amz-Target": f"DynamoDB_20120810.{operation}"})
            response = self.connection.getresponse()
            self.answer = json.load(response)
            assert response.status != 400, self.answer
            return response.status == 200 and not self.answer.get("UnprocessedItems")

        eventually(is_served)
        return self.answer


def load(dev: Dev, table: str, count: int, text_bytes: int) -> str:
    """Creates and fills a table, and returns its ARN."""
    arn = dev.client.create_table(**definition(table, "N"))["TableDescription"]["TableArn"]
    item = lambda n: {"pk": {"S": f"key-{n // 3}"}, "sk": {"N": str(n % 3)}, "text": {"S": str(n).ljust(text_bytes)}}

    def work(worker: int) -> None:
        plain = Plain(dev)
        for first in range(25 * worker, count, 25 * 16):
            puts = [{"PutRequest": {"Item": item(n)}} for n in range(first, min(first + 25, count))]
            plain.call("BatchWriteItem", RequestItems={table: puts})

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(work, range(16)))
    return arn


def fingerprint(dev: Dev, table: str) -> tuple[int, int]:
    """The number of items, and the sum of their hashes."""
    plain, start, count, total = Plain(dev), None, 0, 0
    while True:
        page = plain.call("Scan", TableName=table, ConsistentRead=True, ExclusiveStartKey=start)
        count, total = count + page["Count"], total + sum(hash(repr(it)) for it in page["Items"])
        if not (start := page.get("LastEvaluatedKey")):
            return count, total


class Migration(ProgramCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(dir=CLIENTS)))

    def start(self, *options: str) -> Dev:
        dev = Dev(*options)
        self.addCleanup(dev.remove)
        return dev

    def test_opentofu_creates_changes_and_destroys_a_table(self) -> None:
        program, plugins = install.conda("tofu", "opentofu"), install.conda_files("plugins", "terraform-provider-aws")
        dev = self.start()
        shutil.copy(HERE / "table.tf", self.directory)
        # The endpoint of every service, so that the provider reaches nothing else.
        environment = os.environ | {"AWS_ENDPOINT_URL": dev.url, "TF_CLI_ARGS": "-no-color"}
        tofu = lambda *words: self.run_program(program, *words, cwd=self.directory, env=environment)
        tofu("init", f"-plugin-dir={plugins}")
        for changed, outcome, indexes, status in [("false", "1 added, 0", 1, "ENABLED"), ("true", "0 added, 1", 2, "DISABLED")]:
            self.assertIn(f"{outcome} changed, 0 destroyed", tofu("apply", "-auto-approve", f"-var=changed={changed}"))
            self.assertIn("No changes.", tofu("plan", "-detailed-exitcode", f"-var=changed={changed}"))
            self.assertEqual(len(dev.client.describe_table(TableName="orders")["Table"]["GlobalSecondaryIndexes"]), indexes)
            self.assertIn(f"RecoveryStatus': '{status}", str(dev.client.describe_continuous_backups(TableName="orders")))
            self.assertIn(status, str(dev.client.describe_time_to_live(TableName="orders")))
        self.assertIn("1 destroyed", tofu("destroy", "-auto-approve", "-var=changed=true"))
        self.assertEqual(dev.client.list_tables()["TableNames"], [])

    def test_a_million_items_are_copied_across_a_split_in_constant_memory(self) -> None:
        source, target = self.start(), self.start()
        load(source, "large", COPIED_ITEMS, 20)
        copy = Copy(self, "large", source.url, target.url, "--follow", "--read-units", "1000000")
        scans = lambda: json.loads(copy.state.read_text())["scans"]
        peak_kib = lambda: int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{copy.process.pid}/status").read_text())[1])
        with writing(source.client, "large", COPIED_ITEMS):
            copy.start()
            copy.wait(lambda: copy.state.exists() and scans()[0]["items"] > COPIED_ITEMS // 5, 600)
            early_kib = peak_kib()
            # The splits must fall into the scan, however fast that is.
            copy.process.send_signal(signal.SIGSTOP)
            for dev in [source, target]:
                forebay("admin", "split", "--node", dev.node, "--table", "large", "--at", "key-0", "1").check_returncode()
            self.assertTrue(scans())
            copy.process.send_signal(signal.SIGCONT)
            copy.wait(copy.is_in_sync, 600)
            print(f"peak memory: {early_kib} KiB after a fifth of the items, {peak_kib()} KiB after all")
            # The remaining keys alone have four times as much.
            self.assertLess(peak_kib() - early_kib, 8 * 1024)
            copy.kill()
        self.assertIn("safe to switch", copy.run("--finish"))
        self.assertIn('"parent":"shardId', copy.state.read_text())
        self.assertEqual(fingerprint(target, "large"), fingerprint(source, "large"))

    def test_an_export_and_an_import_through_s3_resume_in_the_middle(self) -> None:
        self.enterContext(mock.patch.dict(os.environ, AWS_SECRET_ACCESS_KEY="test-secret"))
        os.environ["AWS_ENDPOINT_URL"] = self.start_s3(self.directory, os.environ | {"MINIO_KMS_SECRET_KEY": "made-up:" + "A" * 43 + "="})
        dev = self.start("--nodes", "1", "--archive", "s3://state/archive", "--allow-bucket", "s3://state/files")
        count, arn = 5000, load(dev, "wide", 5000, 30_000)

        def kill_at(describe, member: str) -> None:
            eventually(lambda: describe()[member] > 0)
            print(f"killed at {member} {describe()[member]} of {count}")
            dev.kill()
            dev.start()

        place = {"S3Bucket": "state", "S3Prefix": "files", "S3SseAlgorithm": "AES256"}
        export = dev.client.export_table_to_point_in_time(TableArn=arn, **place)["ExportDescription"]
        self.assertEqual(export | place, export)
        kill_at(lambda: dev.client.describe_export(ExportArn=export["ExportArn"])["ExportDescription"], "ItemCount")
        manifest, s3 = ended(dev, export)["ExportManifest"], boto3.Session().client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"])
        self.addCleanup(s3.close)
        self.assertEqual(s3.head_object(Bucket="state", Key=manifest)["ServerSideEncryption"], "AES256")
        source = {"S3Bucket": "state", "S3KeyPrefix": f"{Path(manifest).parent}/data"}
        request = {"S3BucketSource": source, "InputFormat": "DYNAMODB_JSON", "InputCompressionType": "GZIP"}
        begin = lambda name: dev.client.import_table(**request, TableCreationParameters=definition(name, "N"))["ImportTableDescription"]
        cancelled = begin("never")
        dev.client.delete_table(TableName="never")
        self.assertEqual(ended(dev, cancelled)["ImportStatus"], "CANCELLED")
        begun = begin("again")
        kill_at(lambda: dev.client.describe_import(ImportArn=begun["ImportArn"])["ImportTableDescription"], "ProcessedItemCount")
        done = ended(dev, begun)
        self.assertEqual((done["ImportStatus"], done["ProcessedItemCount"]), ("COMPLETED", count))
        dev.client.get_waiter("table_exists").wait(TableName="again", WaiterConfig={"Delay": 1})
        self.assertEqual(fingerprint(dev, "again"), fingerprint(dev, "wide"))

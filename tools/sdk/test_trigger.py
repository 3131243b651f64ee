"""`forebay trigger`, with a handler that uses the batch processor of Powertools for AWS Lambda."""

import json
import os
import platform
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import distribution
from pathlib import Path
from urllib.request import urlopen

import boto3
from aws_lambda_powertools.utilities.batch import BatchProcessor, EventType, process_partial_response
from support import FOREBAY, Case, definition, eventually, forebay

KEYS = 24
STREAM = {"StreamSpecification": {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}}


class Runtime(BaseHTTPRequestHandler):
    """Like Lambda's runtime emulator, it reports an exception with status 200."""

    def do_POST(self):
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status, result = self.server.status, None
        if any(self.headers[name] != value for name, value in self.server.needed_headers.items()):
            status = 401
        elif self.server.refusals:
            status, self.server.refusals = 503, self.server.refusals - 1
        elif "crash" in str(event) or self.server.needs_records and not event["Records"]:
            self.server.refusals = self.server.restart_requests
            return
        try:
            if status == 200 and event["Records"]:
                self.server.events.append(event["Records"])
                result = process_partial_response(event, self.server.handle_record, BatchProcessor(EventType.DynamoDBStreams))
        except Exception as error:
            result = {"errorType": type(error).__name__, "errorMessage": str(error)}
        text = json.dumps(result).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_):
        pass


class Function(ThreadingHTTPServer):
    request_queue_size = 64
    needs_records = False
    needed_headers = {}
    # After a crash, so many requests find it unavailable.
    restart_requests = refusals = 0

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Runtime)
        self.url, self.status, self.events, self.seen = f"http://127.0.0.1:{self.server_port}/", 200, [], {}

    def handle_record(self, record):
        if new := record.dynamodb.new_image:
            self.seen.setdefault(new["pk"], []).append(int(new["version"]))
            assert "poison" not in new

    def handle_error(self, *_):
        """A killed trigger resets its connections."""


def metric(process, name):
    with urlopen(f"http://{process.http}/metrics") as page:
        return int(re.search(rf"(?m)^forebay_trigger_{name}{{.*}} (\d+)", page.read().decode())[1])


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


class Triggers(Case):
    def setUp(self):
        super().setUp()
        self.table = self.create(**STREAM)
        self.function = self.enterContext(Function())
        threading.Thread(target=self.function.serve_forever).start()
        self.addCleanup(self.function.shutdown)
        self.command = ["trigger", self.table.name, "--endpoint", self.dev.url, "--url"]

    def start(self, *options):
        command = [FOREBAY, *self.command, self.function.url, "--http", "127.0.0.1:0", *options]
        log = self.enterContext(open(f"{self.dev.directory}/log", "a"))
        process = self.enterContext(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True))
        self.addCleanup(process.kill)
        started = re.match(r"started trigger=(\S+) http=(\S+)", process.stdout.readline())
        self.assertTrue(started, self.dev.log()[-1000:])
        self.trigger, process.http = started.groups()
        return process

    def put(self, key, version, **more):
        self.table.put_item(Item={"pk": key, "version": version, **more})

    def failures(self):
        rows = self.client.scan(TableName=f"{self.table.name}.trigger-failures", ConsistentRead=True)["Items"]
        return [it for it in rows if it["trigger"]["S"] == self.trigger]

    def is_stream_empty(self):
        """Records expire by the cluster's time, which falls behind the test's when the machine stalls."""
        time.sleep(0.5)
        return not self.stream_records()

    def stream_records(self):
        streams, stream = boto3.client("dynamodbstreams", endpoint_url=self.dev.url), {"StreamArn": self.table.latest_stream_arn}
        self.addCleanup(streams.close)
        [shard] = streams.describe_stream(**stream)["StreamDescription"]["Shards"]
        start = streams.get_shard_iterator(**stream, ShardId=shard["ShardId"], ShardIteratorType="TRIM_HORIZON")
        return streams.get_records(ShardIterator=start["ShardIterator"])["Records"]

    def test_every_change_arrives_in_order_through_a_split_a_poison_record_and_a_kill(self):
        def write(*versions):
            for version in versions:
                for key in range(KEYS):
                    self.put(f"k{key}", version, **({"poison": True} if (key, version) == (3, 4) else {}))

        split = lambda key: forebay("admin", "split", "--node", self.dev.node, "--table", self.table.name, "--at", key).check_returncode()
        split("k0")
        doomed, survivor = both = [self.start("--lease", "3s", "--retries", "2", "--batch-size", "3", "--parallelization-factor", it) for it in ("10", "3")]
        write(0, 1)
        eventually(lambda: all(metric(it, "held_shards") for it in both))
        write(2)
        # The parents still have records when their children appear. An outage uses up no record's attempts.
        self.function.status = 502
        write(3, 4)
        split("k3")
        write(5)
        # The table's hash is seeded at random, so one process may hold a shard without any of the keys.
        eventually(lambda: max(metric(it, "lag_seconds") for it in both) >= 2)
        doomed.kill()
        self.function.status = 200
        write(6, 7)
        eventually(lambda: self.failures() and all(self.function.seen.get(f"k{it}", [])[-1:] == [7] for it in range(KEYS)))
        for versions in self.function.seen.values():
            # A repetition goes back, and then skips nothing.
            self.assertLessEqual(max(b - a for a, b in zip([-1, *versions], versions)), 1, versions)
        [failure] = self.failures()
        self.assertIn("poison", json.loads(failure["record"]["S"])["dynamodb"]["NewImage"])
        self.assertEqual((failure["attempts"]["N"], max(map(len, self.function.events))), ("3", 3))
        eventually(lambda: metric(survivor, "lag_seconds") == 0)
        self.table.update(StreamSpecification={"StreamEnabled": False})
        self.assertEqual(survivor.wait(120), 0)

    def test_one_shard_has_parallel_invocations_with_headers_and_a_rotated_secret(self):
        secrets = Path(self.enterContext(tempfile.TemporaryDirectory()), "headers")
        secrets.write_text("Authorization: old")
        self.function.needed_headers = {"Authorization": "new", "X-Source": "test"}
        release = threading.Event()
        self.addCleanup(release.set)
        self.function.handle_record = lambda record: release.wait()
        for key in range(KEYS):
            self.put(f"k{key}", 0)
        process = self.start("--parallelization-factor", "4", "--header", "X-Source: test", "--header-file", secrets)
        eventually(lambda: metric(process, "errors_total"))
        secrets.write_text("Authorization: new")
        eventually(lambda: len(self.function.events) == 4)
        release.set()
        eventually(lambda: metric(process, "delivered_records_total") == KEYS)

    def test_by_default_a_failing_record_is_retried_and_no_later_change_overtakes_it(self):
        handle, self.function.handle_record = self.function.handle_record, lambda record: 1 / 0
        for version in range(2):
            self.put("a", version)
        process = self.start()
        eventually(lambda: metric(process, "stuck_lanes") == 1)
        self.assertRegex(self.dev.log(), r"lane 0 of shardId\S+ is stuck at record \d+")
        for name in re.findall(r"forebay_trigger_(\w+)", forebay("generate", "alerts").stdout):
            metric(process, name)
        self.function.handle_record = handle
        eventually(lambda: metric(process, "delivered_records_total") == 2)
        self.assertEqual((self.function.seen, self.failures(), metric(process, "stuck_lanes")), ({"a": [0, 1]}, [], 0))
        self.assertIn("is no longer stuck", self.dev.log())
        self.assertRegex(forebay("trigger", "--help").stdout, r"until the record expires\s+\[default: -1\]")

    def test_a_record_goes_to_the_failure_table_when_it_expires_and_one_command_delivers_it_again(self):
        forebay("tail", self.table.name, "--set-retention", "10s", "--node", self.dev.node).check_returncode()
        self.function.status = 500
        process = self.start()
        eventually(lambda: metric(process, "held_shards"))
        self.put("a", 0)
        eventually(self.failures)
        self.assertTrue(self.is_stream_empty())
        redeliver = lambda: forebay(*self.command, self.function.url, "--redeliver")
        self.assertEqual((redeliver().returncode, len(self.failures())), (1, 1))
        self.function.status = 200
        self.assertEqual(redeliver().stdout, "redelivered=1 kept=0 gaps=0\n")
        self.put("a", 1)
        eventually(lambda: self.function.seen == {"a": [0, 1]})
        self.assertEqual(self.failures(), [])

    def test_lambdas_emulator_gets_no_second_invocation_after_a_timeout_a_lost_lease_or_a_recreated_table(self):
        directory, address = Path(self.enterContext(tempfile.TemporaryDirectory())), free_address()
        program = distribution("aws-sam-cli").locate_file(f"samcli/local/rapid/aws-lambda-rie-{platform.machine().replace('aarch', 'arm')}")
        program.chmod(0o755)
        command = [program, "--runtime-interface-emulator-address", address, "--runtime-api-address", free_address()]
        command += [sys.executable, "-m", "awslambdaric", "lambda_function.handler"]
        variables = os.environ | {"RELEASE_FILE": str(directory / "release"), "PYTHONPATH": os.path.dirname(__file__), "PYTHONDONTWRITEBYTECODE": "1"}
        with open(directory / "log", "w") as log:
            emulator = self.enterContext(subprocess.Popen(command, stdout=log, stderr=log, env=variables))
        self.addCleanup(emulator.terminate)
        self.addCleanup((directory / "release").touch)

        def has_logged(words):
            text = (directory / "log").read_text()
            self.assertIsNone(emulator.poll(), text)
            return words in text

        self.function.url = f"http://{address}/2015-03-31/functions/function/invocations"
        for key in ["raises", "exits", *"abcdef"]:
            self.put(key, 0)
        self.start("--timeout", "1s", "--lease", "3s", "--retries", "1", "--concurrency", "8", "--parallelization-factor", "4")
        eventually(lambda: all(has_logged(f"ended {it}.") for it in "abcdef") and len(self.failures()) == 2)
        self.put("slow", 0)
        eventually(lambda: has_logged("began slow."))
        rows = lambda: [it for it in self.client.scan(TableName=f"{self.table.name}.trigger-state")["Items"] if it["trigger"]["S"].startswith(self.trigger)]
        [lease] = [it for it in rows() if "beat" in it]
        self.client.delete_item(TableName=f"{self.table.name}.trigger-state", Key={it: lease[it] for it in ["trigger", "id"]})
        # The new lease is 1.5 s old at its fourth beat.
        eventually(lambda: any(int(it["beat"]["N"]) > 3 for it in rows() if "beat" in it))
        node = ["--node", self.dev.ready["native"]]
        drop_stream = forebay("tables", "delete", self.table.name, "--yes", *node).stdout.split("`")[1].split()[1:]
        self.assertEqual(forebay(*drop_stream, *node).returncode, 0)
        self.client.create_table(**definition(self.table.name, **STREAM))
        self.put("later", 0)
        label = self.client.describe_table(TableName=self.table.name)["Table"]["LatestStreamLabel"]
        eventually(lambda: any(it.get("stream") == {"S": label} for it in rows()))
        # This is time for the trigger to make its mistake.
        time.sleep(1.5)
        (directory / "release").touch()
        eventually(lambda: has_logged("ended later."))

    def test_a_deleted_tables_last_changes_are_delivered_and_the_trigger_ends_unless_it_returns(self):
        process = self.start("--wait-for-table", "1s")
        process.terminate()
        process.wait(120)
        self.put("last", 0)
        self.table.delete()
        process = self.start("--wait-for-table", "1s")
        self.assertEqual((process.wait(120), self.function.seen, len(self.failures())), (1, {"last": [0]}, 0))
        self.assertIn("waiting up to 1 s", forebay(*self.command, self.function.url, "--wait-for-table", "1s").stderr)
        self.assertEqual(forebay(*self.command, self.function.url, "--redeliver", "--failure-table", "misspelt").returncode, 2)

    def test_the_streams_of_deleted_successors_are_delivered_though_the_last_table_has_none(self):
        process = self.start()
        process.terminate()
        process.wait(120)
        for version, settings in enumerate([STREAM, {}]):
            self.put("a", version)
            self.table.delete()
            self.table.wait_until_not_exists(WaiterConfig={"Delay": 1})
            self.client.create_table(**definition(self.table.name, **settings))
        process = self.start("--wait-for-table", "1s")
        self.assertEqual((process.wait(120), self.function.seen), (1, {"a": [0, 1]}))

    def test_rows_in_the_shared_tables_are_still_used_and_no_new_failure_goes_there(self):
        shared = ["--state-table", "forebay-triggers", "--failure-table", "forebay-trigger-failures"]
        for version, options in enumerate([shared, []]):
            process = self.start("--retries", "0", *options)
            self.put("a", version, poison=True)
            eventually(lambda: metric(process, "failed_records_total") == 1)
            process.terminate()
            self.assertEqual(process.wait(120), 0)
        self.assertEqual(self.function.seen, {"a": [0, 1]}, "the second process continues from the checkpoint")
        self.assertEqual([len(self.client.scan(TableName=shared[3])["Items"]), len(self.failures())], [1, 1])
        self.function.handle_record = lambda record: None
        self.assertIn("redelivered=2 kept=0", forebay(*self.command, self.function.url, "--redeliver").stdout)
        self.assertEqual(self.client.scan(TableName=shared[3], ConsistentRead=True)["Items"] + self.failures(), [])

    def test_filters_a_window_and_a_clean_restart(self):
        self.put("a", 0)
        time.sleep(1.1)
        wanted = {"dynamodb": {"Keys": {"pk": {"S": [{"prefix": "a"}]}}}}
        options = ["--latest", "--filter", json.dumps(wanted), "--filter", '{"userIdentity":{"type":["Service"]}}']
        process = self.start(*options, "--batch-size", "3", "--batch-window", "5min")
        for version in range(1, 5):
            self.put("a", version)
            self.put("b", version, ends=int(time.time()) - 1)
            time.sleep(0.3)
        eventually(lambda: self.function.events)
        process.terminate()
        self.assertEqual((process.wait(120), self.function.seen, len(self.function.events)), (0, {"a": [1, 2, 3]}, 1))
        self.assertIn("began with another --url", forebay(*self.command, self.function.url + "other").stderr)
        self.start(*options, "--batch-window", "1s")
        self.client.update_time_to_live(TableName=self.table.name, TimeToLiveSpecification={"Enabled": True, "AttributeName": "ends"})
        eventually(lambda: "REMOVE" in str(self.function.events) and 4 in self.function.seen["a"])
        self.assertEqual(self.function.seen, {"a": [1, 2, 3, 4]})
        self.assertEqual(self.function.events[0][0]["eventSourceARN"], self.table.latest_stream_arn)

    def test_a_replaced_stream_is_drained_first_and_a_record_that_crashes_the_handler_is_given_up(self):
        first = self.start("--latest")
        first.terminate()
        first.wait(120)
        for version in -1, 0:
            self.put("a", version)
            for stream in [{"StreamEnabled": False}, {"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"}]:
                self.table.update(StreamSpecification=stream)
                eventually(lambda: self.client.describe_table(TableName=self.table.name)["Table"]["TableStatus"] == "ACTIVE")
        self.put("a", 1, crash=True)
        self.put("a", 2)
        self.function.restart_requests = 2
        self.start("--latest", "--retries", "0")
        eventually(lambda: self.function.seen == {"a": [-1, 0, 2]})
        self.assertEqual(sorted("record" in it for it in self.failures()), [False, False, True])

    def test_a_handler_that_crashes_on_an_empty_event_gets_its_records_after_an_outage(self):
        self.function.status, self.function.needs_records, self.function.restart_requests = 502, True, 1
        process = self.start()
        self.put("a", 0)
        eventually(lambda: metric(process, "errors_total"))
        self.function.status = 200
        eventually(lambda: self.function.seen == {"a": [0]})

    def test_a_record_is_given_up_although_the_empty_event_crashes_the_handler_too(self):
        self.function.needs_records = True
        for version in range(3):
            self.put("crash" if version == 1 else "a", version)
        self.start("--outage", "1s", "--retries", "1")
        eventually(lambda: self.function.seen == {"a": [0, 2]})
        eventually(self.failures)
        self.assertEqual([it["attempts"]["N"] for it in self.failures()], ["2"])

    def test_a_shard_without_a_checkpoint_reports_each_gap_once(self):
        def gaps_after_a_run():
            process = self.start()
            eventually(lambda: metric(process, "held_shards") and not metric(process, "unclaimed_shards"))
            process.terminate()
            process.wait(120)
            return len(self.failures())

        forebay("tail", self.table.name, "--set-retention", "10s", "--node", self.dev.node).check_returncode()
        # The first record expires before the trigger begins, which is no gap.
        for version in 0, 1:
            self.put("a", version)
            time.sleep(11)
            self.assertEqual([gaps_after_a_run(), gaps_after_a_run()], [version] * 2)
        # A long absence alone is none either.
        for row in self.client.scan(TableName=f"{self.table.name}.trigger-state")["Items"]:
            if "seen" in row and row["trigger"]["S"].startswith(self.trigger):
                self.client.put_item(TableName=f"{self.table.name}.trigger-state", Item=row | {"seen": {"N": "1"}})
        self.assertEqual(gaps_after_a_run(), 1)

    def test_a_frozen_process_delivers_nothing_stale_and_expired_records_are_reported(self):
        unread = self.start("--name", "unread")
        unread.terminate()
        unread.wait(120)
        frozen = self.start("--lease", "2s")
        self.function.status = 503
        self.put("a", 0)
        eventually(lambda: metric(frozen, "errors_total"))
        frozen.send_signal(signal.SIGSTOP)
        other = self.start()
        eventually(lambda: metric(other, "errors_total"))
        self.function.status = 200
        self.put("a", 1)
        eventually(lambda: self.function.seen == {"a": [0, 1]})
        other.terminate()
        other.wait(120)
        self.put("a", 2)
        # Otherwise the stream could be empty because the record has yet to arrive.
        eventually(lambda: len(self.stream_records()) == 3)
        forebay("tail", self.table.name, "--set-retention", "10s", "--node", self.dev.node).check_returncode()
        eventually(self.is_stream_empty)
        frozen.send_signal(signal.SIGCONT)
        eventually(lambda: metric(frozen, "gaps_total") or 2 in self.function.seen["a"])
        self.assertEqual(self.function.seen, {"a": [0, 1]}, "the record had not expired")
        self.put("a", 3)
        eventually(lambda: 3 in self.function.seen["a"])
        self.assertEqual(self.function.seen, {"a": [0, 1, 3]})
        self.assertTrue(self.failures()[0]["id"]["S"].endswith("/gap"))
        # This trigger has no checkpoint that could show the gap.
        self.start("--name", "unread")
        eventually(self.failures)

"""When `forebay copy` may say "safe to switch", with a source that has DynamoDB's habits. No Forebay server takes part."""

import json
import os
import random
import signal
import time
import unittest
from unittest import mock

import botocore.session
from botocore.exceptions import PartialCredentialsError
from copying import Copy
from habits import DAY, NAME, Table
from support import eventually

SAFE, UNCOMPARED = "safe to switch", "finished without a comparison"
IS_SOAK = bool(os.environ.get("FOREBAY_SOAK"))


class Switch(unittest.TestCase):
    def prepare(self, **source):
        self.source, self.target = Table(self, **source), Table(self)
        self.copy = Copy(self, NAME, self.source.url, self.target.url, "--follow", "--read-units", "100000")

    def synchronize(self, *options):
        self.copy.start(*options)
        self.copy.wait(self.copy.is_in_sync)

    def kill(self):
        self.copy.kill()
        eventually(lambda: not self.target.connections)

    def finish(self, *options):
        self.kill()
        text = self.copy.run("--finish", *options)
        self.assertIn(UNCOMPARED if "--trust-stream" in options else SAFE, text)
        self.assertEqual(self.target.items, self.source.items)
        return text

    def test_whenever_it_says_safe_the_tables_are_equal(self):
        first = int(os.environ.get("FOREBAY_SEED", 1))
        for seed in range(first, first + (20 if IS_SOAK else 3)):
            with self.subTest(seed=seed):
                self.run_seed(seed)
            self.doCleanups()

    def test_the_way_back_ends_within_an_hour_of_disabling_the_targets_ttl(self):
        self.prepare(items=5)
        self.source.ttl, self.source.description["DeletionProtectionEnabled"] = "expires", True
        self.target.ttl_changed_at = self.target.now()
        self.synchronize()
        self.assertIn("warning: TTL is not enabled", self.finish())
        self.assertTrue(self.target.description["DeletionProtectionEnabled"])

    def run_seed(self, seed):
        dice, partitions = random.Random(seed), 200 if IS_SOAK and seed % 10 == 0 else 8
        self.prepare(seed=seed, items=300, partitions=partitions, generations=1 + 200 // partitions)
        source, copy, is_harmed = self.source, self.copy, False

        def work():
            for _ in range(dice.randrange(5, 50)):
                source.write(dice.randrange(dice.choice([4, 400])), dice.random() < 0.2, dice.choice([0, 0, 0, 0, 12]))
                if dice.random() < 0.05:
                    source.roll(dice.choice(source.open), dice.choice([1, 1, 2]))
                source.jumped += dice.random() / 4
                time.sleep(0.01)

        copy.start()
        faults = {"kill": 10, "work": 10, "index": 2, "pause": 2, "freeze": 2, "stream": 0.3}
        for fault in dice.choices(list(faults), faults.values(), k=5):
            work()
            if fault in ("kill", "pause"):
                self.kill()
            if fault == "freeze":
                copy.process.send_signal(signal.SIGSTOP)
            if fault in ("pause", "freeze"):
                work()
                source.pause(dice.choice([100, 1000, 1000, DAY // 2, 2 * DAY]))
                work()
                copy.process.send_signal(signal.SIGCONT)
            if fault == "index":
                source.description["GlobalSecondaryIndexes"] = [{"IndexName": "late"}]
            if fault == "stream":
                source.description["LatestStreamArn"] += "1"
                source.items.pop(dice.randrange(300), None)
            is_harmed |= fault in ("pause", "freeze", "stream")
            if copy.process.poll() is not None:
                copy.start(*dice.choice([[], ["--verify"], ["--verify", "--repair"]]))
        # An operator who follows the advice of each failure gets to the switch.
        for options in [["--trust-stream"] * (seed % 2), ["--verify", "--repair"]]:
            self.kill()
            copy.start("--finish", *options)
            code, text = copy.process.wait(300), copy.log.read_text()
            self.assertIn((code, SAFE in text or UNCOMPARED in text), [(0, True)] + [(17, False)] * is_harmed, text)
            if code == 0:
                break
        self.assertEqual((code, self.target.reverted), (0, []), text)
        self.assertEqual(self.target.items, source.items, text)
        self.assertEqual('"late"' in text.partition("definition:")[2], "GlobalSecondaryIndexes" in source.description)

    def test_with_a_trusted_stream_the_final_step_does_not_grow_with_the_table_even_after_a_broken_stream(self):
        reads = []
        for items in [200, 2000]:
            self.prepare(items=items, partitions=4)
            self.synchronize()
            self.kill()
            self.source.pause(1000)
            for number in range(4):
                self.source.write(number)
            self.source.jumped += 1
            self.source.before = lambda operation, _: operation == "Scan" and self.source.write(9)
            self.synchronize("--verify", "--repair")
            self.kill()
            for number in range(20):
                self.source.write(number, empty_pages=15 * (number == 19))
            before = (self.source.counts + self.target.counts).total()
            text = self.finish("--trust-stream")
            self.assertNotIn(SAFE, text)
            reads.append((self.source.counts + self.target.counts).total() - before)
            self.assertRegex(text, r"(?s)rechecked the 20 .*writers have stopped.*within 1 s.*16 empty pages")
        self.assertLessEqual(reads[1], 2 * reads[0])

    def test_the_finish_compares_and_finds_a_new_item_that_the_unbroken_stream_withholds(self):
        self.prepare()
        self.synchronize("--verify")
        self.kill()
        self.source.write(1, empty_pages=1000)
        self.assertIn("is missing in the target", self.copy.run("--finish", code=17))

    def test_the_recheck_finds_a_write_that_the_stream_withholds(self):
        self.prepare()
        self.synchronize()
        self.source.write(1)
        self.copy.wait(lambda: json.loads(self.copy.state.read_text())["changed"])
        self.kill()
        self.source.write(1, empty_pages=1000)
        self.assertIn('in the attributes ["version"]', self.copy.run("--finish", "--trust-stream", code=17))

    def test_no_record_replaces_what_the_scan_has_copied_since(self):
        def write_before_the_scan(operation, _):
            if operation == "Scan" and not self.source.version:
                self.source.jumped += 20
                self.source.write(1)
                self.source.write(1, empty_pages=2)

        self.prepare()
        self.source.before = write_before_the_scan
        self.synchronize()
        self.copy.wait(lambda: f"{3:021}" in self.copy.state.read_text())
        self.assertEqual(self.target.reverted, [])
        # A later record needs no read of the source.
        self.source.jumped += 20
        reads = self.source.counts["items"]
        self.source.write(1)
        self.copy.wait(lambda: self.target.items == self.source.items)
        self.assertEqual(self.source.counts["items"], reads)

    def test_a_pause_beyond_a_short_retention_makes_the_finish_compare(self):
        self.prepare(items=10, account="0" * 12)
        self.synchronize()
        self.kill()
        self.source.write(10)
        self.source.retention = 30
        self.source.jumped += 35
        self.assertIn("is missing in the target", self.copy.run("--finish", "--trust-stream", code=17))
        self.assertIn("after a second copy of 1 item that differed or changed", self.finish("--verify", "--repair"))

    def test_a_shard_that_is_opened_late_breaks_the_stream_only_if_it_has_lost_records(self):
        for has_lost in [False, True]:
            self.prepare(account="0" * 12)
            self.synchronize()
            self.kill()
            self.source.roll(self.source.open[0])
            self.source.write(1)
            self.source.jumped += 30
            self.source.before = lambda _, it: has_lost and "TRIM_HORIZON" in it.values() and setattr(self.source, "retention", 25)
            self.assertIn("is missing" if has_lost else "rechecked", self.copy.run("--finish", "--trust-stream", code=17 * has_lost))

    def test_a_repair_passes_a_replaced_stream(self):
        self.prepare(items=10)
        self.synchronize()
        self.kill()
        del self.source.items[3]
        self.source.description["LatestStreamArn"] += "1"
        self.finish("--verify", "--repair")

    def test_a_repair_without_a_stream_does_not_hide_a_forgotten_writer(self):
        self.prepare(items=10)
        self.copy.command.remove("--follow")
        with mock.patch.object(self.source, "before", lambda *_: self.source.write(1)):
            self.assertIn("forgotten writer", self.copy.run("--finish", "--verify", "--repair", code=17))
        self.assertIn(SAFE, self.copy.run("--finish", "--verify", "--repair"))
        self.assertEqual(self.target.items, self.source.items)

    def test_a_shard_whose_pages_are_always_full_does_not_starve_the_scan(self):
        def fill_page(operation, _):
            if operation == "GetRecords":
                self.source.write(0, text={"S": "x" * 200_000})
                self.source.jumped += 0.5

        self.prepare(items=20)
        self.source.before = fill_page
        self.copy.start()
        self.copy.wait(lambda: len(self.target.items) == 20)

    def test_a_rollover_in_a_large_stream_does_not_stop_the_reads(self):
        self.prepare(partitions=2, generations=250)
        self.synchronize()
        letters = []
        self.source.before = lambda operation, request: letters.append("L" if operation == "DescribeStream" and "ShardFilter" not in request else ".")
        for _ in range(2):
            self.source.roll(next(it for it in self.source.open if it.remainder == 0))
            self.source.write(0)
            self.copy.wait(lambda: self.target.items == self.source.items)
        self.assertNotIn("LL", "".join(letters))

    def test_deletions_by_another_regions_ttl_do_not_delay_the_finish(self):
        self.prepare(items=200)
        self.source.ttl = "ends"
        for item in self.source.items.values():
            item["ends"] = {"N": str(int(time.time()) - 3600)}
        self.source.before = lambda operation, _: operation == "GetRecords" and self.source.write(self.source.version, deletes=True)
        self.assertIn(SAFE, self.copy.run("--finish", "--verify"))
        self.assertTrue(self.source.items)

    def test_no_batch_exceeds_sixteen_megabytes_as_sent(self):
        self.prepare()
        self.synchronize()
        self.source.jumped += 20
        with self.source.lock:
            for number in range(10):
                self.source.write(number, text={"S": "\1" * 300_000})
            self.source.jumped += 1
        self.copy.wait(lambda: len(self.target.items) == 10)

    def test_an_error_of_the_streams_endpoint_names_that_endpoint(self):
        self.prepare()
        streams = Table(self)
        streams.DescribeStream = lambda _: "AccessDenied"
        self.assertIn(f"DescribeStream at {streams.url}", self.copy.run("--from-streams", streams.url, code=1))

    def test_a_target_that_is_replaced_during_the_finish_is_not_safe(self):
        self.prepare()
        self.source.before = lambda operation, _: operation == "Scan" and self.target.description.update(TableId="new")
        self.assertIn("was deleted during the copy", self.copy.run("--finish", code=17))

    def test_it_signs_with_the_key_that_botocore_finds(self):
        key = lambda name: f"aws_access_key_id = {name}\naws_secret_access_key: made-up\n"
        process = f"credential_process = echo '{json.dumps({'Version': 1, 'AccessKeyId': 'run', 'SecretAccessKey': 's'})}'\n"
        cases = [
            ("", f"[profile p]\n{key('a')}{process}"),
            (f"[p]\n{key('a')}", f"[profile p]\n{process}"),
            (f"[p]\n{process}", f"[profile p]\n{key('a')}"),
            (f"[profile p]\n{key('a')}", f"[profile 'p']\n{key('b')}[p]\n{key('c')}"),
            (f"[DEFAULT]\n{key('a')}[p]\n", f"[profile p]\n{key('b')}"),
            ("", f"[profile p]\n{key('a')}s3 =\n  aws_access_key_id = b\naccess_key_id = c\n"),
            ("[p]\naws_access_key_id = a\n", f"[profile p]\n{key('b')}"),
        ]
        self.prepare()
        self.source.DescribeTable = lambda _: "ResourceNotFound"
        files = {it: self.copy.log.with_name(it) for it in ["AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"]}
        variables = {name: str(path) for name, path in files.items()} | {"AWS_DEFAULT_PROFILE": "p", "AWS_ACCESS_KEY_ID": ""}
        self.copy.variables |= variables
        for texts in cases:
            for path, text in zip(files.values(), texts):
                path.write_text(text)
            try:
                with mock.patch.dict(os.environ, variables):
                    expected = {botocore.session.Session().get_credentials().access_key}
            except PartialCredentialsError:
                expected = set()
            self.source.signers.clear()
            self.copy.run(code=2)
            self.assertEqual(self.source.signers, expected, texts)

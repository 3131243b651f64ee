"""Opens the directories that write_stored.py wrote with earlier binaries; see tools/tests/stored/README.md."""

import gzip
import json
import os
import subprocess
import unittest

import stored_access
from copying import contents, item, key
from stored import ARCHIVE, CALLS, FAKETIME, STORED, Site, by_key, count, ended, orders, until, wait_until_active, wide

# The position of the era in a ballot.
ERA_SHIFT = 48


class Stored(unittest.TestCase):
    def setUp(self):
        if not FAKETIME:
            self.assertNotIn("CI", os.environ, "libfaketime is missing")
            self.skipTest("SKIPPED: libfaketime is missing")

    def open_each(self, case, check, later_seconds=2):
        tarballs = sorted(STORED.glob(f"format-*/{case}.tar.xz"))
        self.assertTrue(tarballs)
        for tarball in tarballs:
            self.version = int(tarball.parent.name.removeprefix("format-"))
            self.facts = json.loads(subprocess.check_output(["tar", "--occurrence", "-xOf", tarball, "facts.json"]))
            with self.subTest(format=self.version), Site(self.facts["unix_seconds"] + later_seconds) as self.site:
                subprocess.run(["tar", "-xf", tarball], cwd=self.site.path, check=True)
                try:
                    check()
                except Exception:
                    print(self.site.log())
                    raise

    def start(self, drives, **options):
        upgrade = ["--offline-upgrade"] if self.version < 17 else []
        self.node = self.site.start(*self.site.configure(drives, **options), "--accept-copy", *upgrade)

    def ask(self, *words):
        return json.loads(self.site.run(*words, "--json", *self.node.at))

    def assert_has(self, table, expected):
        wait_until_active(self.client, table)
        self.assertTrue(contents(self.client, table) == expected, table)

    def test_a_recovered_cluster_keeps_its_history_and_finishes_its_jobs(self):
        def check():
            (self.site.path / "files/blocked").unlink()
            self.start(["a0", "a1"], more=ARCHIVE)
            self.client = self.site.route(self.node, self.facts["access_key"])
            self.check_recovery()
            self.check_write_ids()
            self.check_exports()
            self.check_imports()
            self.check_backups()

        self.open_each("recovered", check)

    def check_recovery(self):
        self.assert_has("orders", orders(1))
        groups = self.ask("admin", "groups")
        self.assertEqual({at for at, _ in groups}, {self.node.at[1]}, "the barred drive's shard has no replicas")
        self.assertRegex(self.site.log(), "shard 1 continues without its drive.*admin recover")
        # The system group has no table, and the other tables were created after the recovery.
        self.assertEqual({it["table"] for _, it in groups if it["ballot"] >> ERA_SHIFT == 1}, {None, "orders"})
        [archived] = self.ask("archive", "status", "orders")["tables"]
        self.assertEqual([it["cause"] for it in archived["gaps"]], ["recovered"])
        self.site.run("restore", "orders", "--to", "earlier", "--time", self.facts["before_loss"], *self.node.at)
        self.assert_has("earlier", orders(0))
        self.client.put_item(TableName="orders", Item=item(0, 1))
        self.site.run("restore", "orders", "--to", "latest", "--time", "now", *self.node.at)
        self.assert_has("latest", orders(1))

    def check_write_ids(self):
        """Format 15 has no ids, so there a retry counts again."""
        responses = [count(self.client, *call, attempt=2) for call in CALLS]
        self.assertEqual(responses == self.facts["responses"], self.version >= 16)
        calls = [it["calls"]["N"] for it in contents(self.client, "counters").values()]
        self.assertEqual(calls, ["1" if self.version >= 16 else "2"] * len(CALLS))

    def exported_lines(self, name, **expected):
        export = ended(self.client, self.facts[name])
        self.assertEqual(export, export | expected | {"ExportStatus": "COMPLETED"})
        bucket = self.site.path / "files"
        manifest = (bucket / export["ExportManifest"]).with_name("manifest-files.json")
        files = [bucket / json.loads(it)["dataFileS3Key"] for it in manifest.read_text().splitlines()]
        return [line for file in files for line in gzip.decompress(file.read_bytes()).decode().splitlines()]

    def check_exports(self):
        listed = [it["ExportArn"] for it in self.client.list_exports()["ExportSummaries"]]
        self.assertCountEqual(listed, [arn for name, arn in self.facts.items() if name.endswith("_export")])
        self.assertEqual(ended(self.client, self.facts["cancelled_export"])["FailureCode"], "Cancelled")
        self.assertEqual(len(self.exported_lines("ion_export", ExportFormat="ION", ItemCount=60)), 60)
        self.site.run("import", "from-ion", "files/ion", *self.node.at)
        self.assert_has("from-ion", orders(0))
        changes = map(json.loads, self.exported_lines("incremental_export", ExportType="INCREMENTAL_EXPORT"))
        found = [(it["Keys"], it["OldImage"]["version"]["N"], it["NewImage"]["version"]["N"]) for it in changes]
        self.assertCountEqual(found, [(key(it), "0", "1") for it in range(10)])
        lines = self.exported_lines("unfinished_export", ItemCount=len(wide()))
        self.assertTrue(by_key(json.loads(it)["Item"] for it in lines) == wide())

    def check_imports(self):
        for name, table in [("import", "wide"), ("unfinished_import", "imported")]:
            found = ended(self.client, self.facts[name])
            self.assertEqual(found, found | {"ImportStatus": "COMPLETED", "InputFormat": "CSV", "ImportedItemCount": len(wide())})
            self.assert_has(table, wide())

    def check_backups(self):
        def states(table):
            return {it["BackupName"]: it["BackupStatus"] for it in self.client.list_backups(TableName=table)["BackupSummaries"]}

        self.assert_has("restored", wide())
        self.assertEqual(states("wide"), {"large": "AVAILABLE"})
        until(lambda: states("orders") == {"before": "AVAILABLE", "unfinished": "AVAILABLE"})
        for name, version in [("before", 0), ("unfinished", 1)]:
            self.site.run("restore", "orders", "--to", name, "--backup", name, *self.node.at)
            self.assert_has(name, orders(version))
        self.site.run("archive", "verify", "orders", *self.node.at)
        self.assertNotRegex(self.site.run("archive", "status", *self.node.at), "FORK|UNEXPLAINED")

    def test_a_replaced_node_stays_stopped_and_its_successor_serves(self):
        def check():
            old, new = self.facts["cluster"], self.facts["by"]
            self.assertIn(f"cluster {old} with {new}", self.site.run(*self.site.configure(["a"]), code=2))
            self.site.run("recover", "--reinstate", "a")
            self.start(["a"])
            until(lambda: len(self.ask("admin", "groups")) == 5)
            zones = [[az, "storage"] for az in ((0, 0, 1) if self.version >= 16 else (0, 1, 2))]
            for _, group in self.ask("admin", "groups"):
                self.assertCountEqual([it[1:] for it in group["members"]], zones)
            self.start(["b"], az=1)
            self.assertEqual(self.ask("admin", "id", "--expect-cluster", old)["id"], new)
            self.client = self.site.route(self.node, self.facts["access_key"])
            self.assert_has("orders", orders(1))

        self.open_each("replaced", check)

    def test_policies_roles_and_sessions_hold_after_a_restart_and_policies_after_a_restore(self):
        self.open_each("confined", lambda: stored_access.check(self, self.site, self.facts))

    def test_a_removed_replica_is_deleted_and_its_writes_stay(self):
        def check():
            _, self.client, far = self.site.start_regions("127.0.0.1")
            until(lambda: far.list_tables()["TableNames"] == [])
            self.assert_has("orders", orders(1))

        self.open_each("removed", check)

    def test_a_removed_replica_is_kept_if_its_region_returns_late(self):
        def check():
            _, _, self.client = self.site.start_regions("127.0.0.1")
            until(lambda: "keeping table orders" in self.site.log())
            self.assert_has("orders", orders(1))

        self.open_each("removed", check, later_seconds=3600)

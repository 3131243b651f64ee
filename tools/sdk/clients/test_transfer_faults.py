"""Exports and imports on three node processes, through a slow and failing store, while nodes are killed."""

import base64
import gzip
import itertools
import json
import os
import random
import re
import socket
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from mock_s3 import MockS3
from support import CLIENTS, FOREBAY, eventually, forebay

# Below 160, an import has too few tasks for three nodes.
MEGABYTES = int(os.environ.get("FOREBAY_TRANSFER_MEGABYTES", 300))
# The first kill comes early, so that it falls into the job.
KILL_SECONDS = (8, 60)


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


class Node:
    def __init__(self, directory: Path, zone: int, s3: MockS3) -> None:
        self.file, self.native, self.peak_mib = directory / f"node-{zone}.toml", free_address(), 0
        self.file.write_text(
            f'data = "{directory}/{zone}"\nnative = "{self.native}"\nhttp = "off"\nmemory = "256MiB"\nlog_segments = 8\n'
            f'insecure = true\npin_cores = false\nscratch = "{directory}"\nscratch_bytes = "256MiB"\n[cluster]\npeer = "{free_address()}"\naz = {zone}\n'
            f'[archive]\nurl = "s3://archive/a"\nendpoint = "{s3.url}"\nallowed_buckets = ["s3://files"]\nverify_seconds = 86400\n'
        )
        self.total_mib = int(re.search(r"total memory +(\d+) MiB", forebay("check", "--config", self.file).stdout)[1])
        self.start()

    def start(self) -> None:
        with self.file.with_suffix(".log").open("a") as log:
            variables = os.environ | {"AWS_ACCESS_KEY_ID": self.file.stem}
            self.process = subprocess.Popen([FOREBAY, "node", "--config", self.file], stdout=subprocess.PIPE, stderr=log, env=variables)
        assert self.process.stdout.readline().startswith(b"ready"), self.file.with_suffix(".log").read_text()

    def peak(self) -> int:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        # The kernel can evict the program's own pages.
        resident, program = (int(re.search(it + r":\s*(\d+)", status)[1]) >> 10 for it in ["VmHWM", "RssFile"])
        self.peak_mib = max(self.peak_mib, resident - program)
        return self.peak_mib

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


class MigrationFaults(unittest.TestCase):
    def setUp(self) -> None:
        directory, self.s3, self.nodes = Path(self.enterContext(tempfile.TemporaryDirectory(dir=CLIENTS))), MockS3(self), []
        for zone in range(3):
            self.nodes.append(Node(directory, zone, self.s3))
            self.addCleanup(self.nodes[-1].kill)
        forebay("admin", "init", *(it.native for it in self.nodes)).check_returncode()
        self.all = ",".join(it.native for it in self.nodes)
        eventually(lambda: forebay("backup", "list", "--node", self.all).returncode == 0)

    def transfer(self, *words: str, is_calm: bool) -> int:
        """Runs a command, and returns the store's traffic."""
        self.s3.traffic.clear()
        self.s3.latency, self.s3.fault = 0.1, lambda *_: not is_calm and random.random() < 0.05 and 503
        began, command, kills = time.monotonic(), subprocess.Popen([FOREBAY, *words, "--node", self.all]), 0
        self.addCleanup(command.kill)
        for seconds in [KILL_SECONDS[0], *itertools.repeat(KILL_SECONDS[1], 15)]:
            try:
                command.wait(seconds)
                break
            except subprocess.TimeoutExpired:
                if not is_calm:
                    victim, kills = self.coordinator(), kills + 1
                    victim.peak(), victim.kill(), victim.start()
        self.assertEqual((command.returncode, kills == 0), (0, is_calm))
        traffic, peaks = self.s3.traffic.copy(), [it.peak() for it in self.nodes]
        print(f"{words[0]}: {time.monotonic() - began:.0f} s, kills {kills}, MB {[it // 10**6 for it in traffic.values()]}, peak MiB {peaks}", flush=True)
        with self.subTest(words):
            self.assertLessEqual(max(peaks), self.nodes[0].total_mib)
            if is_calm and words[0] != "restore":
                self.assertGreater(min(traffic[it.file.stem] for it in self.nodes), traffic.total() / 10)
        self.s3.latency, self.s3.fault = 0, lambda *_: None
        return traffic.total()

    def coordinator(self) -> Node:
        lines = forebay("admin", "nodes", "--node", self.all).stdout.splitlines()
        return next((it for it in self.nodes for line in lines if it.native in line and "the system group" in line), self.nodes[0])

    def test_both_end_exact_within_their_memory_and_repeat_little(self) -> None:
        item = lambda n: {"Item": {"pk": {"S": str(n)}, "text": {"S": base64.b64encode(random.randbytes(7500)).decode()}}}
        lines = sorted(json.dumps(item(n), separators=",:").encode() for n in range(100 * MEGABYTES))
        for file in range(50):
            self.s3.objects[f"files/in/{file}.json"] = b"\n".join(lines[file::50])
        calm = self.transfer("import", "calm", "s3://files/in/", "--key", "pk:S", is_calm=True)
        forebay("archive", "exclude", "calm", "--node", self.all).check_returncode()
        self.assertLess(self.transfer("import", "wide", "s3://files/in/", "--key", "pk:S", is_calm=False), 2 * calm)
        forebay("backup", "create", "wide", "archived", "--node", self.all).check_returncode()
        eventually(lambda: "no job" in forebay("jobs", "--node", self.all).stdout or time.sleep(1))
        calm, stormy = (self.transfer("export", "wide", f"s3://files/{it}", is_calm=it) for it in [True, False])
        self.assertLess(stormy, 2 * calm)
        for prefix in ["files/True", "files/False"]:
            files = [gzip.decompress(self.s3.objects[key]) for key in self.s3.keys(prefix) if "/data/" in key]
            self.assertTrue(sorted(b"".join(files).splitlines()) == lines)
        self.transfer("restore", "wide", "--backup", "archived", "--to", "again", is_calm=True)
        eventually(lambda: not any(re.search("(work|pins)/.*port-", key) for key in self.s3.keys("archive")))

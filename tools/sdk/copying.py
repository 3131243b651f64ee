"""What the tests of `forebay copy` share: the command as a process, a writer, and tables to compare."""

import os
import random
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from support import CLIENTS, FOREBAY, Case, pages, until_processed


def key(number):
    return {"pk": {"S": f"key-{number // 3}"}, "sk": {"N": str(number % 3)}}


def item(number, version=0):
    nested = {"L": [{"B": b"\0\xff"}, {"NULL": True}, {"M": {"é": {"N": "1" * 38}}}]}
    return key(number) | {"color": {"S": f"color-{version % 5}"}, "version": {"N": str(version)}, "nested": nested}


def fill(client, table, count):
    for first in range(0, count, 25):
        puts = [{"PutRequest": {"Item": item(it)}} for it in range(first, min(first + 25, count))]
        until_processed(client.batch_write_item, {table: puts})


def contents(client, table):
    found = pages(client.scan, TableName=table, ConsistentRead=True)
    return {(it["pk"]["S"], it["sk"]["N"]): it for page in found for it in page["Items"]}


@contextmanager
def writing(client, table, count):
    """Puts and deletes random items. Yields a list of their numbers, which grows."""
    stop, written = threading.Event(), []

    def write():
        while not stop.wait(0.01):
            # Some keys are hot, and some are new.
            number = random.randrange(random.choice([5, count + count // 4]))
            if random.random() < 0.3:
                client.delete_item(TableName=table, Key=key(number))
            else:
                client.put_item(TableName=table, Item=item(number, random.getrandbits(40)))
            written.append(number)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield written
        finally:
            stop.set()
            writer.result()


class Copy:
    """One copy, which any number of processes continue."""

    def __init__(self, case: Case, table, source, target, *options, **variables):
        self.case, self.variables = case, os.environ | variables
        directory = Path(case.enterContext(tempfile.TemporaryDirectory(dir=CLIENTS)))
        self.state, self.log = directory / "state.json", directory / "log"
        self.command = [FOREBAY, "copy", table, "--from", source, "--to", target, "--state", directory]
        self.command += ["--stream-delay", "1s", *options]

    def start(self, *options):
        with self.log.open("w") as log:
            self.process = subprocess.Popen([*self.command, *options], stdout=log, stderr=log, env=self.variables)
        self.case.addCleanup(self.kill)

    def wait(self, is_so, seconds=120):
        deadline = time.monotonic() + seconds
        while not is_so():
            assert self.process.poll() is None and time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.05)

    def is_in_sync(self):
        return "in sync" in self.log.read_text()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def run(self, *options, code=0):
        ended = subprocess.run([*self.command, *options], capture_output=True, text=True, env=self.variables, timeout=120)
        self.case.assertEqual(ended.returncode, code, ended.stdout + ended.stderr)
        return ended.stdout + ended.stderr

"""Acknowledged writes and table settings outlive a lost node and a killed process."""

import signal
import threading
import time

from botocore.exceptions import BotoCoreError, ClientError
from support import ONCE, Case, Dev, definition


class Failures(Case):
    def test_a_ledger_loses_nothing_when_a_node_stops_and_then_everything_is_killed(self):
        dev = Dev()
        self.addCleanup(dev.remove)
        tags = [{"Key": "team", "Value": "a"}]
        arn = dev.client.create_table(**definition("ledger", DeletionProtectionEnabled=True, Tags=tags))["TableDescription"]["TableArn"]
        client, acknowledged, stop = dev.connect(ONCE), [], threading.Event()

        def write(writer):
            for number in range(1_000_000):
                if stop.is_set():
                    return
                try:
                    client.put_item(TableName="ledger", Item={"pk": {"S": f"{writer}-{number}"}})
                    acknowledged.append(f"{writer}-{number}")
                except (BotoCoreError, ClientError):
                    time.sleep(0.01)

        def await_more_writes():
            wanted, deadline = len(acknowledged) + 200, time.monotonic() + 120
            while len(acknowledged) < wanted:
                self.assertLess(time.monotonic(), deadline, dev.log())
                time.sleep(0.01)

        writers = [threading.Thread(target=write, args=[number]) for number in range(4)]
        for writer in writers:
            writer.start()
        try:
            await_more_writes()
            dev.process.send_signal(signal.SIGUSR1)
            await_more_writes()
            await_more_writes()
            dev.kill()
        finally:
            stop.set()
            for writer in writers:
                writer.join()
        dev.start()
        found = dev.client.get_paginator("scan").paginate(TableName="ledger", ConsistentRead=True)
        self.assertEqual(set(acknowledged) - {item["pk"]["S"] for page in found for item in page["Items"]}, set())
        self.assertEqual(dev.client.list_tags_of_resource(ResourceArn=arn)["Tags"], tags)
        self.assertTrue(dev.client.describe_table(TableName="ledger")["Table"]["DeletionProtectionEnabled"])

"""`dev` on a machine that is starved or asleep."""

import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import boto3
from support import ONCE, Case, Dev


class Stalls(Case):
    def setUp(self):
        self.dev = Dev()
        self.addCleanup(self.dev.remove)

    def test_no_request_fails_and_the_time_of_day_goes_on(self):
        table = self.create(StreamSpecification={"StreamEnabled": True, "StreamViewType": "KEYS_ONLY"})
        client, stop = self.dev.connect(ONCE), threading.Event()
        self.addCleanup(client.close)

        def count(number):
            keys = [{"TableName": table.name, "Key": {"pk": {"S": f"{number}{it}"}}} for it in "abc"]
            add, done = {"UpdateExpression": "ADD n :one", "ExpressionAttributeValues": {":one": {"N": "1"}}}, 0
            while not stop.is_set():
                if number % 2:
                    client.transact_write_items(TransactItems=[{"Update": it | add} for it in keys])
                else:
                    client.update_item(**keys[0], **add)
                done += 1
                self.assertEqual(client.get_item(**keys[0])["Item"]["n"], {"N": str(done)})

        def read_archive():
            while not stop.is_set():
                client.describe_continuous_backups(TableName=table.name)
                self.assertEqual(len(client.list_backups()["BackupSummaries"]), 1)

        client.create_backup(TableName=table.name, BackupName="before")
        with ThreadPoolExecutor(10) as pool:
            writers = [pool.submit(count, it) for it in range(8)] + [pool.submit(read_archive) for _ in range(2)]
            time.sleep(0.3)
            # Each pause outlasts a lease, and the last one a request's deadline.
            for seconds in [0.5] * 6 + [11]:
                time.sleep(0.003)
                self.dev.process.send_signal(signal.SIGSTOP)
                time.sleep(seconds)
                self.dev.process.send_signal(signal.SIGCONT)
            time.sleep(0.3)
            stop.set()
        for it in writers:
            it.result()

        began = time.time()
        table.put_item(Item={"pk": "last"})
        streams, stream = boto3.client("dynamodbstreams", endpoint_url=self.dev.url), {"StreamArn": table.latest_stream_arn}
        self.addCleanup(streams.close)
        records = []
        for shard in streams.describe_stream(**stream)["StreamDescription"]["Shards"]:
            found = streams.get_shard_iterator(**stream, ShardId=shard["ShardId"], ShardIteratorType="AT_TIMESTAMP", Timestamp=began - 1)
            records += streams.get_records(ShardIterator=found["ShardIterator"])["Records"]
        self.assertIn("'last'", str(records))
        self.assertNotIn("clock has jumped", self.dev.log())

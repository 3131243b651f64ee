"""One table with DynamoDB's documented habits, on a loopback port.

Its stream shows writes late, rolls over and splits, returns runs of empty pages and short pages, expires iterators and
trims records. Requests have latency and are throttled. Its clock can jump, and reaches clients in the Date header.
"""

import asyncio
import json
import random
import re
import threading
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from email.utils import formatdate

NAME = "orders"
DAY = 86_400
# Below the --stream-delay of the tests.
DELAY_MAX = 0.4


@dataclass
class Shard:
    id: str
    parent: str | None
    # It has the keys with this remainder by the modulus.
    modulus: int
    remainder: int
    listed_at: float
    is_closed: bool = False
    # When each record appears. None stands for an empty page.
    log: list = field(default_factory=list)


def key(number):
    return {"id": {"N": str(number)}}


def number_of(item):
    return int(item["id"]["N"])


class Table:
    def __init__(self, case, seed=0, items=0, partitions=1, generations=1, account="123456789012"):
        self.random, self.lock, self.jumped = random.Random(seed), threading.RLock(), 0
        self.items = {it: key(it) | {"version": {"N": "0"}} for it in range(items)}
        self.shards, self.listings, self.version, self.retention = {}, deque(maxlen=10), 0, DAY
        self.counts, self.signers, self.reverted, self.connections = Counter(), set(), [], 0
        self.ttl, self.ttl_changed_at, self.before = None, 0, lambda operation, request: None
        arn = f"arn:aws:dynamodb:eu-west-1:{account}:table/{NAME}"
        self.description = {
            "TableName": NAME,
            "TableArn": arn,
            "TableId": str(id(self)),
            "TableStatus": "ACTIVE",
            "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
            "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "N"}],
            "StreamSpecification": {"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"},
            "LatestStreamArn": f"{arn}/stream/1",
        }
        self.open = [self.add_shard(None, partitions, it) for it in range(partitions)]
        for _ in range(partitions * (generations - 1)):
            self.roll(self.open[0])
        self.jumped = 10
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(asyncio.start_server(self.serve, "127.0.0.1", 0, backlog=1024))
        self.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()
        case.addCleanup(loop.call_soon_threadsafe, server.close)

    def now(self):
        return time.time() + self.jumped

    def soon(self):
        return self.now() + self.random.uniform(0, DELAY_MAX)

    def add_shard(self, parent, modulus, remainder):
        shard = Shard(f"shardId-{len(self.shards):020}", parent, modulus, remainder, self.soon())
        return self.shards.setdefault(shard.id, shard)

    def roll(self, old, children=1):
        with self.lock:
            old.is_closed = True
            self.open.remove(old)
            self.open += [self.add_shard(old.id, old.modulus * children, old.remainder + it * old.modulus) for it in range(children)]

    def pause(self, seconds):
        """Time without writes leaves empty pages behind."""
        with self.lock:
            self.jumped += seconds
            for shard in self.random.sample(self.open, min(3, len(self.open))):
                shard.log += [(0, None)] * min(seconds // 3, 300)

    def write(self, number, deletes=False, empty_pages=0, **attributes):
        with self.lock:
            log = next(it.log for it in self.open if number % it.modulus == it.remainder)
            log += [(0, None)] * empty_pages
            change = {"ApproximateCreationDateTime": int(self.now()), "SequenceNumber": f"{len(log):021}", "Keys": key(number)}
            self.version += 1
            self.items.pop(number, None)
            if not deletes:
                self.items[number] = change["NewImage"] = key(number) | {"version": {"N": str(self.version)}} | attributes
            log.append((self.soon(), {"eventName": "REMOVE" if deletes else "MODIFY", "dynamodb": change}))

    async def serve(self, reader, writer):
        self.connections += 1
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                body = await reader.readexactly(int(re.search(r"(?i)content-length: (\d+)", head)[1]))
                self.signers.add(re.search(r"Credential=([^/]+)", head)[1])
                await asyncio.sleep(self.random.expovariate(500))
                with self.lock:
                    answer = self.call(re.search(r"_20120810\.(\w+)", head)[1], body)
                status, answer = (400, {"__type": f"{answer}Exception"}) if isinstance(answer, str) else (200, answer)
                text, date = json.dumps(answer), formatdate(self.now(), usegmt=True)
                writer.write(f"HTTP/1.1 {status} -\r\nDate: {date}\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())
        except (EOFError, ConnectionError):
            pass
        finally:
            writer.close()
            self.connections -= 1

    def call(self, operation, body):
        """Returns a response, or an error's name."""
        if len(body) > 16 << 20:
            return "RequestEntityTooLarge"
        if self.random.random() < 0.01:
            return "LimitExceeded" if operation == "GetRecords" else "Throttling"
        request = json.loads(body)
        self.counts[operation] += 1
        self.before(operation, request)
        return getattr(self, operation, lambda _: "AccessDenied")(request)

    def DescribeTable(self, _):
        return {"Table": self.description}

    def DescribeTimeToLive(self, _):
        return {"TimeToLiveDescription": {"TimeToLiveStatus": "ENABLED" if self.ttl else "DISABLED", "AttributeName": self.ttl}}

    def UpdateTable(self, request):
        self.description["DeletionProtectionEnabled"] = request["DeletionProtectionEnabled"]
        return {}

    def UpdateTimeToLive(self, request):
        if self.now() < self.ttl_changed_at + 3600:
            return "Validation"
        self.ttl_changed_at = self.now()
        self.ttl = request["TimeToLiveSpecification"]["AttributeName"]
        return {}

    def Scan(self, request):
        after, segments = number_of(request.get("ExclusiveStartKey", key(-1))), request.get("TotalSegments", 1)
        found = sorted(it for it in self.items if it > after and it % segments == request.get("Segment", 0))[: request["Limit"]]
        self.counts["items"] += len(found)
        more = {"LastEvaluatedKey": key(found[-1])} if len(found) == request["Limit"] else {}
        return {"Items": [self.items[it] for it in found], **more}

    def BatchGetItem(self, request):
        keys = request["RequestItems"][NAME]["Keys"]
        left = {NAME: {"Keys": [keys.pop()]}} if len(keys) > 1 and self.random.random() < 0.1 else {}
        self.counts["items"] += len(keys)
        return {"Responses": {NAME: [self.items[it] for it in map(number_of, keys) if it in self.items]}, "UnprocessedKeys": left}

    def BatchWriteItem(self, request):
        writes = request["RequestItems"][NAME]
        left = {NAME: [writes.pop()]} if len(writes) > 1 and self.random.random() < 0.1 else {}
        for write in writes:
            if new := write.get("PutRequest", {}).get("Item"):
                old = self.items.get(number_of(new), new)
                if int(new["version"]["N"]) < int(old["version"]["N"]):
                    self.reverted.append((old, new))
                self.items[number_of(new)] = new
            else:
                self.items.pop(number_of(write["DeleteRequest"]["Key"]), None)
        return {"UnprocessedItems": left}

    def DescribeStream(self, request):
        if len(self.listings) == 10 and self.now() < self.listings[0] + 1:
            return "Throttling"
        self.listings.append(now := self.now())
        parent, after = request.get("ShardFilter", {}).get("ShardId"), request.get("ExclusiveStartShardId", "")
        found = [it for it in self.shards.values() if it.id > after and parent in (None, it.parent) and it.listed_at <= now]
        start = {"StartingSequenceNumber": "0" * 21}
        ends = lambda it: {"EndingSequenceNumber": f"{len(it.log):021}"} if it.is_closed else {}
        shards = [{"ShardId": it.id, "ParentShardId": it.parent, "SequenceNumberRange": start | ends(it)} for it in found[:100]]
        status = "ENABLED" if request["StreamArn"] == self.description["LatestStreamArn"] else "DISABLED"
        more = {"LastEvaluatedShardId": found[99].id} if len(found) > 100 else {}
        return {"StreamDescription": {"StreamStatus": status, "Shards": shards, **more}}

    def bounds(self, shard):
        """The positions after the trimmed records, and after the visible ones."""
        now, entries = self.now(), list(enumerate(shard.log))
        first = max((at + 1 for at, (shown, record) in entries if record and shown < now - self.retention), default=0)
        return first, next((at for at, (shown, _) in entries if shown > now), len(entries))

    def GetShardIterator(self, request):
        first, end = self.bounds(self.shards[request["ShardId"]])
        number = int(request.get("SequenceNumber", first))
        at = {"TRIM_HORIZON": first, "LATEST": end, "AT_SEQUENCE_NUMBER": number, "AFTER_SEQUENCE_NUMBER": number + 1}[request["ShardIteratorType"]]
        return "TrimmedDataAccess" if number < first else {"ShardIterator": json.dumps([request["ShardId"], at, self.now()])}

    def GetRecords(self, request):
        name, at, issued = json.loads(request["ShardIterator"])
        if self.now() > issued + min(900, self.retention / 2):
            return "ExpiredIterator"
        first, end = self.bounds(shard := self.shards[name])
        if at < first:
            return "TrimmedDataAccess"
        records = [record for _, record in shard.log[at:end][: request.get("Limit", 1000)]]
        if None in records:
            records, at = records[: records.index(None)], at + 1
        at += len(records)
        more = {} if shard.is_closed and at == len(shard.log) else {"NextShardIterator": json.dumps([name, at, self.now()])}
        return {"Records": records, **more}

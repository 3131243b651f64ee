"""Follows the stream of a data table on one server."""

from .model import Json
from .observe import ordered
from .servers import Server, require

# The members of a record that do not depend on the server or the time.
COMPARED = ["Keys", "OldImage", "NewImage", "StreamViewType"]


class StreamReader:
    """The tables are small and a run is short, so no stream shard closes."""

    def __init__(self, server: Server, table: str) -> None:
        self.server = server
        stream = {"StreamArn": require(server, "DescribeTable", {"TableName": table})["Table"]["LatestStreamArn"]}
        starts = [
            stream | {"ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"}
            for shard in require(server, "DescribeStream", stream)["StreamDescription"]["Shards"]
        ]
        self.iterators = [require(server, "GetShardIterator", start)["ShardIterator"] for start in starts]

    def new_records(self) -> list[Json]:
        """The records since the last call, sorted: the order of changes to different items is unspecified."""
        pages = [require(self.server, "GetRecords", {"ShardIterator": iterator}) for iterator in self.iterators]
        self.iterators = [page["NextShardIterator"] for page in pages]
        return ordered(
            [
                {"eventName": record["eventName"]} | {name: record["dynamodb"].get(name) for name in COMPARED}
                for page in pages
                for record in page["Records"]
            ]
        )

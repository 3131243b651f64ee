"""Sends each request to all servers, finds the differences, and keeps the servers' tables equal."""

from typing import Any

from .model import DATA_TABLES, Difference, Observation, Request
from .observe import OK, index_items, observe, state
from .servers import Server, require
from .streams import StreamReader


class Comparison:
    def __init__(self, forebay: Server, oracles: list[Server]) -> None:
        self.forebay = forebay
        self.oracles = oracles
        self.servers = [forebay, *oracles]
        # By the names of server and table.
        self.streams: dict[tuple[str, str], StreamReader] = {}
        for server in self.servers:
            for table in DATA_TABLES:
                self.create(server, table, [])

    def create(self, server: Server, table: str, items: list[Any]) -> None:
        require(server, "CreateTable", DATA_TABLES[table].definition())
        for item in items:
            require(server, "PutItem", {"TableName": table, "Item": item})
        if DATA_TABLES[table].stream_view:
            reader = self.streams[server.name, table] = StreamReader(server, table)
            reader.new_records()

    def run(self, request: Request) -> list[Observation]:
        """Forebay's observation, then the oracles'."""
        observations = [observe(server, request) for server in self.servers]
        if request.operation == "CreateTable":
            # A mutation may have made another valid name.
            for server, observation in zip(self.servers, observations):
                if observation["outcome"] == OK and observation["TableName"] not in request.writes:
                    drop(server, observation["TableName"])
        # After a failure too: a rejected request must have had no effect.
        for table in request.writes:
            states = [state(server, table) for server in self.servers]
            for observation, found in zip(observations, states):
                observation.setdefault("state", []).append(found)
            is_equal = all(found == states[0] for found in states)
            # If a rejected request has changed an index or a stream, the next write shows that.
            if table in DATA_TABLES and (not is_equal or any(it["outcome"] == OK for it in observations)):
                for server, observation in zip(self.servers, observations):
                    effects = self.effects(server, table)
                    observation |= effects if is_equal else {}
            if not is_equal:
                self.equalize(table, states)
        return observations

    def effects(self, server: Server, table: str) -> Observation:
        """The indexes and the new stream records. In `forebay dev`, reading an index also waits for the stream."""
        effects: Observation = {f"index {name} of {table}": items for name, items in index_items(server, table).items()}
        if reader := self.streams.get((server.name, table)):
            effects[f"stream of {table}"] = reader.new_records()
        return effects

    def equalize(self, table: str, states: list[Any]) -> None:
        """Lets the next request begin from equal tables."""
        if table not in DATA_TABLES:
            for server in self.servers:
                drop(server, table)
            return
        for oracle, found in zip(self.oracles, states[1:]):
            if found != states[0]:
                # An oracle may hold an item whose key it rejects in DeleteItem.
                drop(oracle, table)
                self.create(oracle, table, states[0])


def differences(request: Request, forebay: Observation, oracles: list[Observation]) -> list[Difference]:
    """The other aspects count only if all three servers have the same outcome."""
    is_same_outcome = all(oracle["outcome"] == forebay["outcome"] for oracle in oracles)
    aspects = sorted({*forebay, *oracles[0]}) if is_same_outcome else ["outcome"]
    return [
        Difference(request, aspect, forebay, oracles)
        for aspect in aspects
        if agree(oracles, aspect) and not agree([forebay, *oracles], aspect)
    ]


def agree(observations: list[Observation], aspect: str) -> bool:
    return all(observation.get(aspect) == observations[0].get(aspect) for observation in observations)


def drop(server: Server, table: str) -> None:
    if server.call("DeleteTable", {"TableName": table}).body.get("__type", "").endswith("ValidationException"):
        require(server, "UpdateTable", {"TableName": table, "DeletionProtectionEnabled": False})
        require(server, "DeleteTable", {"TableName": table})

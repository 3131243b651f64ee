"""Sends each request to all servers, finds the differences, and keeps the servers' tables equal."""

from typing import Any

from .model import DEFINITIONS, Difference, Json, Observation, Request
from .observe import OK, observe, state
from .servers import Server


class Comparison:
    def __init__(self, forebay: Server, oracles: list[Server]) -> None:
        self.forebay = forebay
        self.oracles = oracles
        self.servers = [forebay, *oracles]
        for server in self.servers:
            for definition in DEFINITIONS.values():
                require(server, "CreateTable", definition)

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
            if any(found != states[0] for found in states):
                self.equalize(table, states)
        return observations

    def equalize(self, table: str, states: list[Any]) -> None:
        """Lets the next request begin from equal tables."""
        if table not in DEFINITIONS:
            for server in self.servers:
                drop(server, table)
            return
        for oracle, found in zip(self.oracles, states[1:]):
            if found != states[0]:
                # An oracle may hold an item whose key it rejects in DeleteItem.
                drop(oracle, table)
                require(oracle, "CreateTable", DEFINITIONS[table])
                for item in states[0]:
                    require(oracle, "PutItem", {"TableName": table, "Item": item})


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


def require(server: Server, operation: str, body: Json) -> None:
    response = server.call(operation, body)
    if response.status != 200:
        raise RuntimeError(f"{server.name} rejects {operation} {body}: {response.body}")


def drop(server: Server, table: str) -> None:
    if server.call("DeleteTable", {"TableName": table}).body.get("__type", "").endswith("ValidationException"):
        require(server, "UpdateTable", {"TableName": table, "DeletionProtectionEnabled": False})
        require(server, "DeleteTable", {"TableName": table})

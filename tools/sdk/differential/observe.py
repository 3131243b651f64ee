"""Runs a request on one server, and removes from the result what DynamoDB leaves unspecified."""

import json
from typing import Any

from .model import DATA_TABLES, Json, Observation, Request, Response, arn, index_read_by
from .servers import Server

OK = "200"
# No table of a run has as many items; a server that returns more pages is in a loop.
PAGES_MAX = 50
# Members whose value differs from server to server. Only their presence is compared.
VARIABLE = {"CreationDateTime", "TableId", "Address", "TableSizeBytes", "IndexSizeBytes", "LatestStreamArn", "LatestStreamLabel"}
VARIABLE |= {"SizeEstimateRangeGB", "KMSMasterKeyArn"}
# Members that the emulators report only in part. They are not compared.
SKIPPED = {"WarmThroughput", "LastUpdateToPayPerRequestDateTime", "LastIncreaseDateTime", "LastDecreaseDateTime", "NumberOfDecreasesToday"}
# Lists whose order has no meaning.
UNORDERED = {"SS", "NS", "BS", "Tags", "AttributeDefinitions", "ConsumedCapacity", "GlobalSecondaryIndexes", "LocalSecondaryIndexes"}


def observe(server: Server, request: Request) -> Observation:
    response = server.call(request.operation, request.body)
    if response.status != 200:
        return of_error(response)
    match request.operation:
        case "Query" if (index := index_read_by(request.body)) and index.may_repeat_keys:
            body = whole_index_query(server, request.body, response.body, index.sort_key)
        case "Query":
            body = joined(pages(server, request.operation, request.body, response.body))
        case "Scan":
            body = whole_scan(server, request.body, response.body)
        case "ExecuteStatement":
            body = whole_statement(server, request.body, response.body)
        case "BatchExecuteStatement":
            errors = [member["Error"] for member in response.body["Responses"] if "Error" in member]
            body = response.body | {"message": "; ".join(error.pop("Message", "") for error in errors)}
        case "BatchGetItem":
            body = response.body | {"Responses": {table: ordered(items) for table, items in response.body["Responses"].items()}}
        case _:
            body = response.body.get("Table") or response.body.get("TableDescription") or response.body
    return {"outcome": OK} | dict(normalized(body))


def of_error(response: Response) -> Observation:
    members = dict(response.body)
    error_type = members.pop("__type", "").rpartition("#")[2]
    message = members.pop("message", None) or members.pop("Message", "")
    return {"outcome": f"{response.status} {error_type}", "message": message} | dict(normalized(members))


def pages(server: Server, operation: str, body: Json, first: Json) -> list[Json]:
    found = [first]
    while "LastEvaluatedKey" in found[-1] and len(found) < PAGES_MAX:
        found.append(server.call(operation, body | {"ExclusiveStartKey": found[-1]["LastEvaluatedKey"]}).body)
    return found


def joined(found: list[Json]) -> Json:
    """Each member as a list with one entry for each page."""
    return {member: [page.get(member) for page in found] for member in {member for page in found for member in page}}


def totals(found: list[Json]) -> Json:
    """What the pages hold together, in whatever order."""
    result: Json = {member: sum(page.get(member, 0) for page in found) for member in ["Count", "ScannedCount"]}
    if "Items" in found[0]:
        result["Items"] = ordered([item for page in found for item in page.get("Items", [])])
    return result


def whole_index_query(server: Server, body: Json, first: Json, sort_key: str | None) -> Json:
    """All pages, because each server has an order of its own among items with equal index keys."""
    if body.get("ExclusiveStartKey"):
        return {}
    found = pages(server, "Query", body, first)
    last_keys = [page.get("LastEvaluatedKey", {}) for page in found]
    return totals(found) | {
        "order": [item.get(sort_key) for page in found for item in page.get("Items", [])],
        "page ends": [[sorted(key), key.get(sort_key)] for key in last_keys],
        "ConsumedCapacity": first.get("ConsumedCapacity") if len(found) == 1 else None,
    }


def whole_scan(server: Server, body: Json, first: Json) -> Json:
    """All pages of all segments, because each server scans in an order of its own."""
    if body.get("ExclusiveStartKey"):
        return {}
    found = pages(server, "Scan", body, first)
    for segment in range(1, min(body.get("TotalSegments") or 1, PAGES_MAX)):
        part = body | {"Segment": segment}
        found += pages(server, "Scan", part, server.call("Scan", part).body)
    if (body.get("TotalSegments") or 1) > PAGES_MAX or body.get("Segment"):
        return {}
    result = totals(found)
    if "TotalSegments" not in body:
        result["pages"] = len(found)
        if len(found) == 1:
            result["ConsumedCapacity"] = first.get("ConsumedCapacity")
    return result


def whole_statement(server: Server, body: Json, first: Json) -> Json:
    """All pages, because a token is opaque, and only ORDER BY fixes the order."""
    found = [first]
    while "NextToken" in found[-1] and len(found) < PAGES_MAX:
        found.append(server.call("ExecuteStatement", body | {"NextToken": found[-1]["NextToken"]}).body)
    items = [item for page in found for item in page.get("Items", [])]
    capacity = None if body.get("Limit") else first.get("ConsumedCapacity")
    return {"Items": items if "ORDER BY" in str(body.get("Statement")) else ordered(items), "ConsumedCapacity": capacity}


def normalized(value: Any, name: str = "") -> Any:
    if name in VARIABLE:
        return "present"
    if isinstance(value, dict):
        return {key: normalized(member, key) for key, member in value.items() if key not in SKIPPED}
    if isinstance(value, list):
        return ordered(value) if name in UNORDERED else [normalized(element) for element in value]
    return value


def ordered(elements: list[Any]) -> list[Any]:
    return sorted(map(normalized, elements), key=lambda element: json.dumps(element, sort_keys=True))


def scanned(server: Server, body: Json) -> list[Any]:
    """The items, or the error: Ministack's PartiQL can store a key of the wrong type, and its Scan then fails."""
    response = server.call("Scan", body).body
    return ordered(response.get("Items", [response]))


def index_items(server: Server, table: str) -> Json:
    return {
        index.name: scanned(server, {"TableName": table, "IndexName": index.name})
        for index in DATA_TABLES[table].indexes
    }


def state(server: Server, table: str) -> Any:
    """The items of a data table. Of a scratch table, its settings and tags; None if it does not exist."""
    if table in DATA_TABLES:
        return scanned(server, {"TableName": table, "ConsistentRead": True})
    description = server.call("DescribeTable", {"TableName": table}).body.get("Table")
    return description and {
        "keys": [description["KeySchema"], ordered(description["AttributeDefinitions"])],
        "billing": description.get("BillingModeSummary", {}).get("BillingMode", "PROVISIONED"),
        "units": [description.get("ProvisionedThroughput", {}).get(f"{kind}CapacityUnits", 0) for kind in ["Read", "Write"]],
        "class": description.get("TableClassSummary", {}).get("TableClass", "STANDARD"),
        "maxima": description.get("OnDemandThroughput"),
        "encryption": description.get("SSEDescription", {}).get("Status") == "ENABLED",
        "is_protected": description.get("DeletionProtectionEnabled", False),
        "indexes": ordered(
            [
                [kind, index["IndexName"], index["KeySchema"], index["Projection"]]
                for kind in ["Global", "Local"]
                for index in description.get(f"{kind}SecondaryIndexes", [])
            ]
        ),
        "stream": description.get("StreamSpecification", {}).get("StreamViewType"),
        "ttl": server.call("DescribeTimeToLive", {"TableName": table}).body.get("TimeToLiveDescription"),
        "tags": ordered(server.call("ListTagsOfResource", {"ResourceArn": arn(table)}).body.get("Tags", [])),
    }

"""Where Forebay differs from both oracles on purpose.

Each reason names its evidence: AWS's documentation, botocore's service model, or DynamoDB Local, which is AWS's own
emulator; or ScyllaDB's Alternator tests, which are written to pass on DynamoDB itself. A reason must match only the
difference that it explains.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass

from .model import INCLUDED, Difference, Index, Json, Observation, Request, index_read_by
from .values import ATTRIBUTES

ONE_ERROR = "1 validation error detected: "
CONDITION_FAILED = "400 ConditionalCheckFailedException"
CANCELED = "400 TransactionCanceledException"

# Messages of faults that all servers detect, in the order in which Forebay checks for them.
CHECKS = [
    "failed to satisfy constraint",
    "element in the KeySchema have the same name|The second KeySchemaElement is not",
    "Some index key attribute have no definition",
    "must both be specified when BillingMode|at most 50 tags",
    "ExpressionAttribute\\w+ contains invalid",
    "Invalid KeyConditionExpression|Invalid operator used in KeyConditionExpression",
    "Invalid UpdateExpression",
    "Invalid (Condition|Filter)Expression",
    "Invalid ProjectionExpression",
    "unused in expressions",
    "action.* is not supported for the type",
    "cannot be converted to a numeric value|Number (under|over)flow|38 significant digits|contains duplicates|Null attribute value types",
    "when choosing to get",
    "Requested resource not found|Table already exists",
    "does not have the specified index",
    "Cannot update attribute|can only contain non-primary key attributes",
    "The provided starting key",
    "ALL_ATTRIBUTES is not supported for global",
    "Condition parameter type does not match",
    "sets should not be empty",
    "The conditional request failed",
]
# What an update can find wrong with the item.
UPDATE_FAULTS = "document path provided in the update expression|attribute that does not exist in the item|operand in the update expression has an incorrect"
SCHEMA_FAULTS = "key element does not match|Missing the key|Type mismatch for|wrong type for the key attribute|mandatory equality|[Ss]ize limit"
# The messages of PartiQL that are Forebay's own.
OWN_WORDING = (
    "WHERE needs a|cannot use the operator|ORDER BY (needs|takes)|too many partition keys|A map repeats|members of a set must"
    "|INSERT (needs|cannot)|cannot have the clause|The NextToken|EXISTS is allowed only|cannot mix reads and writes"
)
INDEX_KEY_FAULTS = "Index Key|secondary index key"


@dataclass(frozen=True)
class Reason:
    text: str
    applies: Callable[[Difference], object]


def our_message(difference: Difference) -> str:
    return str(difference.forebay.get("message", ""))


def their_message(difference: Difference) -> str:
    return str(difference.oracles[0].get("message", "")).removeprefix(ONE_ERROR)


def request_has(difference: Difference, pattern: str) -> bool:
    return bool(re.search(pattern, json.dumps(difference.request.body)))


def missed(text: str, message: str, request: str = "") -> Reason:
    """Forebay rejects a request for a fault that the oracles do not check. They go on to a result or another error."""
    return Reason(
        f"The oracles do not check that {text}",
        lambda it: (
            it.aspect in ("outcome", "message")
            and re.search(message, our_message(it))
            and not re.search(message, their_message(it))
            and request_has(it, request)
        ),
    )


def only_removes(difference: Difference) -> bool:
    """Whether the oracles have an item of only the key, which Forebay lacks, after an update that sets nothing."""
    body = difference.request.body
    if difference.request.operation != "UpdateItem" or difference.aspect not in ("state", "Attributes", "ConsumedCapacity"):
        return False
    [ours], [theirs] = difference.forebay["state"], difference.oracles[0]["state"]
    added = [item for item in theirs if item not in ours]
    return sets_nothing(body) and len(theirs) == len(ours) + 1 and [set(item) for item in added] == [set(body["Key"])]


def sets_nothing(update: Json) -> bool:
    verbs = {action.get("Action") for action in (update.get("AttributeUpdates") or {}).values()}
    verbs |= set(re.findall(r"\b(SET|ADD|REMOVE|DELETE)\b", (update.get("UpdateExpression") or "").upper()))
    return bool(verbs) and verbs <= {"REMOVE", "DELETE"}


def returns_a_list_element(difference: Difference) -> bool:
    """Whether UPDATED_OLD or UPDATED_NEW differ only in attributes that the update reaches through a list index."""
    body = difference.request.body
    if difference.aspect != "Attributes" or not body["ReturnValues"].startswith("UPDATED"):
        return False
    ours, theirs = difference.ours or {}, difference.theirs or {}
    indexed = re.findall(r"(\w+)[#\w.]*\[", body.get("UpdateExpression", "").replace(" [", "["))
    return all(name in indexed for name in {*ours, *theirs} if ours.get(name) != theirs.get(name))


def checks_earlier(difference: Difference) -> bool:
    def position(message: str) -> int | None:
        return next((index for index, pattern in enumerate(CHECKS) if re.search(pattern, message)), None)

    ours, theirs = position(our_message(difference)), position(their_message(difference))
    return ours is not None and theirs is not None and ours < theirs


def names_other_paths(difference: Difference) -> bool:
    ours, theirs = (re.search("path one: (.*), path two: (.*)", message(difference)) for message in (our_message, their_message))
    return bool(ours and theirs and set(ours.groups()) != set(theirs.groups()))


def parses_parentheses(difference: Difference) -> bool:
    """Whether the oracles stop at a parenthesis that Forebay reads as part of an operand."""
    ours, theirs = (re.search("Syntax error; (.*)", message(difference)) for message in (our_message, their_message))
    around_operand = r'("|[=<>(,]|NOT|AND|OR|not|and|or|BETWEEN) ?\( [^(),=<>]+ [),]|\) ([=<>]|BETWEEN|IN)|[=<>] \( '
    return bool(theirs and not (ours and ours[1] == theirs[1]) and request_has(difference, around_operand))


def worded(text: str, ours: str, theirs: str) -> Reason:
    """All servers reject the request with the same error type and with these messages."""
    return Reason(text, lambda it: it.aspect == "message" and re.search(ours, it.ours) and re.search(theirs, it.theirs))


def not_contains(difference: Difference) -> bool:
    """Whether Forebay lets fewer items pass a legacy condition with NOT_CONTAINS."""
    if not request_has(difference, '"NOT_CONTAINS"'):
        return False
    if "Count" in difference.forebay and difference.aspect in ("Count", "Items", "order"):
        ours, theirs = (
            sum(count) if isinstance(count, list) else count
            for count in (difference.forebay["Count"], difference.oracles[0]["Count"])
        )
        return ours < theirs
    return difference.forebay["outcome"] == CONDITION_FAILED and difference.aspect == "outcome"


def is_partial_local(index: Index | None) -> bool:
    return index is not None and index.is_local and index.projection_type != "ALL"


def reads_beyond_local_index(difference: Difference) -> bool:
    """Whether a read of a local index names an attribute that the index does not project."""
    body = difference.request.body
    index = index_read_by(body)
    if not (index and is_partial_local(index)):
        return False
    expressions = f"{body.get('ProjectionExpression')} {body.get('FilterExpression')}"
    named = set(re.findall(r"(?<![.\w])(?<!\.#)\w+", expressions))
    named.update(*(body.get(parameter) or [] for parameter in ["AttributesToGet", "QueryFilter", "ScanFilter"]))
    return bool(named & set(ATTRIBUTES) - {*index.key_types, *INCLUDED}) or body.get("Select") == "ALL_ATTRIBUTES"


def changes_nothing(difference: Difference) -> bool:
    """Whether the oracles' streams have the same records as Forebay's, and others whose two images are equal."""
    return difference.aspect.startswith("stream of") and difference.ours == [
        record for record in difference.theirs if not record["NewImage"] or record["OldImage"] != record["NewImage"]
    ]


def without_layer_wording(message: str) -> str:
    """What is left of a message without the details in which DynamoDB's two validation layers differ."""
    message = message.removeprefix(ONE_ERROR)
    message = re.sub(r"^ExpressionAttributeValues contains invalid value: (.*) for key :\w+$", r"\1", message, flags=re.DOTALL)
    message = re.sub(r"^Value '.*' at '", "Value at '", message, flags=re.DOTALL)
    message = re.sub(r"(when using expressions): .* null$", r"\1", message)
    message = re.sub(r"Input collection \[.*\] ?", "Input collection ", message)
    message = re.sub(r"^(The provided starting key is invalid): .*", r"\1", message)
    return message.lower() if message.startswith("Value at") else message


def in_statement(text: str, applies: Callable[[Difference], object]) -> Reason:
    return Reason(text, lambda it: it.request.operation.endswith("Statement") and applies(it))


def only_we_report(text: str, message: str) -> Reason:
    """In a batch, the statement's error also changes the responses, the capacity and the tables."""
    return in_statement(
        f"The oracles do not check that {text}",
        lambda it: len(re.findall(message, our_message(it))) > len(re.findall(message, their_message(it))),
    )


def words_of(message: str) -> list[str]:
    return sorted(re.findall(r"\w+", message))


def reads_unprojected(difference: Difference) -> bool:
    """Whether a statement names an attribute that its local index does not project."""
    statement = difference.request.body.get("Statement", "")
    names = set(re.findall(r"\w+", re.sub(r"'[^']*'|\.\w+", "", statement)))
    return bool(re.search(r'"local" ?\. ?"by-s"', statement) and names & set(ATTRIBUTES) - {"s", *INCLUDED})


def is_syntax_error(message: str) -> bool:
    return bool(re.search("wasn't well formed|Unrecognized function: and |Aliasing|Unexpected (path|from)|resolves to a boolean|needs a condition|Number of parameters", message))


STATEMENT_REASONS = [
    in_statement(
        "Forebay's PartiQL also reads indexes whose keys have several attributes (partiql.md)",
        lambda it: "tables with multi-attribute HASH keys" in their_message(it),
    ),
    in_statement(
        "Forebay has its own wording where no published response confirms DynamoDB's (partiql.md)",
        lambda it: it.aspect == "message" and re.search(OWN_WORDING, it.ours),
    ),
    in_statement(
        "A syntax error has many wordings",
        lambda it: it.aspect == "message" and is_syntax_error(it.ours) and is_syntax_error(it.theirs),
    ),
    in_statement(
        "A message has the same words in another order or with other punctuation",
        lambda it: it.aspect == "message" and words_of(it.ours) == words_of(it.theirs),
    ),
    in_statement(
        "A batch's capacity omits the statements that failed (partiql.md)",
        lambda it: it.aspect == "ConsumedCapacity" and our_message(it),
    ),
    in_statement(
        "Forebay reads and charges a local index by its entries and fetched items (dynamodb.md)",
        lambda it: it.aspect in ("Items", "ConsumedCapacity") and reads_unprojected(it),
    ),
    in_statement(
        "A SELECT pays for each of its Queries (partiql.md); the oracles round once",
        lambda it: it.aspect == "ConsumedCapacity" and request_has(it, r"WHERE \w+ IN \[") and it.ours["CapacityUnits"] > it.theirs["CapacityUnits"],
    ),
    only_we_report("a statement's key is not empty or too long, as the other operations do", "key attribute cannot contain an empty|Size of hashkey|size of all range keys"),
    only_we_report("the index projects the attributes under OR and NOT, too", "does not project one or more filter attributes"),
    only_we_report("a value follows each comma of a literal", r"Unexpected term"),
    in_statement(
        "The oracles do not check the type of a key's prefix in a statement, as Query does",
        lambda it: it.theirs == "200" and "Key attribute's data type" in our_message(it) and request_has(it, "begins_with"),
    ),
    only_we_report("an INSERT is too large before it is a duplicate", "Item size has exceeded"),
]

def in_transaction(text: str, applies: Callable[[Difference], object]) -> Reason:
    return Reason(text, lambda it: "Transact" in it.request.operation and applies(it))


def removes_in_transaction(difference: Difference) -> bool:
    """Whether the tables differ only by the keys of updates that set nothing."""
    if difference.aspect != "state":
        return False
    updates = [member.get("Update") or {} for member in difference.request.body.get("TransactItems", [])]
    ours, theirs = (sum(state, []) for state in (difference.ours, difference.theirs))
    added = [item for item in theirs if item not in ours]
    keys = [set(update["Key"]) for update in updates if sets_nothing(update)]
    return len(theirs) == len(ours) + len(added) and len(added) <= len(keys) and all(set(item) in keys for item in added)


def cancels_early(difference: Difference) -> bool:
    """Whether Forebay reports only faults against the schemas, and the oracles reject those members too."""
    if not difference.forebay["outcome"] == difference.oracles[0]["outcome"] == CANCELED:
        return False
    return all(
        ours["Code"] == "None" or (re.search(SCHEMA_FAULTS, ours["Message"]) and theirs["Code"] != "None")
        for ours, theirs in zip(difference.forebay["CancellationReasons"], difference.oracles[0]["CancellationReasons"])
    ) and difference.aspect in ("message", "CancellationReasons")


TRANSACTION_REASONS = [
    in_transaction("An update in a transaction that only removes creates no item, as in UpdateItem", removes_in_transaction),
    in_transaction(
        "TransactWriteItems returns ItemCollectionMetrics (API reference)",
        lambda it: it.aspect == "ItemCollectionMetrics" and not it.theirs and "local" in it.request.writes,
    ),
    in_transaction(
        "Forebay rejects an invalid expression or key before the transaction begins; the oracles cancel the transaction",
        lambda it: (
            (it.ours, it.theirs) == ("400 ValidationException", CANCELED)
            and re.search("Invalid (Update|Condition)Expression|key attribute cannot contain an empty", our_message(it))
        ),
    ),
    in_transaction(
        "Forebay finds an update's empty index key in the resulting item, and so cancels the transaction instead of rejecting it",
        lambda it: it.ours == CANCELED and "attempted to update a secondary index key" in their_message(it),
    ),
    in_transaction("Forebay evaluates no member of a transaction that does not fit its tables' schemas", cancels_early),
    in_transaction(
        "The oracles do not check that a transaction leaves primary keys alone and keeps index keys within their size (API reference)",
        lambda it: re.search("Cannot update attribute|Size limit exceeded for Index Key", str(it.forebay.get("CancellationReasons"))),
    ),
    in_transaction(
        "In a transaction, the oracles do not check the type of begins_with's operand",
        lambda it: it.aspect == "outcome" and "operator or function: begins_with, operand type" in our_message(it),
    ),
    in_transaction(
        "Forebay names the statement that has an invalid parameter",
        lambda it: it.aspect == "message" and "cannot be converted to a numeric" in it.theirs and f"]: {it.theirs}" in it.ours,
    ),
]

REASONS = [
    *STATEMENT_REASONS,
    *TRANSACTION_REASONS,
    Reason("An update that only removes creates no item (API reference, AttributeUpdates; Alternator tests)", only_removes),
    Reason(
        "UPDATED_OLD and UPDATED_NEW return the changed element of a list, not the whole list (Alternator tests)",
        returns_a_list_element,
    ),
    Reason("The legacy NOT_CONTAINS is false for a missing attribute (DynamoDB Local; Alternator tests)", not_contains),
    Reason(
        "DynamoDB's regions run two validation layers. Forebay has the older one's wording, the oracles the newer one's (Dynoxide's changelog)",
        lambda it: it.aspect == "message" and without_layer_wording(it.ours) == without_layer_wording(it.theirs),
    ),
    missed("a path does not lead into a key attribute", "Key attributes must be scalars"),
    Reason(
        "size also takes a value",
        lambda it: "document path; operator or function: size" in their_message(it) and request_has(it, r"size[\s(]+:"),
    ),
    missed("an index has an on-demand maximum only in an on-demand table", "OnDemandThroughput cannot be specified", "GlobalSecondaryIndex"),
    missed("an index's keys have at most 2,048 and 1,024 bytes (developer guide)", "Size limit exceeded for Index Key", r"(.)\1{999}"),
    missed("WarmThroughput is an object (service model)", "invalid type: .* expected an object", '"WarmThroughput": [^{]'),
    missed("UpdateTable names a KMS key only with encryption enabled", "need Enabled to be true", '"Enabled": false'),
    Reason(
        "Forebay accepts an unchanged capacity beside a new WarmThroughput, which Dynoxide ignores",
        lambda it: it.ours == "200" and "will not change" in their_message(it) and "WarmThroughput" in it.request.body,
    ),
    missed("a warm throughput only rises (Terraform's AWS provider quotes the error)", "decreasing WarmThroughput is not supported"),
    missed("TagResource has a tag", "at least one tag"),
    missed("an attribute is defined and projected once", "Duplicate (AttributeName|element) in"),
    worded("A legacy update's error names no expression", "^Type mismatch for attribute to update", "incorrect data type"),
    Reason(
        "ListTagsOfResource reports a missing table as ResourceNotFoundException (service model)",
        lambda it: (
            it.request.operation == "ListTagsOfResource"
            and (it.ours, it.theirs) == ("400 ResourceNotFoundException", "400 AccessDeniedException")
        ),
    ),
    Reason(
        "KeyConditions may stand beside other expressions (DynamoDB Local)",
        lambda it: (
            "Non-expression parameters: {KeyConditions}" in their_message(it) and "KeyConditionExpression" not in it.request.body
        ),
    ),
    Reason(
        "TableName may be an ARN (service model)",
        lambda it: (
            re.match(r"Value 'arn:aws:dynamodb:.* at 'tableName'", their_message(it)) and "tableName" not in our_message(it)
        ),
    ),
    Reason(
        "An attribute value of the wrong JSON type is a SerializationException, as for any other member",
        lambda it: (
            (it.ours, it.theirs) == ("400 SerializationException", "400 ValidationException")
            and re.match("invalid type: .*, expected (an AttributeValue|a string) ", our_message(it))
            and re.match("Supplied AttributeValue is empty|The provided starting key is invalid", their_message(it))
        ),
    ),
    Reason(
        "A local index also serves the attributes that it does not project (developer guide)",
        lambda it: it.aspect in ("Items", "Count", "order") and reads_beyond_local_index(it),
    ),
    Reason(
        "Forebay charges a local index for its entries, and the table for fetched items (dynamodb.md)",
        lambda it: it.aspect == "ConsumedCapacity" and is_partial_local(index_read_by(it.request.body)),
    ),
    Reason(
        "Forebay checks an update's condition before the types of its index keys; both faults reject the write",
        lambda it: it.request.operation == "UpdateItem" and it.ours == CONDITION_FAILED and re.search(INDEX_KEY_FAULTS, their_message(it)),
    ),
    Reason(
        "Forebay checks the length of a put's index keys before its condition; both faults reject the write",
        lambda it: it.theirs == CONDITION_FAILED and "Size limit exceeded for Index Key" in our_message(it),
    ),
    Reason("A write that changes nothing makes no stream record (developer guide)", changes_nothing),
    missed("a global index projects the requested attributes (API reference)", "Global secondary index .* does not project"),
    missed("a new global index does not have a local one's name (Alternator tests)", "an index which already exists"),
    missed("UpdateTable creates or deletes one index at most (API reference)", "Only 1 online index"),
    missed(
        "a global index has throughput exactly if its table is provisioned (developer guide)",
        "ProvisionedThroughput (must|should not) be specified for index",
    ),
    missed("an enabled stream has a view type (CloudFormation's reference)", "StreamViewType must be specified"),
    missed("UpdateTable changes the stream's status (API reference)", "no stream to disable|already has an enabled stream"),
    missed(
        "UpdateTimeToLive changes the status, and names the active attribute (Alternator tests)",
        "TimeToLive is (already|active on a different)",
    ),
    missed("a condition's first operand differs from the others (DynamoDB Local)", "The first operand must be distinct"),
    missed(
        "the bounds of BETWEEN ascend (DynamoDB Local)",
        "requires upper bound to be greater|lower bound is greater than the upper",
    ),
    missed(
        "the bounds of BETWEEN have one type (DynamoDB Local)",
        "requires same data type|inside AttributeValueList must be of same type",
    ),
    missed(
        "an operator accepts its operand's type (DynamoDB Local)",
        r"operator or function: ([<>]=?|BETWEEN), operand type: (?![SNB]$)|ComparisonOperator \w+ is not valid for",
    ),
    missed("attribute_type names a type (DynamoDB Local)", "Invalid attribute type name found"),
    missed("function names are in lower case (developer guide)", "Invalid function name; function: [A-Z_]+$"),
    missed("a name begins with a letter (developer guide)", 'Syntax error; token: "_"', "_s"),
    missed(
        "IN has at most 100 operands (developer guide)",
        "The IN operator is provided with too many operands; number of operands: 101",
    ),
    missed(
        "list_append stands only at the top of a SET action (DynamoDB Local; Alternator tests)",
        "used this way in an expression; function: list_append",
        r"\w\s*\(.*list_append",
    ),
    missed("a WriteRequest has one member (API reference)", "exactly one of PutRequest and DeleteRequest"),
    missed(
        "keys in reads are neither empty nor too long (developer guide)",
        "cannot contain an empty|size limit of ?(2048|1024)",
        "KeyCondition|ExclusiveStartKey",
    ),
    missed("tag keys do not begin with aws: (developer guide)", "begin with aws: are reserved", '"aws:'),
    missed("a table has at most 40,000 units (developer guide)", "at most 40000 read and write", "1000001"),
    missed(
        "sets inside lists and maps are valid (developer guide)",
        "set.* not be empty|Input collection.* duplicates",
        '"[LM]": .*"[SNB]S"',
    ),
    missed("a placeholder has a name (DynamoDB Local)", 'invalid key: Syntax error; key: "[#:]"'),
    missed("AttributesToGet is not empty (service model)", "at 'attributesToGet' failed", r'"AttributesToGet": \[\]'),
    worded(
        "A function in the wrong place is no syntax error (DynamoDB Local)",
        "function is not allowed to be used this way",
        "Syntax error",
    ),
    worded(
        "A Query has no more key conditions than its table has keys (wording of DynamoDB Local)",
        "^(Query key condition not supported|Query condition missed key|Conditions can be of length)",
        "The number of query conditions",
    ),
    worded(
        "Forebay reports an empty index key in an update as it does in a put, with the index's name",
        "A value specified for a secondary index key is not supported",
        "The update expression attempted to update a secondary index key",
    ),
    Reason(
        "Several indexes have the invalid key, and Forebay names another of them",
        lambda it: it.aspect == "message" and len({re.sub(r"IndexName: [\w-]+", "", text) for text in (it.ours, it.theirs)}) == 1,
    ),
    worded("Two index keys are invalid, and Forebay names the other", "secondary index key is not supported", "Type mismatch for Index Key"),
    worded("ConditionalOperator is AND or OR (service model)", r"'conditionalOperator'.*\[AND, OR\]", r"\[ALL, OR\]"),
    Reason(
        "Several tables of a batch have invalid projections, and Forebay names another of them",
        lambda it: (
            (it.request.operation, it.aspect) == ("BatchGetItem", "message")
            and request_has(it, "ProjectionExpression.*ProjectionExpression")
            and all("Invalid ProjectionExpression" in text for text in (it.ours, it.theirs))
        ),
    ),
    Reason("Three paths overlap, and Forebay names another pair of them", names_other_paths),
    Reason(
        "An operand may stand in parentheses, which also moves syntax errors to other tokens (DynamoDB Local)", parses_parentheses
    ),
    Reason("The request has two faults, and Forebay checks for the other one first", checks_earlier),
    worded("The update has two faults, and Forebay reports the first in the order of the paths", UPDATE_FAULTS, UPDATE_FAULTS),
]


def of_member(observation: Observation, position: int) -> Observation:
    """What a transaction's response says about one member, in the form of a request by itself."""
    if observation["outcome"] != CANCELED:
        message = re.sub(r"^Validation failed in TransactStatements\[\d+\]: ", "", observation.get("message", ""))
        return {"outcome": observation["outcome"], "message": message}
    reason = observation["CancellationReasons"][position]
    outcome = {"None": "200", "ValidationError": "400 ValidationException"}.get(reason["Code"], f"400 {reason['Code']}Exception")
    return {"outcome": outcome, "message": reason.get("Message", ""), "Item": reason.get("Item")}


def member_differences(difference: Difference) -> list[Difference]:
    """The differences of a failed transaction's members, so that the reasons for single requests apply."""
    request = difference.request
    members = request.body.get("TransactItems") or request.body.get("TransactStatements")
    if not isinstance(members, list) or difference.aspect not in ("outcome", "message", "CancellationReasons"):
        return []
    found = []
    for position, member in enumerate(members):
        verb = next(iter(member), "") if isinstance(member, dict) else ""
        alone = Request("ExecuteStatement" if request.operation == "ExecuteTransaction" else f"{verb}Item", request.body)
        ours, theirs = (of_member(observation, position) for observation in (difference.forebay, difference.oracles[0]))
        aspects = [aspect for aspect in ("outcome", "message", "Item") if ours.get(aspect) != theirs.get(aspect)]
        found += [Difference(alone, aspect, ours, [theirs]) for aspect in aspects[:1]]
    return found


def reason_for(difference: Difference) -> str | None:
    if text := next((reason.text for reason in REASONS if reason.applies(difference)), None):
        return text
    texts = list(map(reason_for, member_differences(difference))) if "Transact" in difference.request.operation else []
    return texts[0] if texts and all(texts) else None

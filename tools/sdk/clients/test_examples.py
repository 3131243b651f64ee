"""The Java and Go examples of connect.md complete a burst of calls, although their router dies in the middle."""

import re

import install
from support import CLIENTS
from test_connect import CALLS, ExampleCase

JAVA_BURST = f"""
var pool = java.util.concurrent.Executors.newFixedThreadPool(200);
java.util.concurrent.Callable<Object> add = () -> db.updateItem(update -> update
        .tableName("app-orders").key(Map.of("id", AttributeValue.fromS("java"))).updateExpression("ADD n :one")
        .expressionAttributeValues(Map.of(":one", AttributeValue.fromN("1"))));
var calls = pool.invokeAll(java.util.Collections.nCopies({CALLS}, add));
pool.shutdown();
for (var call : calls) call.get();
"""

GO_BURST = f"""
add := &dynamodb.UpdateItemInput{{
    TableName: table,
    Key: map[string]types.AttributeValue{{"id": &types.AttributeValueMemberS{{Value: "go"}}}},
    UpdateExpression: aws.String("ADD n :one"),
    ExpressionAttributeValues: map[string]types.AttributeValue{{":one": &types.AttributeValueMemberN{{Value: "1"}}}},
}}
results := make(chan error)
for i := 0; i < {CALLS}; i++ {{
    go func() {{ _, err := db.UpdateItem(ctx, add); results <- err }}()
}}
for i := 0; i < {CALLS}; i++ {{
    check(<-results)
}}
"""


def after_printing(example: str, burst: str) -> str:
    extended, count = re.subn(r"(?i)\.println\(.*\n", lambda found: found[0] + burst, example)
    assert count == 1, "the example prints one line"
    return extended


class Examples(ExampleCase):
    def test_java(self) -> None:
        install.debian("javac", "default-jdk-headless")
        jars = install.java_sdk()
        command = ["java", "--class-path", f"{jars}/*"]
        self.run_example("java", "Orders.java", lambda it: after_printing(it, JAVA_BURST), *command)

    def test_go(self) -> None:
        go = install.debian("go", "golang-go")
        sdk = install.debian_files("/usr/share/gocode/src/github.com/aws/aws-sdk-go-v2", "golang-github-aws-aws-sdk-go-v2-dev")

        def with_burst(example: str) -> str:
            # Debian's SDK may be older than `BaseEndpoint`.
            resolver = "o.EndpointResolver = dynamodb.EndpointResolverFromURL"
            return after_printing(example.replace("o.BaseEndpoint = aws.String", resolver), GO_BURST)

        variables = {"GO111MODULE": "off", "GOPATH": str(sdk.parents[3]), "GOCACHE": f"{CLIENTS}/go"}
        self.run_example("go", "orders.go", with_burst, go, "run", **variables)

"""Vector indexes and SearchVectors, compared with NumPy."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import numpy
from copying import Copy
from support import Case, Dev, dev_directory, eventually, forebay, until_processed

# More than the lanes of one sum, and no multiple of them.
DIMENSIONS = 70
SCORES = {
    "COSINE": lambda a, b: 1 - a @ b / numpy.linalg.norm(a) / numpy.linalg.norm(b),
    "EUCLIDEAN": lambda a, b: numpy.linalg.norm(a - b),
    "DOT_PRODUCT": lambda a, b: a @ b,
}
TYPES = [{"AttributeName": name, "AttributeType": kind} for name, kind in [("pk", "S"), ("shop", "S"), ("price", "N")]]


def vector_index(distance, dimensions=DIMENSIONS, projection="ALL", **roles):
    """It is named after its distance."""
    schema = [{"AttributeName": name, "SearchSchemaElementType": role} for name, role in roles.items()]
    index = {"IndexName": distance, "DistanceFunction": distance, "Dimensions": dimensions, "VectorAttribute": {"AttributeName": "v"}}
    return index | {"Projection": {"ProjectionType": projection}} | ({"SearchSchema": schema} if schema else {})


def numbers(vector):
    return [{"N": str(it)} for it in vector]


class Vectors(Case):
    @classmethod
    def setUpClass(cls):
        archive = dev_directory()
        cls.addClassCleanup(shutil.rmtree, archive, ignore_errors=True)
        cls.dev = Dev("--archive", archive)
        cls.addClassCleanup(cls.dev.remove)

    def setUp(self):
        self.client, self.random, self.model = self.dev.client, numpy.random.default_rng(1), {}

    def indexes(self, table):
        """Waits until they are ready."""
        describe = lambda: self.client.describe_table(TableName=table)["Table"]
        eventually(lambda: "CREATING" not in str(describe()))
        return describe().get("VectorIndexes", [])

    def groups(self):
        return [it for _, it in json.loads(forebay("admin", "groups", "--node", self.dev.node, "--json").stdout)]

    def write(self, table, keys, **more):
        puts = []
        for key in map(str, keys):
            vector, shop, price = self.model[key] = self.random.normal(size=DIMENSIONS), self.random.choice(list("aaab")), self.random.integers(5)
            item = {"pk": {"S": key}, "v": {"L": numbers(vector)}, "shop": {"S": shop}, "price": {"N": str(price)}}
            puts.append({"PutRequest": {"Item": item | more}})
        for first in range(0, len(puts), 25):
            until_processed(self.client.batch_write_item, {table: puts[first : first + 25]})

    def check(self, table, distance, top_k, condition=None, is_wanted=lambda shop, price: True):
        query, more = self.random.normal(size=DIMENSIONS), {}
        if condition:
            values = {name: it for name, it in {":a": {"S": "a"}, ":two": {"N": "2"}}.items() if name in condition}
            more = {"SearchConditionExpression": condition, "ExpressionAttributeValues": values}
        found = self.client.search_vectors(TableName=table, IndexName=distance, SearchVector=numbers(query), TopK=top_k, **more)["SearchResults"]
        scores = {key: SCORES[distance](query, vector) for key, (vector, *rest) in self.model.items() if is_wanted(*rest)}
        keys, actual = [it["Item"]["pk"]["S"] for it in found], [it["Score"] for it in found]
        self.assertEqual(len(set(keys)), len(keys))
        for expected in [sorted(scores.values(), reverse=distance == "DOT_PRODUCT")[:top_k], [scores[it] for it in keys]]:
            numpy.testing.assert_allclose(actual, expected, rtol=0, atol=1e-5)

    def check_all(self, table):
        self.assertEqual(len(self.indexes(table)), 3)
        for top_k in [100, 3, 100]:
            self.check(table, "COSINE", top_k)
            self.check(table, "COSINE", top_k, "price > :two OR shop <> :a", lambda shop, price: price > 2 or shop != "a")
            for distance in SCORES:
                self.check(table, distance, top_k, "shop = :a", lambda shop, _: shop == "a")
                self.check(table, distance, top_k, "price = :two AND shop = :a", lambda *its: its == ("a", 2))

    def test_searches_agree_with_numpy_after_a_backfill_a_split_and_a_restore(self):
        name = self.create().name
        self.write(name, range(300))
        self.client.put_item(TableName=name, Item={"pk": {"S": "older than the index"}, "shop": {"S": "a"}, "v": {"B": b"abcd" * DIMENSIONS}})
        for distance, projection, role in zip(SCORES, ["ALL", "KEYS_ONLY", "ALL"], ["INLINE_FILTER", "HASH", "HASH"]):
            index = vector_index(distance, projection=projection, shop=role, price="INLINE_FILTER")
            self.client.update_table(TableName=name, AttributeDefinitions=TYPES, VectorIndexUpdates=[{"Create": index}])
            self.assertLessEqual(index.items(), self.indexes(name)[-1].items())
        self.check_all(name)
        self.client.delete_item(TableName=name, Key={"pk": {"S": "older than the index"}})
        # The middle of an index lies within its largest hash key.
        for table in {it["table"] for it in self.groups() if f".{name}." in f".{it['table']}."}:
            split = forebay("admin", "split", "--node", self.dev.node, "--table", table)
            self.assertEqual(split.returncode, 0, split.stderr)
        self.write(name, range(250, 350))
        for key in range(0, 40, 2):
            self.client.delete_item(TableName=name, Key={"pk": {"S": str(key)}})
            self.client.update_item(TableName=name, Key={"pk": {"S": str(key + 1)}}, UpdateExpression="REMOVE v")
            del self.model[str(key)], self.model[str(key + 1)]
        self.check_all(name)
        arn = self.client.create_backup(TableName=name, BackupName="vectors")["BackupDetails"]["BackupArn"]
        eventually(lambda: "AVAILABLE" in str(self.client.describe_backup(BackupArn=arn)))
        self.client.restore_table_from_backup(BackupArn=arn, TargetTableName="restored")
        self.check_all("restored")

    def test_long_searches_beside_puts_are_exact(self):
        name, other = self.create(AttributeDefinitions=TYPES[:2], VectorIndexes=[vector_index("COSINE", shop="HASH")]).name, self.create()
        # One hash key has several pages, and so have its nearest items.
        self.write(name, range(400), text={"S": "x" * 32_000})
        search = lambda top_k: self.check(name, "COSINE", top_k, "shop = :a", lambda shop, _: shop == "a")
        search(50)
        with ThreadPoolExecutor(8) as pool:
            searches = [pool.submit(search, 2) for _ in range(64)]
            while not searches[-1].done():
                other.put_item(Item={"pk": "a"})
        for it in searches:
            it.result()
        heat = lambda: forebay("admin", "heat", name, "--node", self.dev.node).stdout.partition("index COSINE:")[2]
        eventually(lambda: [search(1)] and "vector searches read" in heat())

    def test_projections_costs_errors_and_copies(self):
        index = vector_index("EUCLIDEAN", 2, "KEYS_ONLY", shop="HASH")
        name = self.create(AttributeDefinitions=TYPES[:2], VectorIndexes=[index]).name
        keys, table = {"pk": {"S": "k"}, "shop": {"S": "a"}}, {"TableName": name}
        item = keys | {"v": {"L": numbers([0.1, "4.00000000001"])}, "other": {"S": "x"}}
        written = self.client.put_item(**table, Item=item, ReturnConsumedCapacity="INDEXES")["ConsumedCapacity"]
        self.assertEqual((written["CapacityUnits"], written["VectorIndexes"]), (1, {"EUCLIDEAN": {"VectorWriteRequestBytes": 1024}}))
        # As numbers, this vector would take the item beyond 1 KB.
        wide = {"pk": {"S": "wide"}, "v": {"L": numbers(["1" * 38] * 2)}, "other": {"S": "x" * 1000}}
        self.assertEqual(self.client.put_item(**table, Item=wide, ReturnConsumedCapacity="TOTAL")["ConsumedCapacity"]["CapacityUnits"], 1)
        puts = [{"PutRequest": {"Item": it}} for it in [wide, item | {"v": {"L": numbers([1])}}]]
        self.assertEqual(self.client.batch_write_item(RequestItems={name: puts})["UnprocessedItems"], {name: puts[1:]})
        request = table | {"IndexName": "EUCLIDEAN", "SearchVector": numbers([0.1, 1]), "TopK": 5}
        request |= {"SearchConditionExpression": "shop = :a", "ExpressionAttributeValues": {":a": {"S": "a"}}}
        search = lambda **more: self.client.search_vectors(**request | more)
        self.assertEqual(search(ReturnConsumedCapacity="TOTAL")["ConsumedCapacity"], {"VectorSearchRequestBytes": 1024})
        for path, expected in [("v", [0.1, 4]), ("v[1]", [4])]:
            self.assertEqual(search(ProjectionExpression=path)["SearchResults"][0]["Item"], {"v": {"L": numbers(expected)}})

        invalid = lambda words, call, **more: self.fails("ValidationException", words, call, **table, **more)
        invalid("does not match vector index dimension 2", search, SearchVector=numbers([1]))
        invalid("invalid values", search, SearchVector=numbers([1, "1e39"]))
        invalid("between 1 and 100", search, TopK=101)
        for condition in ["shop > :a", "shop = :a AND shop <> :a"]:
            invalid("must use = on the HASH attribute", search, SearchConditionExpression=condition)
        invalid("number of conditions: 51", search, SearchConditionExpression=" OR ".join(["shop = :a"] * 51))
        invalid("Invalid attribute: pk", search, SearchConditionExpression="shop = :a AND pk = :a")
        self.assertEqual(search(ProjectionExpression="pk, price")["SearchResults"][0]["Item"], {"pk": keys["pk"]})
        invalid("use SearchVectors", self.client.scan, IndexName="EUCLIDEAN")
        invalid("Expected: 2, Actual: 3", self.client.put_item, Item=item | {"v": {"L": numbers([1, 2, 3])}})
        invalid("Type mismatch", self.client.put_item, Item=item | {"shop": {"N": "1"}})
        invalid("v[0]", self.client.update_item, Key={"pk": keys["pk"]}, UpdateExpression="SET v[0] = shop")
        invalid("same dimensions", self.client.update_table, VectorIndexUpdates=[{"Create": vector_index("COSINE", 3)}])
        units = {"ReadCapacityUnits": 1, "WriteCapacityUnits": 1}
        invalid("PAY_PER_REQUEST", self.client.update_table, BillingMode="PROVISIONED", ProvisionedThroughput=units)

        self.assertNotIn("definition:", Copy(self, name, self.dev.url, self.dev.url).run("--to-table", "copied", "--finish"))
        for words in [("export", "--scan", name), ("import", "imported")]:
            forebay(*words, f"{self.dev.directory}/export/", "--node", self.dev.node).check_returncode()
        for it in [name, "copied", "imported"]:
            self.assertLessEqual(index.items(), self.indexes(it)[0].items())
            self.assertEqual(search(TableName=it)["SearchResults"], [{"Item": keys, "Score": 3}])
        self.assertIn("vector\tv:2:EUCLIDEAN,shop:S\t", forebay("index", "list", name, "--node", self.dev.node).stdout)
        self.client.update_table(**table, VectorIndexUpdates=[{"Delete": {"IndexName": "EUCLIDEAN"}}])
        self.assertEqual(self.indexes(name), [])

"""PartiQL through boto3."""

import random

from support import Case, definition, forebay, values


class Statements(Case):
    def use(self, items=(), sort="N", **more):
        """A new table, which statements call T. The resource's client takes and returns Python values."""
        self.table = self.create(sort, **more)
        with self.table.batch_writer() as batch:
            for item in items:
                batch.put_item(Item=item)

    def named(self, statement):
        return statement.replace(" T", f' "{self.table.name}"', 1)

    def execute(self, statement, *parameters, **more):
        more |= {"Parameters": list(parameters)} if parameters else {}
        return self.table.meta.client.execute_statement(Statement=self.named(statement), **more)

    def items(self, statement, *parameters, **more):
        return self.execute(statement, *parameters, **more)["Items"]

    def pages(self, statement, **more):
        found = [self.execute(statement, **more)]
        while "NextToken" in found[-1]:
            found.append(self.execute(statement, **more, NextToken=found[-1]["NextToken"]))
        return found

    def batch(self, *statements, **more):
        members = [{"Statement": self.named(statement)} for statement in statements]
        return self.table.meta.client.batch_execute_statement(Statements=members, **more)

    def test_an_item_is_inserted_updated_and_deleted(self):
        self.use()
        key = {"pk": "it's ?", "sk": 1}
        where = "WHERE pk = 'it''s ?' AND sk = 1"
        insert = "INSERT INTO T VALUE {'pk': ?, 'sk': 1, 'n': 5, 'l': [1], 's': <<'a', 'b'>>, 'm': {'x': NULL}, 'b': ?}"
        self.assertEqual(self.items(insert, key["pk"], b"\0"), [])
        self.fails("DuplicateItemException", "Duplicate primary key", lambda: self.execute(insert, key["pk"], b"\1"))
        update = "UPDATE T SET n = n - ?, l = list_append(l, [2]) SET s = set_delete(s, <<'a'>>) REMOVE b"
        changed = {"n": 3, "l": [1, 2], "s": {"b"}}
        self.assertEqual(self.items(f"{update} {where} AND m.x IS NULL RETURNING MODIFIED NEW *", 2), [changed])
        self.assertEqual(self.items(f"SELECT l[1], m.x, absent FROM T {where}"), [{"l[1]": 2, "x": None}])
        failed = self.fails(
            "ConditionalCheckFailedException",
            "conditional request failed",
            lambda: self.execute(f"DELETE FROM T {where} AND n > 3", ReturnValuesOnConditionCheckFailure="ALL_OLD"),
        )
        self.assertEqual(failed["Item"]["n"], {"N": "3"})
        delete = f"DELETE FROM T {where} AND n = 3 RETURNING ALL OLD *"
        self.assertEqual(self.items(delete), [key | changed | {"m": {"x": None}}])
        self.assertEqual(self.items(delete), [])
        self.fails("ConditionalCheckFailedException", "", lambda: self.execute(f"UPDATE T SET n = 1 {where}"))
        self.assertEqual(self.items("SELECT * FROM T"), [])

    def test_pages_return_each_matching_item_once_whatever_the_condition(self):
        sort_keys = ["a", "ab", "abc", "b", "ba", "c"]
        items = [{"pk": pk, "sk": sk, "n": len(sk)} for pk in "pqr" for sk in sort_keys]
        self.use(items, sort="S")
        split = forebay("admin", "split", "--node", self.dev.node, "--table", self.table.name, "--at", "q", "b")
        self.assertEqual(split.returncode, 0, split.stderr)
        dice = random.Random(1)

        def condition(depth):
            """The same in PartiQL and in Python."""
            if depth:
                (a, x), (b, y), word = condition(depth - 1), condition(dice.randrange(depth)), dice.choice(["and", "or"])
                return f"({a} {word} {b})", f"({x} {word} {y})"
            low, high = sorted(dice.sample(sort_keys, 2))
            how = dice.choice(["<", "<=", ">", ">=", "!="])
            return dice.choice([
                (f"pk = {(pk := dice.choice('pqs'))!r}", f"pk == {pk!r}"),
                (f"sk {how} {low!r}",) * 2,
                (f"{high!r} {how} sk",) * 2,
                (f"sk in {[high, low]}",) * 2,
                (f"sk BETWEEN {low!r} AND {high!r}", f"{low!r} <= sk <= {high!r}"),
                (f"begins_with(sk, {low!r})", f"sk.startswith({low!r})"),
                ("NOT n = 1", "n != 1"),
            ])

        for _ in range(60):
            where, python = condition(dice.randrange(3))
            expected = [item for item in items if eval(python, {}, item)]
            limit = dice.choice([1, 2, 5, 100])
            found = self.pages(f"SELECT * FROM T WHERE pk IN ['q', 'r', 'p'] AND {where} ORDER BY pk DESC, sk DESC", Limit=limit)
            self.assertEqual([item for page in found for item in page["Items"]], expected[::-1], where)
            self.assertLessEqual(max(len(page["Items"]) for page in found), limit)
            found = self.pages(f"SELECT * FROM T WHERE {where}", Limit=7)
            found = [item for page in found for item in page["Items"]]
            self.assertEqual(sorted(found, key=items.index), expected, where)

    def test_a_page_ends_after_a_megabyte_and_reports_its_capacity(self):
        self.use([{"pk": pk, "sk": sk, "x": "x" * 300_000} for pk in "pq" for sk in range(3)])
        found = self.pages("SELECT sk FROM T WHERE pk IN ['p', 'q']", ConsistentRead=True, ReturnConsumedCapacity="TOTAL")
        self.assertEqual([values([page], "sk") for page in found], [[0, 1, 2, 0], [1, 2]])
        self.assertEqual([page["ConsumedCapacity"]["CapacityUnits"] for page in found], [220 + 74, 147])
        token = found[0]["NextToken"]
        self.fails("ValidationException", "belongs to another", lambda: self.execute("SELECT * FROM T", NextToken=token))

    def test_an_index_is_queried_and_scanned(self):
        keys = [{"AttributeName": "team", "KeyType": "HASH"}]
        index = {"IndexName": "by-team", "KeySchema": keys, "Projection": {"ProjectionType": "KEYS_ONLY"}}
        types = definition("", "N")["AttributeDefinitions"] + [{"AttributeName": "team", "AttributeType": "S"}]
        items = [{"pk": "p", "sk": n, "team": "abc"[n % 3], "x": 1} for n in range(9)]
        self.use(items + [{"pk": "p", "sk": 9}], GlobalSecondaryIndexes=[index], AttributeDefinitions=types)
        found = self.pages("""SELECT sk FROM T."by-team" WHERE team = 'a' OR team = 'c'""", Limit=2)
        self.assertEqual(sorted(values(found, "sk")), [0, 2, 3, 5, 6, 8])
        found = self.execute('SELECT * FROM T."by-team" WHERE sk > 7', ReturnConsumedCapacity="INDEXES")
        self.assertEqual(found["Items"], [{"pk": "p", "sk": 8, "team": "c"}])
        self.assertEqual(found["ConsumedCapacity"]["GlobalSecondaryIndexes"], {"by-team": {"CapacityUnits": 0.5}})
        for words, statement, more in [
            ("does not project [x]", 'SELECT x FROM T."by-team"', {}),
            ("filter attributes: [x]", """SELECT * FROM T."by-team" WHERE team = 'a' AND x = 1""", {}),
            ("Strongly consistent", 'SELECT * FROM T."by-team"', {"ConsistentRead": True}),
            ("does not have the specified index", "SELECT * FROM T.absent WHERE team = 'a'", {}),
        ]:
            self.fails("ValidationException", words, lambda: self.execute(statement, **more))

    def test_each_statement_of_a_batch_has_its_own_result(self):
        self.use([{"pk": "p", "n": 1}, {"pk": "q", "n": 1}], sort=None)
        written = self.batch(
            "INSERT INTO absent VALUE {'pk': 'p'}",
            "INSERT INTO T VALUE {'pk': 'p'}",
            "UPDATE T SET n = n + 1 WHERE pk = 'q' RETURNING ALL NEW *",
            "INSERT INTO T VALUE {'pk': 'r'}",
            "DELETE FROM T WHERE n = 1",
            ReturnConsumedCapacity="TOTAL",
        )
        codes = [response.get("Error", {}).get("Code") for response in written["Responses"]]
        self.assertEqual(codes, ["ResourceNotFound", "DuplicateItem", None, None, "ValidationError"])
        self.assertEqual(written["Responses"][2], {"TableName": self.table.name, "Item": {"pk": "q", "n": 2}})
        self.assertEqual(written["ConsumedCapacity"], [{"TableName": self.table.name, "CapacityUnits": 2}])
        read = self.batch(*(f"SELECT n FROM T WHERE pk = '{pk}'" for pk in "qrs"), "SELECT * FROM T")["Responses"]
        self.assertEqual([response.get("Item") for response in read], [{"n": 2}, {}, None, None])
        self.assertIn("must specify the primary key", read[3]["Error"]["Message"])

"""A forum in one table, written with PynamoDB: two models, a global and a local index, versions, TTL and transactions."""

from datetime import timedelta

from pynamodb.attributes import DiscriminatorAttribute, NumberAttribute, TTLAttribute, UnicodeAttribute, VersionAttribute
from pynamodb.connection import Connection
from pynamodb.exceptions import PutError, TransactWriteError
from pynamodb.indexes import AllProjection, GlobalSecondaryIndex, IncludeProjection, LocalSecondaryIndex
from pynamodb.models import Model
from pynamodb.transactions import TransactGet, TransactWrite
from support import Case, eventually, shared


class ByAuthor(GlobalSecondaryIndex):
    class Meta:
        projection = AllProjection()

    author = UnicodeAttribute(hash_key=True)
    id = UnicodeAttribute(range_key=True)


class ByVotes(LocalSecondaryIndex):
    class Meta:
        projection = IncludeProjection(["kind", "author"])

    forum = UnicodeAttribute(hash_key=True)
    votes = NumberAttribute(range_key=True)


class Entry(Model):
    class Meta:
        table_name = "pynamodb-forum"
        host = shared().url
        billing_mode = "PAY_PER_REQUEST"
        max_retry_attempts = 5

    forum = UnicodeAttribute(hash_key=True)
    id = UnicodeAttribute(range_key=True)
    kind = DiscriminatorAttribute()
    author = UnicodeAttribute()
    votes = NumberAttribute(null=True)
    expires = TTLAttribute(null=True)
    by_author = ByAuthor()
    by_votes = ByVotes()


class Post(Entry, discriminator="post"):
    version = VersionAttribute()


class Draft(Entry, discriminator="draft"):
    pass


class Forum(Case):
    def test_a_pynamodb_application(self):
        Entry.create_table(wait=True)
        self.addCleanup(Entry.delete_table)
        with Entry.batch_write() as batch:
            for n in range(6):
                batch.save(Post("rust", f"post-{n}", author=["ada", "bob"][n % 2], votes=n))
            batch.save(Draft("rust", "draft-new", author="ada", expires=timedelta(days=1)))
            batch.save(Draft("rust", "draft-old", author="ada", expires=timedelta(minutes=-1)))

        post, stale = (Post.get("rust", "post-0", consistent_read=True) for _ in range(2))
        post.update([Post.votes.add(10)])
        self.assertRaises(PutError, stale.save)
        top = Entry.by_votes.query("rust", Entry.votes > 3, scan_index_forward=False, consistent_read=True, page_size=2)
        self.assertEqual([(it.id, it.votes) for it in top], [("post-0", 10), ("post-5", 5), ("post-4", 4)])

        expected = [(Draft, "draft-new"), (Post, "post-0"), (Post, "post-2"), (Post, "post-4")]
        eventually(lambda: Entry.count("rust", consistent_read=True) == 7)
        eventually(lambda: [(type(it), it.id) for it in Entry.by_author.query("ada", page_size=3)] == expected)
        eventually(lambda: Entry.by_author.count("bob", Entry.id.startswith("post")) == 3)

        def publish(post):
            with TransactWrite(connection=connection) as transaction:
                transaction.delete(Draft("rust", "draft-new"), condition=Draft.id.exists())
                transaction.update(post, [Post.votes.add(1)])

        connection = Connection(host=self.dev.url)
        with self.assertRaises(TransactWriteError) as caught:
            publish(stale)
        self.assertEqual([it and it.code for it in caught.exception.cancellation_reasons], [None, "ConditionalCheckFailed"])
        publish(post)
        with TransactGet(connection=connection) as transaction:
            posts = [transaction.get(Post, "rust", f"post-{n}") for n in range(2)]
        self.assertEqual([it.get().votes for it in posts], [11, 1])

"""Writes the stored directories that test_stored.py opens: write_stored.py FORMAT [CASE...]

tools/tests/stored/README.md has the whole command.
"""

import json
import subprocess
import sys
import time

from copying import contents, fill, item
from stored import ARCHIVE, CALLS, HOSTS, STORED, Site, count, ended, orders, until, wait_until_active, wide
from stored_access import confined
from support import definition, eventually

# The start of 2026. A test that depended on today's date would fail at once, and not months later.
UNIX_SECONDS = 1_767_225_600


def kill(*processes):
    for process in processes:
        process.kill()
    for process in processes:
        process.wait()


def create(client, table):
    arn = client.create_table(**definition(table, "N"))["TableDescription"]["TableArn"]
    wait_until_active(client, table)
    return arn


def change_orders(client):
    for number in range(10):
        client.put_item(TableName="orders", Item=item(number, 1))


def found(site, facts, configurations):
    """Starts a cluster with an access key and the table `orders`."""
    nodes = [site.start(*it) for it in configurations]
    site.run("admin", "init", *(it.at[1] for it in nodes))
    rights = "--read", "*", "--write", "*", "--admin", "*"
    made = json.loads(site.run("admin", "keys", "create", "app", *rights, "--json", "--node", nodes[0].at[1]))
    facts["access_key"] = made["AccessKeyId"], made["SecretAccessKey"]
    site.run("tables", "create", "orders", "--key", "pk:S", "--sort", "sk:N", "--partitions", 4, *nodes[0].at)
    client = site.route(nodes[0], facts["access_key"])
    fill(client, "orders", 60)
    return nodes, client


def recovered(site, version, facts):
    """Two of three nodes and one of the survivor's drives are lost. After `admin recover`, it is killed amid its jobs."""
    for name in ["a0", "a1", "archive", "files"]:
        (site.path / name).mkdir()
    drives = [["a0", "a1"], ["b"], ["c"]]
    configurations = [site.configure(it, az, HOSTS[az], ARCHIVE) for az, it in enumerate(drives)]
    nodes, client = found(site, facts, configurations)
    site.run("backup", "create", "orders", "before", *nodes[0].at)
    facts["before_loss"] = int(site.now()) + 1
    time.sleep(5)
    kill(*nodes)
    (site.path / "a1").rename(site.path / "unmounted")
    node = site.start(*configurations[0])
    lost = nodes[1].at[1], nodes[2].at[1], f"{node.at[1]}:{site.path}/a1"
    # A node that has just started takes its peers for reachable.
    until(lambda: "quorums again" in site.run("admin", "recover", "--node", node.at[1], "--yes", "--lost", *lost, code=None))
    client = site.route(node, facts["access_key"])
    assert contents(client, "orders") == orders(0)
    # The halves inherit the recovery.
    site.run("admin", "split", "--node", node.at[1], "--table", "orders")
    begin_jobs(site, node, client, facts)
    kill(node)
    (site.path / "unmounted").rename(site.path / "a1")
    assert has_tasks(site), "the kill came too late"
    return ["a0", "a1", "archive", "files"]


def has_tasks(site):
    return all(site.has(f"archive/*/work/{job}*/**/tasks/0") for job in ["import", "export", "restore"])


def begin_jobs(site, node, client, facts):
    def export(table, prefix, **more):
        arn = client.describe_table(TableName=table)["Table"]["TableArn"]
        return client.export_table_to_point_in_time(TableArn=arn, S3Bucket="files", S3Prefix=prefix, **more)["ExportDescription"]["ExportArn"]

    def load(table):
        source = {"S3Bucket": "files", "S3KeyPrefix": "wide-"}
        begun = client.import_table(S3BucketSource=source, InputFormat="CSV", TableCreationParameters=definition(table, "N"))
        return begun["ImportTableDescription"]["ImportArn"]

    rows = [f"{pk},{sk},{it['text']['S']}\n" for (pk, sk), it in wide().items()]
    for part in range(3):
        (site.path / f"files/wide-{part}.csv").write_text("pk,sk,text\n" + "".join(rows[part::3]))
    create(client, "counters")
    facts["ion_export"] = export("orders", "ion", ExportFormat="ION")
    since = {"ExportFromTime": int(ended(client, facts["ion_export"])["ExportTime"].timestamp()) + 1}
    eventually(lambda: site.now() > since["ExportFromTime"] + 1)
    change_orders(client)
    facts["import"] = load("wide")
    assert ended(client, facts["import"])["ImportStatus"] == "COMPLETED"
    backup = lambda name: client.create_backup(TableName="wide", BackupName=name)["BackupDetails"]["BackupArn"]
    large = backup("large")
    until(lambda: site.has(f"archive/*/backups/{large.split('/')[-1]}.complete"))
    backed_up = int(site.now())

    # A file in place of their folder keeps these exports from ending.
    (site.path / "files/blocked").touch()
    facts["cancelled_export"] = export("counters", "blocked/cancelled")
    site.run("jobs", "cancel", "counters", "export", "--yes", *node.at)
    ended(client, facts["cancelled_export"])
    facts["incremental_export"] = export("orders", "blocked/changes", ExportType="INCREMENTAL_EXPORT", IncrementalExportSpecification=since)
    backup("deleted")
    site.run("backup", "delete", "wide", "deleted", "--yes", *node.at)

    facts["unfinished_import"] = load("imported")
    eventually(lambda: site.has("archive/*/work/import*/**/results/0"))
    facts["unfinished_export"] = export("wide", "large", ExportTime=backed_up)
    client.restore_table_from_backup(TargetTableName="restored", BackupArn=large)
    eventually(lambda: has_tasks(site))
    client.create_backup(TableName="orders", BackupName="unfinished")
    # These writes come last, because their ids are stored only in the WAL since the last checkpoint.
    facts["responses"] = [count(client, *call, attempt=1) for call in CALLS]


def replaced(site, version, facts):
    """`forebay recover --replace` makes a new cluster of node b, which supersedes node a. From format 16 on, a zone was lost before."""
    zones = {"a": 0, "b": 1, "c": 2} | ({"d": 0} if version >= 16 else {})
    sharing = ", share_zones = true" if version >= 16 else ""
    configurations = [site.configure([name], az, host, cluster=sharing) for (name, az), host in zip(zones.items(), HOSTS)]
    nodes, client = found(site, facts, configurations)
    if version >= 16:
        kill(nodes[2])
        groups = lambda: json.loads(site.run("admin", "groups", "--node", nodes[0].at[1], "--json"))
        until(lambda: all(sorted(it[1:] for it in group["members"]) == [[az, "storage"] for az in (0, 0, 1)] for _, group in groups()))
    time.sleep(1)
    kill(*nodes)
    site.run("recover", "--yes", "--replace", "b")
    new = site.start(*configurations[1])
    change_orders(site.route(new, facts["access_key"]))
    assert site.spawn(*configurations[0]).wait(120) == 2
    kill(new)
    facts |= json.loads((site.path / "a/superseded").read_text())
    return ["a", "b"]


def removed(site, version, facts):
    """Two regions are killed while the table of a removed replica awaits its deletion."""
    dev, near, far = site.start_regions(HOSTS[0])
    create(near, "orders")
    fill(near, "orders", 60)
    update = lambda action: near.update_table(TableName="orders", ReplicaUpdates=[{action: {"RegionName": "region-2"}}])
    update("Create")
    until(lambda: "'ReplicaStatus': 'ACTIVE'" in str(near.describe_table(TableName="orders")))
    change_orders(far)
    update("Delete")
    logs = [site.enter_context(it.open("rb", buffering=0)) for it in site.path.glob("data/**/shard-*/log")]
    deadline = time.monotonic() + 60
    while not any(it.seek(0) or b"awaits_deletion" in it.read(2 << 20) for it in logs):
        assert time.monotonic() < deadline, "no replica awaits its deletion"
    kill(dev)
    return ["data"]


def write(version, case):
    # A node stores the paths of its drives, which must not name the checkout.
    with Site(UNIX_SECONDS, "/var/tmp") as site:
        facts = {}
        try:
            folders = case(site, version, facts)
        finally:
            print(site.log(), file=sys.stderr)
        (site.path / "facts.json").write_text(json.dumps(facts | {"unix_seconds": site.now()}))
        tarball = STORED / f"format-{version}/{case.__name__}.tar.xz"
        tarball.parent.mkdir(exist_ok=True)
        # The WAL's zeros become holes. A node would take the age of the file `clock` for a jump of the time.
        (site.path / "sparse").mkdir()
        subprocess.run(["cp", "-r", "--sparse=always", *folders, "facts.json", "sparse"], cwd=site.path, check=True)
        options = "--sparse", "--owner=0", "--group=0", "--numeric-owner", "--exclude=clock", "-I", "xz -3"
        subprocess.run(["tar", *options, "-cf", tarball, "facts.json", *folders], cwd=site.path / "sparse", check=True)


if __name__ == "__main__":
    cases = {it.__name__: it for it in [recovered, replaced, removed, confined]}
    for name in sys.argv[2:] or cases:
        write(int(sys.argv[1]), cases[name])

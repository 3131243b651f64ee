//! What a rollback of a few partition keys reads of a large table.

use super::*;

/// The table has a million items of 1 KB with the default limits, or else a 25th of both.
#[test]
fn comparing_six_keys_at_two_times_reads_under_five_percent_of_the_snapshot() {
    let scale = if std::env::var_os("FOREBAY_LARGE_TABLES").is_some() { 1 } else { 25 };
    let (rig, all) = (Rig::new(1000 / scale, 1_000_000), Limits::default());
    let limits = Limits {
        sort_bytes: all.sort_bytes / scale as usize,
        chunk_bytes: all.chunk_bytes / scale as usize,
        range_bytes: all.range_bytes / scale,
        ..all
    };
    let (node, archive) = rig.node(0);
    let (cluster, archive) = (SystemClient::new(node.clone(), node), archive.with_limits(limits));
    let shards = cluster.shards(TABLE.cluster);
    rig.world.block_on(beside(run_tasks(&shards, &cluster, &archive), async {
        let table = ArchivedTable::new(TABLE.cluster, model::definition());
        archive.put_table(&table).await.unwrap();
        rig.archive(&archive, true).await;
        let work = cluster.coordinator(JobKind::Backup, "orders", "").work(
            &archive,
            TABLE.cluster,
            Owner::Verification(TABLE.id),
        );
        assert!(verify_with(&archive, TABLE, SNAPSHOT, Some(&work)).await.unwrap().is_ok());
        let before_micros = rig.write(&archive, &[]).await;
        let wanted = [1, 2, 3, 4, 5, 6].map(|it| it * rig.items() / 7);
        let after_micros = rig.write(&archive, &[&wanted[..5], &[wanted[5] + 1]].concat()).await;
        archive.update_index(&archive.view(TABLE).await.unwrap()).await.unwrap();
        let snapshot_bytes = archive.status(&table).await.unwrap().snapshot_bytes;

        rig.downloaded.take();
        let keys = wanted.map(|it| rig.key(it));
        let items = async |micros| {
            let recipe =
                archive.recipe(&archive.timeline(TABLE).await.unwrap(), micros).await.unwrap();
            recipe.items(&archive, &keys).await.unwrap()
        };
        let (mut before, mut after, mut found) =
            (items(before_micros).await, items(after_micros).await, Vec::new());
        while let Some(differences) = before.next_differences(&mut after).await.unwrap() {
            found.extend(differences.into_iter().map(|it| it.key));
        }
        assert_eq!((&found[..], before.totals().items), (&keys[..5], 6));
        let read_bytes = rig.downloaded.take()[0];
        println!(
            "{} items: read {read_bytes} bytes; the snapshot has {snapshot_bytes}",
            rig.items()
        );
        assert!(20 * read_bytes < snapshot_bytes, "{read_bytes} of {snapshot_bytes}");
    }));
}

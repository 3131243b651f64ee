//! What the DynamoDB API asks of the archive: the changes of a period, and a table's own recovery period.

use super::*;

#[test]
fn an_increment_across_a_snapshot_has_each_changed_item_with_the_time_of_its_write() {
    let setup = Setup::new(1);
    setup.run(async |_| {
        let from = setup.settle().await;
        setup.write_for(600).await;
        setup.settle().await;
        verify(&setup.archive, TABLE, SNAPSHOT).await.unwrap();
        assert!(!setup.paths("/snapshots/").is_empty());
        setup.write_for(200).await;
        let (to, timeline) = (setup.settle().await, setup.archive.timeline(TABLE).await.unwrap());
        let items = async |micros| {
            let recipe = timeline.recipe_since(from, micros).unwrap();
            setup.archive.replay_recipe(&recipe).await.unwrap().items(None).await.unwrap()
        };
        let (mut earlier, mut later, mut found) = (items(from).await, items(to).await, Vec::new());
        while let Some(differences) = later.next_differences(&mut earlier).await.unwrap() {
            found.extend(differences);
        }
        let at = |micros, key: &Vec<u8>| setup.model.contents_at(micros).get(key).cloned();
        let mut keys =
            Vec::from_iter((0..KEYS).map(model::key).filter(|it| at(from, it) != at(to, it)));
        keys.sort();
        assert!(keys.len() > 10 && keys.len() == found.len());
        for (key, Difference { old, new, written_micros, .. }) in keys.iter().zip(found) {
            assert_eq!((old, &new), (at(from, key), &at(to, key)));
            assert_eq!(at(written_micros.unwrap(), key), new);
        }
    });
}

#[test]
fn a_recovery_period_only_shortens_the_retention_of_a_table_that_exists() {
    let options =
        MaintenanceOptions { retention: Duration::from_secs(7 * 86_400), ..Default::default() };
    let days = |own, deleted_micros| {
        let mut table = ArchivedTable {
            deleted_micros,
            ..ArchivedTable::new(TABLE.cluster, model::definition())
        };
        table.definition.settings.set_recovery_days(own);
        options.retention_of(&table).as_secs() / 86_400
    };
    assert_eq!(
        [days(None, None), days(Some(2), None), days(Some(9), None), days(Some(2), Some(1))],
        [7, 2, 7, 7]
    );
}

//! The cluster settings in the node list.

use super::*;
use crate::cluster::archive::protocol::{ArchiveSettings, ArchiverReport};

fn set(list: &Topology, setting: Setting, text: &str) -> Topology {
    let change = SettingsChange::Set(setting.name.to_owned(), setting.parse(text).unwrap());
    list.with_settings(&change).unwrap().unwrap()
}

fn file(entries: &[(Setting, &str)]) -> FileSettings {
    let values =
        Values::from_iter(entries.iter().map(|(it, text)| it.with(it.parse(text).unwrap())));
    FileSettings { written: values.keys().cloned().collect(), values }
}

#[test]
fn a_value_is_shown_as_it_is_written_and_an_invalid_one_names_the_range() {
    for (setting, text) in [
        (Setting::BALANCE, "false"),
        (Setting::SPLIT_BYTES, "0"),
        (Setting::SPLIT_BYTES, "10GiB"),
        (Setting::SEARCH_BYTES, "1000000000"),
        (Setting::INTERVAL, "0.3"),
        (Setting::ALLOWED_BUCKETS, "/mnt/a,s3://b/c"),
    ] {
        assert_eq!(setting.show(&setting.parse(text).unwrap()), text);
    }
    for (setting, text, expected) in [
        (Setting::BALANCE, "1", "must be true or false"),
        (Setting::SPLIT_BYTES, "5", "must be 0, or at least 64KiB"),
        (Setting::INTERVAL, "nan", "must be from 0.1 to 120"),
        (Setting::REPLACE_AFTER, "-5", "must be from 2 to 2592000"),
    ] {
        assert_eq!(setting.parse(text).unwrap_err(), expected);
    }
}

#[test]
fn the_newer_settings_win_a_merge_and_first_values_replace_none() {
    let old = set(&topology(), Setting::WRITE_UNITS, "900");
    let new = set(&old, Setting::WRITE_UNITS, "20");
    assert_eq!([old.merged(&new), new.merged(&old)], [Ok(new.clone()), Ok(new.clone())]);
    assert_eq!(Topology::from_json(&new.to_json()).unwrap(), new);
    let first = file(&[(Setting::WRITE_UNITS, "1000"), (Setting::BALANCE, "false")]).values;
    let adopted = new.with_settings(&SettingsChange::Adopt(first.clone())).unwrap().unwrap();
    assert_eq!(adopted.settings.number(Setting::WRITE_UNITS), Some(20));
    assert_eq!(adopted.settings.flag(Setting::BALANCE), Some(false));
    assert_eq!(adopted.with_settings(&SettingsChange::Adopt(first)), Ok(None));
}

#[test]
fn the_leader_rejects_invalid_settings_and_all_before_version_18() {
    let change = |name: &str, number| SettingsChange::Set(name.to_owned(), Value::Number(number));
    for (name, number) in [("shard_units", 0), ("balance", 1), ("memory", 1)] {
        assert!(topology().with_settings(&change(name, number)).unwrap_err().starts_with(name));
    }
    let released = Topology { version: ClusterVersion::OLDEST, ..Topology::clone(&topology()) };
    assert!(
        released.with_settings(&change("shard_units", 5)).unwrap_err().contains("finish-upgrade")
    );
    assert!(!String::from_utf8(released.to_json()).unwrap().contains("settings"));
}

#[test]
fn files_give_the_first_values_only_if_they_agree_and_later_differ_only_in_the_keys_that_they_name()
{
    let usual = file(&[(Setting::BALANCE, "true"), (Setting::RETENTION, "7")]);
    let mut odd = file(&[(Setting::BALANCE, "false")]);
    let named = |files: [&FileSettings; 3]| {
        Vec::from_iter(["a", "b", "c"].map(str::to_owned).into_iter().zip(files.map(Clone::clone)))
    };
    let first = FileSettings::first_values(&named([&usual, &usual, &FileSettings::default()]));
    assert_eq!(first, Ok(file(&[(Setting::BALANCE, "true")]).values));
    let error = FileSettings::first_values(&named([&usual, &odd, &usual])).unwrap_err();
    assert!(error.ends_with("\n  balance is false on b; true on a, c"), "{error}");

    let cluster = set(&topology(), Setting::BALANCE, "true").settings;
    assert_eq!(usual.difference(&cluster), None);
    assert!(odd.difference(&cluster).unwrap().contains("balance = false (the cluster has true)"));
    odd.written.clear();
    assert_eq!(odd.difference(&cluster), None);
}

#[test]
fn the_clusters_retention_outlasts_the_nodes_files_and_a_leaders_stale_list() {
    let mut world = World::new();
    archive::start(&mut world, "/a", 35).unwrap();
    let retention_after_reports = |world: &mut World| {
        for node in 0..NODES as u8 {
            let report = ArchiverReport {
                node_id: [node; 16],
                retention_days: Some(3),
                ..Default::default()
            };
            world.state.note_archiver(report, world.now).unwrap();
        }
        world.state.archiving.archive().unwrap().settings.retention_days
    };
    let short = set(&topology(), Setting::RETENTION, "7");
    world.state.set_nodes(Arc::new(short.clone()));
    assert_eq!(retention_after_reports(&mut world), 7);
    let offered =
        ArchiveSettings { url: "/a".to_owned(), retention_days: 50, ..Default::default() };
    world.state.archiving.start(&mut world.state.context, offered, [1; 16]).unwrap();
    assert_eq!(world.state.archiving.archive().unwrap().settings.retention_days, 7);

    world.turn();
    let mut key = KeyBuf::new();
    system_key(NODES_KEY, &mut key);
    let long = nodes_item(&set(&short, Setting::RETENTION, "90")).unwrap();
    world.items.insert(key.as_bytes().to_vec(), long);
    world.lead_anew();
    world.state.set_nodes(Arc::new(short));
    assert_eq!(retention_after_reports(&mut world), 90);
}

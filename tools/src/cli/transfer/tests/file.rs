//! Exports to one file: their exact text, and their resumption from a checkpoint.

use std::fs;
use std::io::Read as _;

use flate2::read::GzDecoder;
use forebay_core::item::Value;
use forebay_server::exit::Exit;
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};

use super::super::file::FileTarget;
use super::super::output::{Format, Output, Target};
use super::*;

fn target(path: &Path) -> Target {
    target_as(path, Format::of(path, "shop").unwrap())
}

fn target_as(path: &Path, format: Format) -> Target {
    Target::File(FileTarget { path: path.to_owned(), format, csv: Default::default() })
}

/// Resumes if there is a checkpoint. Each call of `reached` records one.
fn begin(target: &Target) -> Result<Output<'_>, Failure> {
    let state = target.unfinished()?.unwrap_or_else(|| Unfinished::new("shop", 7, None));
    Output::begin(target, state, &by_id(), 1)
}

fn add(output: &mut Output<'_>, items: &[Item]) {
    items.iter().for_each(|item| output.add(&item.to_bytes().unwrap()).unwrap());
}

fn finish(output: Output<'_>) {
    let definition = Definition::new(by_id(), Capacity::Unmetered, TableSettings::default());
    output.finish(&definition, Default::default()).unwrap();
}

/// Leaves a checkpoint after the item `a`.
fn interrupt(target: &Target) {
    let mut output = begin(target).unwrap();
    add(&mut output, &items(&[r#"{"id":"a"}"#]));
    output.reached(b"a").unwrap();
}

fn names(dir: &Path) -> Vec<String> {
    fs::read_dir(dir).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn each_format_has_its_documented_text_with_and_without_items() {
    let two = items(&[r#"{"id":"a","m":{"x":[1,"\""]}}"#, r#"{"id":"b","m":2}"#]);
    let a = r#"{"id":{"S":"a"},"m":{"M":{"x":{"L":[{"N":"1"},{"S":"\""}]}}}}"#;
    let b = r#"{"id":{"S":"b"},"m":{"N":"2"}}"#;
    let csv = "id:S,m:M,m:N\na,\"{\"\"x\"\":[1,\"\"\\\"\"\"\"]}\",\n\"b\",\"\",\"2\"\n";
    for (name, items, expected) in [
        ("t.jsonl", &two[..], &*format!("{{\"Item\":{a}}}\n{{\"Item\":{b}}}\n")),
        ("t.jsonl", &[], "\n"),
        ("t.json", &two, &format!("{{\"Items\":[\n{a},\n{b}\n],\"Count\":2}}\n")),
        ("t.json", &[], "{\"Items\":[\n],\"Count\":0}\n"),
        ("t.csv", &two, csv),
        ("t.csv", &[], "id:S\n"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (path, target) = (dir.path().join(name), target(&dir.path().join(name)));
        let mut output = begin(&target).unwrap();
        add(&mut output, items);
        finish(output);
        assert_eq!(fs::read_to_string(path).unwrap(), expected);
    }
}

#[test]
fn a_resumed_file_has_each_item_once_and_is_one_gzip_member() {
    // Random items do not compress. Two of them fill the buffer, so some reach the file after the checkpoint.
    let mut random = SmallRng::seed_from_u64(1);
    let item = |number| {
        let mut bytes = vec![0; 300_000];
        random.fill_bytes(&mut bytes);
        Item::new().with("id", format!("{number}")).with(format!("own{number}"), Value::B(bytes))
    };
    let all: Vec<Item> = (0..4).map(item).collect();
    for name in ["t.jsonl", "t.json", "t.csv", "t.json.gz", "t.csv.gz"] {
        let dir = tempfile::tempdir().unwrap();
        let (path, target) = (dir.path().join(name), target(&dir.path().join(name)));
        for done in 0..2 {
            let mut output = begin(&target).unwrap();
            assert_eq!(output.items(), u64::from(done));
            add(&mut output, &all[done.into()..][..1]);
            output.reached(&[done]).unwrap();
            add(&mut output, &all[usize::from(done) + 1..]);
            assert!(!path.exists());
        }
        let mut output = begin(&target).unwrap();
        assert_eq!((output.items(), output.resume_key().unwrap()), (2, Some(vec![1])));
        add(&mut output, &all[2..]);
        finish(output);
        assert_eq!(names(dir.path()), [name]);
        let mut file = fs::read(&path).unwrap();
        if name.ends_with(".gz") {
            // This decoder stops after the first member, and checks its length and CRC.
            GzDecoder::new(&*std::mem::take(&mut file)).read_to_end(&mut file).unwrap();
        }
        assert!(import(file, "").unwrap().items == all, "{name}");
    }
}

#[test]
fn a_changed_unfinished_file_is_not_resumed_and_its_removal_starts_the_export_over() {
    let changes: [fn(&mut Vec<u8>); 2] = [|it| _ = it.pop(), |it| it[9] ^= 1];
    for (name, unfinished) in [("t.jsonl", "t.jsonl.new"), ("t.csv", "t.csv.spool")] {
        let dir = tempfile::tempdir().unwrap();
        let (target, unfinished) = (target(&dir.path().join(name)), dir.path().join(unfinished));
        for change in changes {
            interrupt(&target);
            let mut bytes = fs::read(&unfinished).unwrap();
            change(&mut bytes);
            fs::write(&unfinished, bytes).unwrap();
            let failure = begin(&target).err().unwrap();
            assert_eq!(failure.exit, Exit::Damage);
            assert!(failure.message.starts_with(unfinished.to_str().unwrap()), "{failure:?}");

            fs::remove_file(&unfinished).unwrap();
            // The second start finds an unfinished file again, to which the old checkpoint does not apply.
            for _ in 0..2 {
                assert_eq!(begin(&target).unwrap().items(), 0);
            }
        }
    }
}

#[test]
fn an_unfinished_file_is_not_continued_in_another_format_or_by_two_exports() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("t.jsonl");
    let lines = target(&path);
    interrupt(&lines);
    let message = begin(&target_as(&path, Format::Json)).err().unwrap().message;
    assert!(message.contains("t.jsonl.resume holds an unfinished export in another format"));

    let _running = begin(&lines).unwrap();
    assert!(begin(&lines).err().unwrap().message.starts_with("another export is writing"));
}

#[test]
fn an_invalid_item_fails_the_export() {
    let dir = tempfile::tempdir().unwrap();
    let target = target(&dir.path().join("t.jsonl"));
    let item = Item::new().with("id", "a").to_bytes().unwrap();
    let failure = begin(&target).unwrap().add(&item[..item.len() - 1]).unwrap_err();
    assert_eq!(failure.exit, Exit::Damage);
}

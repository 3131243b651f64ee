//! Checks that every planted bug has a row in a `catches!` table, and so a test that switches it on.
//!
//! The tables are in the test programs of several packages, so this test reads their sources.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use forebay_simulator::Bug;

/// The bugs for which the tables in this source text define a test.
fn bugs_in_tables(text: &str) -> Vec<&str> {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let code: Vec<&str> = lines.into_iter().filter(|line| !line.starts_with("//")).collect();
    // The function must also run, and pass, without the bug.
    let is_test = |name: &str| {
        let head = format!("fn {name}() {{");
        code.windows(3).any(|it| !it[0].starts_with("#[") && it[1] == "#[test]" && it[2] == head)
    };
    let (mut bugs, mut in_table, mut in_comment) = (Vec::new(), false, false);
    for (previous, line) in code.iter().zip(code.iter().skip(1)) {
        in_comment = line.contains("/*") || in_comment && !previous.contains("*/");
        match *line {
            _ if in_comment => {}
            // An attribute could switch the table off.
            "crate::catches! {" | "forebay_core::catches! {" => in_table = !previous.ends_with(']'),
            "}" => in_table = false,
            row if in_table => {
                let Some((bug, test)) = row.split_once(" => ") else { continue };
                match bug.split_once("::") {
                    Some((_, bug)) => bugs.push(bug),
                    None if is_test(test.trim_end_matches(',')) => bugs.push(bug),
                    None => {}
                }
            }
            _ => {}
        }
    }
    bugs
}

/// Reads a module and its submodules in `folder`. A file that no `mod` names does not count.
fn read_module(file: &Path, folder: &Path, bugs: &mut BTreeSet<String>) {
    let Ok(text) = fs::read_to_string(file) else { return };
    bugs.extend(bugs_in_tables(&text).into_iter().map(str::to_owned));
    let items = text.lines().filter(|line| line.starts_with("mod ") || line.starts_with("pub"));
    for name in items.filter_map(|line| line.split_once("mod ")?.1.strip_suffix(';')) {
        let folder = folder.join(name);
        read_module(&folder.with_extension("rs"), &folder, bugs);
        read_module(&folder.join("mod.rs"), &folder, bugs);
    }
}

#[test]
fn every_bug_is_switched_on_by_a_test() {
    let mut tested = BTreeSet::new();
    for program in [
        "core/src/lib.rs",
        "storage/src/lib.rs",
        "storage/archive/src/lib.rs",
        "net/services/src/lib.rs",
        "net/node/src/lib.rs",
        "net/control/src/lib.rs",
        "net/ring/src/lib.rs",
        "net/router/src/lib.rs",
        "net/node/tests/shard/main.rs",
        "tools/simulator/tests/simulate.rs",
    ] {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(program);
        read_module(&file, file.parent().expect("it is in a folder"), &mut tested);
    }
    // Removing the name makes a second bug of the same name fail too.
    let untested: Vec<_> =
        Bug::ALL.iter().filter(|bug| !tested.remove(&format!("{bug:?}"))).collect();
    assert!(untested.is_empty(), "no `catches!` table makes a test of {untested:?}");
}

#[test]
fn only_a_row_that_defines_a_test_counts() {
    let text = "\n#[test]\nfn a() {\n}\ncrate::catches! {\n    A => a,\n}\n";
    assert_eq!(bugs_in_tables(text), ["A"]);
    assert_eq!(bugs_in_tables(&text.replace("A => a", "Bug::B => by_seed(1)")), ["B"]);
    for (from, to) in [
        ("A =>", "// A =>"),
        ("A => a,", "/*\nA => a,\n*/"),
        ("crate::catches!", "match bug"),
        ("crate", "#[cfg(any())]\ncrate"),
        ("#[test]", ""),
        ("#[test]", "#[test]\n#[ignore]"),
        ("#[test]", "#[ignore]\n#[test]"),
    ] {
        assert!(bugs_in_tables(&text.replace(from, to)).is_empty(), "{to}");
    }
}

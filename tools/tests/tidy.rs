//! Style as a test: what the design forbids, in words that name the file and the line.
//!
//! In the manner of rust-analyzer's and TigerBeetle's tidy tests. It reads the sources as text, so
//! its rules are simple on purpose; an exception is a line in one of the lists below, with its
//! reason.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Everything that may stand at the top level.
const TOP_LEVEL: [&str; 11] = [
    "core",
    "net",
    "storage",
    "bench",
    "tools",
    "Cargo.toml",
    "Cargo.lock",
    "LICENSE",
    "README.md",
    "rustfmt.toml",
    "clippy.toml",
];

/// Crates from the lowest to the highest, each by its folder; those of one rank do not know each other.
const RANKS: [(&str, u8); 20] = [
    ("tools/features", 0),
    ("core", 1),
    ("bench/peers", 1),
    ("core/policy", 2),
    ("core/dynamodb", 3),
    ("storage", 3),
    ("storage/archive", 3),
    ("net/wire", 2),
    ("net/client", 3),
    ("net/services", 4),
    ("net/ring", 4),
    ("net/control", 5),
    ("net/recovery", 6),
    ("net/router", 6),
    ("net/node", 7),
    ("net/server", 8),
    ("tools/simulator", 8),
    ("tools/launcher", 8),
    ("bench", 9),
    ("tools", 9),
];

/// The only files with unsafe code, and what for.
const UNSAFE: [(&str, &str); 20] = [
    ("bench/src/allocations.rs", "counting allocator"),
    ("bench/peers/src/lmdb.rs", "a memory map"),
    ("bench/src/figures/librocksdb.rs", "RocksDB's C API"),
    ("bench/src/sys.rs", "system calls of the load generator"),
    ("net/ring/src/lane/queue.rs", "single-producer queue"),
    ("net/ring/src/lane/tests.rs", "its tests"),
    ("net/ring/src/lane/wakeup.rs", "eventfd"),
    ("net/ring/src/ring/buffers.rs", "provided buffers that the kernel fills"),
    ("net/ring/src/ring/clock.rs", "CLOCK_BOOTTIME"),
    ("net/ring/src/ring/file.rs", "disk operations in flight"),
    ("net/ring/src/ring/queues.rs", "submission entries"),
    ("net/ring/src/ring/socket.rs", "sockets in flight"),
    ("net/ring/src/ring/system.rs", "limits, eventfd, pinning"),
    ("net/node/tests/allocations/counting.rs", "counting allocator"),
    ("storage/src/block.rs", "aligned buffers"),
    ("storage/src/directory/sys.rs", "fallocate, FIEMAP, statfs"),
    ("storage/src/maintenance/priority.rs", "scheduling policy"),
    ("storage/src/prefetch.rs", "prefetch"),
    ("storage/src/tree/pack/sample.rs", "a function of zstd's C API"),
    ("tools/src/cli/probe_disk/ring.rs", "disk operations in flight"),
];

/// The files that seem to read the text of an error, and why they may.
const READS_TEXT: &[(&str, &str)] = &[
    ("bench/src/fleet/ports.rs", "the output of any store's process"),
    ("bench/src/generator/slots.rs", "any store's error for a full disk"),
    ("core/dynamodb/src/auth/explain.rs", "the name of an action, not an error"),
    ("core/dynamodb/src/operations/names.rs", "completes the wording of its own message"),
    ("core/dynamodb/src/partiql/literal.rs", "finds the text that an error is about"),
    ("core/src/vector/schema.rs", "a stored schema, not an error"),
    ("net/server/src/logging/line.rs", "does not log a value twice"),
    ("tools/simulator/src/losses/backups.rs", "tests the advice in a message"),
    ("tools/src/cli/admin/can_stop.rs", "does not print a message twice"),
];

/// Crates in which some top-level modules import each other in a cycle.
const CYCLES: [&str; 3] = ["core", "core/dynamodb", "storage"];

const LINES_MAX: usize = 800;

/// `Store` only coordinates its parts: new state and its methods belong in a part.
const STORE_METHODS_MAX: usize = 100;

/// How many lines above an unsafe block its SAFETY comment may begin.
const SAFETY_LINES_ABOVE: usize = 12;

struct Source {
    /// From the repository's root, with slashes.
    path: String,
    text: String,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tools has a parent").to_owned()
}

/// The files that git tracks, and those that it would add.
fn tracked() -> Vec<String> {
    let arguments = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let listed = Command::new("git").args(arguments).current_dir(root()).output().unwrap();
    assert!(listed.status.success(), "style is tested in a git checkout");
    let listed = String::from_utf8(listed.stdout).unwrap();
    let paths = listed.split('\0').filter(|path| root().join(path).is_file());
    paths.map(str::to_owned).collect()
}

fn sources() -> Vec<Source> {
    let read =
        |path: String| Source { text: fs::read_to_string(root().join(&path)).unwrap(), path };
    tracked().into_iter().filter(|path| path.ends_with(".rs")).map(read).collect()
}

impl Source {
    /// Everything before the unit tests at the end; nothing of a file of tests.
    fn production(&self) -> &str {
        let name = self.path.rsplit('/').next().unwrap();
        let folders = ["/tests/", "/benches/", "tools/simulator/src/overload/"];
        if name == "tests.rs" || folders.iter().any(|folder| self.path.contains(folder)) {
            return "";
        }
        let tests = ["#[cfg(test)]\nmod tests {", "#[cfg(test)]\nmod test {", ") mod tests {"];
        let end = tests.iter().filter_map(|mark| self.text.find(mark)).min();
        &self.text[..end.unwrap_or(self.text.len())]
    }
}

fn code_of(line: &str) -> &str {
    line.split("//").next().unwrap_or_default()
}

/// Whether `word` stands in `line` as a whole word.
fn has_word(line: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(at, _)| {
        !line[..at].ends_with(is_part) && !line[at + word.len()..].starts_with(is_part)
    })
}

/// Fails with all findings at once.
fn assert_none(rule: &str, findings: Vec<String>) {
    assert!(findings.is_empty(), "{rule}:\n  {}", findings.join("\n  "));
}

fn find_words(sources: &[&Source], text: fn(&Source) -> &str, words: &[&str]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources {
        for (index, line) in text(source).lines().enumerate() {
            for word in words.iter().filter(|word| has_word(code_of(line), word)) {
                findings.push(format!("{}:{}: {word}", source.path, index + 1));
            }
        }
    }
    findings
}

#[test]
fn every_file_begins_with_its_documentation() {
    let findings = sources().into_iter().filter(|source| !source.text.starts_with("//!"));
    assert_none("files that do not begin with //!", findings.map(|source| source.path).collect());
}

#[test]
fn every_file_of_tests_is_part_of_a_test_program() {
    let mut findings = Vec::new();
    for package in ["bench", "tools"] {
        let read = |file| fs::read_to_string(root().join(package).join(file)).unwrap();
        let (manifest, modules) = (read("Cargo.toml"), read("tests/end_to_end.rs"));
        let is_forgotten = |name: &str| {
            !name.contains('/')
                && !manifest.contains(&format!("name = \"{name}\""))
                && !modules.contains(&format!("mod {name};"))
        };
        let folder = format!("{package}/tests/");
        findings.extend(tracked().into_iter().filter(|path| {
            path.strip_prefix(&folder)
                .and_then(|name| name.strip_suffix(".rs"))
                .is_some_and(is_forgotten)
        }));
    }
    assert_none("files that tests/end_to_end.rs does not name", findings);
}

#[test]
fn no_file_outgrows_its_idea() {
    let mut findings = Vec::new();
    for source in sources() {
        let lines = source.text.lines().count();
        if lines > LINES_MAX {
            findings.push(format!("{}: {lines} lines", source.path));
        }
    }
    assert_none("files of more than 800 lines", findings);
}

/// The identifier at the start of `text`.
fn first_name(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// The type of the `impl` block whose text after the keyword is `block`. None if the block implements a trait.
fn type_of_impl(block: &str) -> Option<&str> {
    let (mut header, _) = block.split_once('{')?;
    if header.starts_with('<') {
        let mut depth = 0;
        let (end, _) = header.char_indices().find(|(at, c)| {
            depth += i32::from(*c == '<') - i32::from(*c == '>' && !header[..*at].ends_with('-'));
            depth == 0
        })?;
        header = &header[end + 1..];
    }
    let header = header.split("\nwhere").next()?;
    let path = header.split('<').next()?.trim();
    (!has_word(header, "for")).then(|| first_name(path.rsplit("::").next().unwrap_or(path)))
}

/// The number of functions in the inherent `impl` blocks of `name`, as rustfmt lays them out.
fn count_methods(text: &str, name: &str) -> usize {
    let blocks = text.split("\nimpl").skip(1).filter(|block| type_of_impl(block) == Some(name));
    let lines = blocks.flat_map(|block| block.lines().take_while(|line| *line != "}"));
    lines.filter(|line| !line.starts_with("     ") && code_of(line).contains(" fn ")).count()
}

#[test]
fn methods_are_counted_in_plain_and_generic_impl_blocks_but_not_in_those_of_traits() {
    let sample =
        "\nimpl A {\n    /// A fn here.\n    fn a() {}\n    pub(super) fn b() {}\n}\nfn c() {}";
    assert_eq!((count_methods(sample, "A"), count_methods(sample, "B")), (2, 0));
    for (header, methods) in [
        (" A<'_> ", 1),
        ("<T: Fn() -> Vec<u8>> super::A<T> ", 1),
        ("<T> A<T>\nwhere\n    T: for<'a> B<'a>,\n", 1),
        (" Display for A ", 0),
        (" Ab ", 0),
    ] {
        let text = format!("\nimpl{header}{{\n    fn a() {{}}\n}}\n");
        assert_eq!(count_methods(&text, "A"), methods, "{header}");
    }
}

#[test]
fn the_store_and_the_archive_leave_the_work_to_their_parts() {
    let sources = sources();
    let storage = sources.iter().filter(|source| source.path.starts_with("storage/src/"));
    let methods: usize = storage.map(|source| count_methods(source.production(), "Store")).sum();
    assert!((1..=STORE_METHODS_MAX).contains(&methods), "Store has {methods} methods");
    let methods: usize = sources.iter().map(|it| count_methods(it.production(), "Archive")).sum();
    assert!((1..=60).contains(&methods), "Archive has {methods} methods");
}

#[test]
fn no_type_of_the_control_plane_has_more_than_60_methods() {
    let (sources, mut findings) = (sources(), Vec::new());
    // A type that is defined in the folder may have `impl` blocks anywhere in its crate.
    for (package, folder) in [("net/control/src/", ""), ("net/node/src/", "shard/control")] {
        let files = sources.iter().filter(|it| it.path.starts_with(package));
        let defining = files.clone().filter(|it| it.path[package.len()..].starts_with(folder));
        let lines = defining.flat_map(|it| it.production().lines()).map(code_of);
        let defined = lines.filter_map(|it| it.split_once("struct ").or(it.split_once("enum ")));
        let mut most = 0;
        for name in BTreeSet::from_iter(defined.map(|(_, rest)| first_name(rest))) {
            let methods: usize = files.clone().map(|it| count_methods(it.production(), name)).sum();
            findings.extend((methods > 60).then(|| format!("{package}: {name} has {methods}")));
            most = most.max(methods);
        }
        assert!(most > 0, "no type with methods is defined in {package}{folder}");
    }
    assert_none("types with more than 60 methods; divide them by their state", findings);
}

#[test]
fn each_rule_has_one_name_and_comments_cite_it() {
    let page = fs::read_to_string(root().join("core/README.md")).unwrap();
    let (mut names, mut findings) = (Vec::new(), Vec::new());
    for row in page.lines().filter(|it| it.starts_with("| ") && !it.starts_with("| rule |")) {
        let name = row.strip_prefix("| **").and_then(|it| it.split_once(".**"));
        match name.map(|(name, _)| format!("({})", name.to_lowercase())) {
            Some(name) if !names.contains(&name) => names.push(name),
            _ => findings.push(format!("core/README.md: {row}")),
        }
    }
    for source in sources().iter().filter(|it| it.path != file!()) {
        for cited in source.text.split("**Rule").skip(1) {
            if !names.iter().any(|name| cited.trim_start().starts_with(name)) {
                findings.push(format!("{}:{}", source.path, cited.lines().next().unwrap_or("")));
            }
        }
    }
    assert_none("rules without a name of their own in core/README.md", findings);
}

#[test]
fn each_link_of_the_code_tour_opens_the_definition_that_it_names() {
    let read = |path: &str| fs::read_to_string(root().join("net").join(path)).unwrap_or_default();
    let tour = read("TOUR.md");
    let links = tour.split("[`").filter_map(|it| it.split_once(')')?.0.split_once("`]("));
    assert!(links.clone().count() > 50);
    let stale = links.filter(|(path, file)| {
        let (text, (owner, name)) = (read(file), path.split_once("::").unwrap_or((path, path)));
        let is_defined = ["fn", "struct"].iter().any(|it| has_word(&text, &format!("{it} {name}")));
        !is_defined || !has_word(&text, owner)
    });
    assert_none("stale links", stale.map(|(path, file)| format!("{path}: {file}")).collect());
}

/// The expressions in `text` that search or compare a value which is named like an error's message.
fn reads_of_messages(text: &str) -> Vec<String> {
    // Without white space, a chain of calls is on one line.
    let code: String = text.lines().flat_map(|line| code_of(line).split_whitespace()).collect();
    let code = code.replace(".get()", "").replace(".as_str()", "");
    let names = "message words why reason problem error error.to_string() :?}\")";
    let searches = "contains starts_with ends_with strip_prefix strip_suffix split_once find";
    let searches_of = |name| searches.split(' ').map(move |search| format!("{name}.{search}("));
    let comparisons = ["message==", "message!=", "words==", "words!=", ".message{"];
    let names = names.split(' ').filter(|name| code.contains(&format!("{name}.")));
    let reads = names.flat_map(searches_of).chain(comparisons.map(str::to_owned));
    reads.filter(|read| code.contains(read)).collect()
}

#[test]
fn no_code_decides_by_the_text_of_an_error() {
    assert_eq!(reads_of_messages("it.message\n  .get().contains(A)"), ["message.contains("]);
    assert_eq!(reads_of_messages("if message == A {} // why.find(B)"), ["message=="]);

    let mut findings = Vec::new();
    for source in sources() {
        let reads = reads_of_messages(source.production());
        if reads.is_empty() == READS_TEXT.iter().any(|(path, _)| *path == source.path) {
            findings.push(format!("{}: {reads:?}", source.path));
        }
    }
    assert_none("decide by an ErrorCause, or correct READS_TEXT", findings);
}

#[test]
fn nothing_is_left_unfinished() {
    // In pieces, so that this file passes its own test.
    let leftovers = [
        ["to", "do!"].concat(),
        ["unimple", "mented!"].concat(),
        ["TO", "DO"].concat(),
        ["FIX", "ME"].concat(),
        ["for", " now"].concat(),
        ["simpli", "fied"].concat(),
    ];
    let mut findings = Vec::new();
    for source in sources() {
        for (index, line) in source.text.lines().enumerate() {
            if let Some(found) = leftovers.iter().find(|left| line.contains(left.as_str())) {
                findings.push(format!("{}:{}: {found}", source.path, index + 1));
            }
        }
    }
    assert_none("leftovers", findings);
}

#[test]
fn unsafe_code_stays_in_its_files_and_says_why_it_is_sound() {
    let mut findings = Vec::new();
    for source in sources() {
        let lines: Vec<_> = source.text.lines().collect();
        let allowed = UNSAFE.iter().any(|(path, _)| *path == source.path);
        for (index, line) in lines.iter().enumerate() {
            let code = code_of(line);
            let place = format!("{}:{}", source.path, index + 1);
            let opens = ["unsafe {", "unsafe impl", "unsafe fn", "unsafe extern"];
            let opens = opens.iter().filter(|open| code.contains(*open));
            // Not within a word or a string of this very test.
            let opens = opens.filter(|open| !code.contains(&format!("\"{open}")));
            for open in opens {
                if !allowed {
                    findings.push(format!("{place}: unsafe code outside the listed files"));
                }
                // The methods of an unsafe trait are explained at the impl.
                if *open == "unsafe fn" || *open == "unsafe extern" {
                    continue;
                }
                let from = index.saturating_sub(SAFETY_LINES_ABOVE);
                if !lines[from..=index].iter().any(|above| above.contains("SAFETY:")) {
                    findings.push(format!("{place}: no SAFETY comment"));
                }
            }
        }
    }
    assert_none("unsafe code", findings);
}

#[test]
fn core_reads_no_clock_and_touches_nothing_outside() {
    let sources = sources();
    let core: Vec<_> = sources.iter().filter(|source| source.path.starts_with("core/")).collect();
    let words = [
        "std::time",
        "Instant",
        "SystemTime",
        "std::fs",
        "std::net",
        "std::thread",
        "std::io",
        "std::env",
        "std::process",
        "rand",
        "libc",
    ];
    let mut findings = find_words(&core, Source::production, &words);
    // serde_json and flate2 use the traits Read and Write on memory.
    findings.retain(|found| !(found.starts_with("core/dynamodb/") && found.ends_with("std::io")));
    // Only test builds have this module.
    findings.retain(|found| !found.starts_with("core/src/testing.rs:"));
    assert_none("core does no I/O, reads no clock, draws no randomness", findings);
}

#[test]
fn the_shard_knows_no_ring_and_no_runtime() {
    let sources = sources();
    let machines = ["net/node/src/shard/", "net/node/src/partition/", "net/ring/src/link/"];
    let is_machine = |path: &str| machines.iter().any(|folder| path.starts_with(folder));
    let shard: Vec<_> = sources.iter().filter(|source| is_machine(&source.path)).collect();
    let words =
        ["ring", "tokio", "glommio", "io_uring", "std::fs", "std::net", "std::thread", "libc"];
    let findings = find_words(&shard, Source::production, &words);
    assert_none("shards, partitions and links work without a system call", findings);
}

/// These wait for whoever reads, and panic if nobody does.
#[test]
fn no_reader_can_end_or_delay_a_node() {
    let sources = sources();
    let folders = ["net/", "storage/src/", "tools/src/", "tools/simulator/src/"];
    let speaks = |it: &&Source| {
        it.path.contains("/src/") && folders.iter().any(|folder| it.path.starts_with(folder))
    };
    let long_running: Vec<_> = sources.iter().filter(speaks).collect();
    let words = ["eprintln!", "println!", "eprint!", "print!", "dbg!"];
    let findings = find_words(&long_running, Source::production, &words);
    assert_none("use tracing, or console::note in a short-lived command", findings);
}

#[test]
fn storage_enters_no_ring() {
    let sources = sources();
    let storage: Vec<_> =
        sources.iter().filter(|source| source.path.starts_with("storage/src/")).collect();
    let findings = find_words(&storage, Source::production, &["io_uring", "tokio"]);
    assert_none("the storage crate asks for block operations and leaves them to net", findings);
    let outside: Vec<_> = storage
        .into_iter()
        .filter(|source| !source.path.starts_with("storage/src/maintenance"))
        .collect();
    let findings = find_words(&outside, Source::production, &["glommio"]);
    assert_none("glommio belongs to the maintenance lane", findings);
}

#[test]
fn arrows_between_crates_point_down() {
    let mut findings = Vec::new();
    for (folder, rank) in RANKS {
        let manifest = fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = manifest.parse().unwrap();
        for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
            let Some(dependencies) = manifest.get(section).and_then(|s| s.as_table()) else {
                continue;
            };
            // A package may ask for features of its own in its tests.
            for (other, other_rank) in RANKS.into_iter().filter(|(other, _)| *other != folder) {
                let other = other.rsplit('/').next().unwrap().replace("node", "net");
                if dependencies.contains_key(&format!("forebay-{other}")) && other_rank >= rank {
                    findings.push(format!("{folder} {section}: forebay-{other}"));
                }
            }
        }
    }
    assert_none("tools, bench → net → storage → core", findings);
}

#[test]
fn imports_between_the_folders_of_the_binary_point_down() {
    let layers = ["dev", "cli", "copy", "trigger", "api", "common"];
    let (sources, mut findings) = (sources(), Vec::new());
    for (index, layer) in layers.iter().enumerate() {
        let folder = format!("tools/src/{layer}/");
        let files: Vec<_> = sources.iter().filter(|it| it.path.starts_with(&folder)).collect();
        assert!(!files.is_empty(), "{folder} has no sources");
        for above in &layers[..index] {
            findings.extend(find_words(&files, Source::production, &[&format!("crate::{above}")]));
        }
    }
    assert_none(&layers.join(" → "), findings);
}

/// For each top-level module of each crate, as `CRATE/src/MODULE`, the others that its code names.
fn imports(sources: &[Source]) -> BTreeMap<String, BTreeSet<String>> {
    let mut imports = BTreeMap::<String, BTreeSet<String>>::new();
    for source in sources {
        let Some((folder, file)) = source.path.split_once("/src/") else { continue };
        let module = file.split(['/', '.']).next().unwrap();
        let paths =
            source.production().lines().flat_map(|line| code_of(line).split("crate::").skip(1));
        let names =
            paths.filter_map(|path| path.split(|c: char| !c.is_alphanumeric() && c != '_').next());
        let others =
            names.filter(|name| *name != module).map(|name| format!("{folder}/src/{name}"));
        imports.entry(format!("{folder}/src/{module}")).or_default().extend(others);
    }
    imports
}

/// The modules that import themselves through other modules.
fn in_cycles(imports: &BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    let reaches_itself = |start: &&String| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![*start]);
        while let Some(module) = next.pop() {
            next.extend(
                imports.get(module).into_iter().flatten().filter(|other| seen.insert(*other)),
            );
        }
        seen.contains(start)
    };
    imports.keys().filter(reaches_itself).cloned().collect()
}

#[test]
fn top_level_modules_import_each_other_in_one_direction() {
    let mut findings = in_cycles(&imports(&sources()));
    for folder in CYCLES {
        let before = findings.len();
        findings.retain(|module| !module.starts_with(&format!("{folder}/src/")));
        assert!(findings.len() < before, "{folder} has no cycle any more: remove it from CYCLES");
    }
    assert_none("modules in an import cycle", findings);
}

/// The packages that Cargo resolves for these arguments of `cargo tree`, as `NAME VERSION [FEATURES]`.
fn resolved(arguments: &str) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--locked", "--prefix", "none", "--format", "{p} [{f}]"]);
    let tree = cargo.args(arguments.split(' ')).current_dir(root()).output().unwrap();
    assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    let packages = String::from_utf8(tree.stdout).unwrap();
    packages.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn an_application_builds_nothing_of_the_server() {
    let packages = resolved("--package forebay-client --edges no-dev");
    let has = |name: &&str| packages.iter().any(|package| has_word(package, name));
    assert!(has(&"rustls"), "{packages:?}");
    let of_servers =
        ["forebay-storage", "forebay-net", "forebay-features", "io-uring", "glommio", "hyper"];
    let findings = of_servers.into_iter().filter(has);
    assert_none("what forebay-client depends on", findings.map(str::to_owned).collect());
}

#[test]
fn a_router_builds_neither_the_node_nor_the_client() {
    let packages = resolved("--package forebay-router --edges no-dev");
    let has = |name: &&str| packages.iter().any(|package| has_word(package, name));
    assert!(has(&"forebay-ring") && has(&"forebay-control"), "{packages:?}");
    let findings = ["forebay-net", "forebay-client"].into_iter().filter(has);
    assert_none("what forebay-router depends on", findings.map(str::to_owned).collect());
}

#[test]
fn no_shipped_binary_has_planted_bugs() {
    let mut packages = resolved("--workspace --edges no-dev");
    packages.retain(|package| package.contains("planted-bugs"));
    assert_none("only dev-dependencies may plant bugs", packages.into_iter().collect());
}

#[test]
fn every_package_shares_the_workspaces_build_of_its_dependencies() {
    let mut findings = Vec::new();
    let mut compare = |package: &str, edges: &str, all: &BTreeSet<String>| {
        let own = resolved(&format!("--package {package} --edges {edges}"));
        // The tests of forebay-core have the planted bugs without the feature.
        for line in own.difference(all).filter(|line| !line.starts_with(&format!("{package} "))) {
            let (name, _) = line.split_once('[').unwrap();
            let wanted = all.iter().find(|other| other.starts_with(name)).unwrap();
            findings.push(format!("-p {package} ({edges}) has {line}, --workspace has {wanted}"));
        }
    };
    let name = |line: &String| line.split_once(' ').map(|(name, _)| name.to_owned());
    let members = resolved("--workspace --depth 0");
    let all = resolved("--workspace --edges normal,build,dev");
    let has_tests = |name: &String| name != "forebay-example" && name != "forebay-features";
    for package in members.iter().filter_map(name).filter(has_tests) {
        compare(&package, "normal,build,dev", &all);
    }
    let all = resolved("--workspace --edges no-dev");
    for package in ["forebay-tools", "forebay-bench", "forebay-example"] {
        compare(package, "no-dev", &all);
    }
    assert_none("add the missing features to tools/features/Cargo.toml", findings);
}

#[test]
fn every_dependency_says_what_it_is_for() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let section = manifest.split("[workspace.dependencies]").nth(1).unwrap();
    let section = section.split("\n[").next().unwrap();
    let mut explained = false;
    let mut findings = Vec::new();
    for line in section.lines() {
        match line.trim() {
            "" => explained = false,
            comment if comment.starts_with('#') => explained = true,
            own if own.starts_with("forebay-") => {}
            dependency => {
                if !explained {
                    findings.push(dependency.to_owned());
                }
                explained = false;
            }
        }
    }
    assert_none("workspace dependencies without a comment above them", findings);
}

#[test]
fn only_known_entries_stand_at_the_top_level() {
    let listed = Command::new("git").args(["ls-files", "-z"]).current_dir(root()).output();
    let Some(listed) = listed.ok().filter(|listed| listed.status.success()) else {
        forebay_launcher::skip("not a git checkout");
        return;
    };
    let listed = String::from_utf8(listed.stdout).unwrap();
    let mut findings: Vec<_> = listed
        .split('\0')
        .filter_map(|path| path.split('/').next())
        .filter(|entry| !entry.is_empty() && !entry.starts_with('.') && !TOP_LEVEL.contains(entry))
        .map(str::to_owned)
        .collect();
    findings.dedup();
    assert_none("unexpected entries at the top level", findings);
}

#[test]
fn the_rules_find_what_they_look_for() {
    assert!(has_word("use crate::ring::Ring;", "ring"));
    assert!(!has_word("let string = during(ring_count);", "ring"));
    assert!(has_word("std::time::Duration", "std::time"));
    let source = Source {
        path: "core/src/x.rs".into(),
        text:
            "//! x\nlet now = Instant::now(); // Instant\n#[cfg(test)]\nmod tests {\nInstant\n}\n"
                .into(),
    };
    let findings = find_words(&[&source], Source::production, &["Instant"]);
    assert_eq!(findings, ["core/src/x.rs:2: Instant"]);
    let files =
        [("a.rs", "use crate::b::B;"), ("b/c.rs", "crate::a::f();"), ("d.rs", "use crate::a;")];
    let sources =
        files.map(|(file, text)| Source { path: format!("x/src/{file}"), text: text.into() });
    assert_eq!(in_cycles(&imports(&sources)), ["x/src/a", "x/src/b"]);
}

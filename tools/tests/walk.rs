//! What the pages say: every command on them is one, names of tests are those of tests, and three nodes do what a
//! reader is told to look at. `.ci/walk` runs the commands.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::nodes::Layout;
use crate::support::process::{bench, code, command, forebay, stderr, stdout};
use crate::support::scratch;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tools has a parent")
}

/// Every page beside the code, with its text.
fn pages() -> Vec<(PathBuf, String)> {
    let folders = [
        ".",
        "core",
        "storage",
        "net",
        "net/client",
        "net/services",
        "bench",
        "tools",
        "tools/docs",
    ];
    let manual = fs::read_dir(root().join("tools/docs")).unwrap().map(|part| part.unwrap().path());
    let folders =
        folders.iter().map(|folder| root().join(folder)).chain(manual.filter(|part| part.is_dir()));
    let files = folders.flat_map(|folder| fs::read_dir(folder).unwrap());
    let paths = files.map(|file| file.unwrap().path());
    let pages = paths.filter(|path| path.extension().is_some_and(|end| end == "md"));
    pages.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

/// The lines of a page's commands; one that goes on behind a backslash is one.
fn shell_lines(page: &str) -> Vec<String> {
    let blocks = page.split("\n```").skip(1).step_by(2);
    let shell = blocks.filter_map(|block| block.strip_prefix("sh\n"));
    shell
        .flat_map(|block| block.replace("\\\n", " ").lines().map(str::to_owned).collect::<Vec<_>>())
        .collect()
}

/// The words of each command on a line, as a shell sees them, without redirections and comments.
fn commands(line: &str) -> Vec<Vec<String>> {
    let (mut all, mut words, mut word, mut quote) = (Vec::new(), Vec::new(), None, None);
    for c in line.chars() {
        match (quote, c) {
            (Some(open), _) if open == c => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_with(String::new);
            }
            (None, '#') if word.is_none() => break,
            (None, ' ') => words.extend(word.take()),
            (None, '|' | '&' | ';' | '(' | ')' | '<' | '>') => {
                words.extend(word.take());
                all.push(std::mem::take(&mut words));
            }
            _ => word.get_or_insert_with(String::new).push(c),
        }
    }
    words.extend(word);
    all.push(words);
    all
}

/// The program of this repository that the words begin, with its arguments.
fn ours(words: &[String]) -> Option<(Command, &[String])> {
    let words = match words {
        [first, rest @ ..] if first == "do" || first == "sudo" || first.contains('=') => {
            return ours(rest);
        }
        [first, rest @ ..] if first == "runuser" => {
            &rest[rest.iter().position(|word| word == "--")? + 1..]
        }
        words => words,
    };
    let (program, arguments) = match words {
        [cargo, run, rest @ ..] if cargo == "cargo" && run == "run" => {
            let end = rest.iter().position(|word| word == "--")?;
            let is_bench = rest[..end].iter().any(|word| word == "forebay-bench");
            (if is_bench { "forebay-bench" } else { "forebay" }, &rest[end + 1..])
        }
        [program, rest @ ..] => (program.as_str(), rest),
        [] => return None,
    };
    match program.trim_start_matches("target/release/") {
        "forebay" => Some((command(), arguments)),
        "forebay-bench" => Some((bench()?, arguments)),
        _ => None,
    }
}

#[test]
fn every_command_on_a_page_is_one() {
    let Some(dir) = scratch() else { return };
    // The parser of `--rocksdb` wants the file that the manual installs.
    fs::create_dir_all(dir.path().join("peers/lib")).unwrap();
    fs::write(dir.path().join("peers/lib/librocksdb.so"), "").unwrap();
    let (mut tried, mut wrong) = (0, Vec::new());
    for (path, page) in pages() {
        for line in shell_lines(&page) {
            for words in commands(&line) {
                let Some((mut program, arguments)) = ours(&words) else { continue };
                // Whatever stands before this is read, and nothing is done.
                let output =
                    program.current_dir(dir.path()).args(arguments).arg("--help").output().unwrap();
                tried += 1;
                if !output.status.success() {
                    wrong.push(format!("{}: {line}\n{}", path.display(), stderr(&output)));
                }
            }
        }
    }
    assert!(tried > 50, "only {tried} commands were found");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The name by which a heading is linked.
fn anchor(heading: &str) -> String {
    let kept = |c: &char| c.is_alphanumeric() || [' ', '-', '_'].contains(c);
    heading.trim().to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-")
}

#[test]
fn every_link_on_a_page_leads_somewhere() {
    let (mut followed, mut wrong) = (0, Vec::new());
    for (path, page) in pages() {
        for rest in page.split("](").skip(1) {
            let link = rest.split(')').next().unwrap();
            if link.starts_with("http") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let to = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let text = fs::read_to_string(&to).unwrap_or_default();
            let headings = text.lines().filter(|line| line.starts_with('#'));
            let is_there = to.exists()
                && (heading.is_empty()
                    || headings
                        .map(|line| anchor(line.trim_start_matches('#')))
                        .any(|it| it == heading));
            followed += 1;
            if !is_there {
                wrong.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(followed > 100, "only {followed} links were found");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn exit_codes_are_on_their_page() {
    let page = fs::read_to_string(root().join("tools/README.md")).unwrap();
    let help = stdout(&forebay(&["--help"]));
    let (_, codes) = help.split_once("Exit codes:\n").unwrap();
    let codes: Vec<_> = codes.lines().filter_map(|line| line.trim().split_once("  ")).collect();
    assert!(codes.len() > 15, "{help}");
    for (code, meaning) in codes {
        assert!(page.contains(&format!("\n| {code} | {meaning} |\n")), "no {code}: {meaning}");
    }
}

#[test]
fn every_rule_is_guarded_by_what_there_is() {
    fn collect(folder: &Path, words: &mut BTreeSet<String>) {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("target") {
                collect(&path, words);
            } else if path.extension().is_some_and(|end| end == "rs") {
                let text = fs::read_to_string(path).unwrap();
                let names = text.lines().filter_map(|line| {
                    // A test, or a planted bug among others.
                    let line = line.trim().trim_start_matches("async ");
                    line.strip_prefix("fn ")?.split('(').next()
                });
                words.extend(names.map(str::to_owned));
                let bugs = text
                    .lines()
                    .filter_map(|line| line.strip_prefix("        ")?.strip_suffix(','));
                words.extend(bugs.map(str::to_owned));
            }
        }
    }
    let mut there = BTreeSet::new();
    for folder in ["core", "storage", "net", "tools"] {
        collect(&root().join(folder), &mut there);
    }
    let page = fs::read_to_string(root().join("core/README.md")).unwrap();
    let rules: Vec<_> = page
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |")?.rsplit_once(" | "))
        .filter(|(rule, _)| *rule != "rule")
        .collect();
    assert!(rules.len() > 25, "{} rules", rules.len());
    for (rule, guards) in rules {
        assert!(!guards.is_empty(), "nothing guards: {rule}");
        for guard in guards.split(", ") {
            assert!(there.contains(guard.trim_matches('`')), "there is no {guard}");
        }
    }
}

#[test]
fn a_report_shows_the_gap_of_a_killed_leader_and_that_nothing_acknowledged_is_lost() {
    let Some(dir) = scratch() else { return };
    if bench().is_none() {
        return;
    }
    let mut three = Layout::of(3).secured().start(dir.path());
    three.init(3);
    let addresses: Vec<_> = three.natives.iter().map(ToString::to_string).collect();
    let certificates = three.certificates();
    let target =
        format!("forebay+tls://{}?certificates={}", addresses.join(","), certificates.display());
    let tool = |words: &str| {
        let mut tool = bench().expect("it was there");
        tool.args(words.split_whitespace()).args(["--target", &target]);
        tool.current_dir(dir.path()).stdin(Stdio::null());
        tool.stdout(Stdio::piped()).stderr(Stdio::piped());
        tool
    };
    let loaded = tool("load --records 1000").output().unwrap();
    assert_eq!(code(&loaded), 0, "{}", stderr(&loaded));
    three.wait_until_whole(3);
    let run = "run --workload ledger --ledger acknowledged --verify --records 1000 --rate 500 \
               --connections 8 --duration 6 --report report";
    let run = tool(run).spawn().unwrap();
    std::thread::sleep(Duration::from_secs(2));
    three.kill(three.leader("usertable"));
    let run = run.wait_with_output().unwrap();
    assert_eq!(code(&run), 0, "{}{}", stdout(&run), stderr(&run));
    let report = std::fs::read(dir.path().join("report/report.json")).unwrap();
    let report: serde_json::Value = serde_json::from_slice(&report).unwrap();
    let ledger = &report["ledger"];
    assert!(ledger["keys"].as_u64().unwrap() > 500, "{ledger}");
    for loss in ["missing", "stale", "damaged", "refused"] {
        assert_eq!(ledger[loss], 0, "{ledger}");
    }
    // The others waited for the lease to end, and then the writes went on.
    let gap = report["longest_gap_without_success_ms"].as_f64().unwrap();
    assert!((50.0..4000.0).contains(&gap), "{gap} ms");
    let page = std::fs::read_to_string(dir.path().join("report/report.html")).unwrap();
    assert!(page.contains("acknowledged keys lost"));
    assert!(stdout(&run).contains("0 missing, 0 stale, 0 damaged, 0 not served"));
    three.stop();
}

//! Exports to one file or to standard output that are killed or fail, with a real node.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

use forebay_server::exit::Exit;

use crate::support::nodes::wait_for;
use crate::support::process::{Node, code, command, refused_with, stderr};
use crate::support::{scratch, text};

/// Of 10 KB each, so that a scan has several pages.
const ITEMS: usize = 500;

/// A node with an archive and the table `shop`.
struct Shop {
    node: Node,
    dir: tempfile::TempDir,
}

impl Shop {
    fn new() -> Option<Shop> {
        let dir = scratch()?;
        let archive = dir.path().join("archive");
        let options = ["--http", "off", "--archive", text(&archive)];
        let shop = Shop { node: Node::dev(&dir.path().join("node"), &options), dir };
        let line = |id| format!("{{\"id\":\"item-{id}\",\"x\":\"{}\"}}\n", "x".repeat(10_000));
        fs::write(shop.dir.path().join("in.jsonl"), String::from_iter((0..ITEMS).map(line)))
            .unwrap();
        wait_for("archiving", || shop.command("backup list").output().unwrap().status.success());
        shop.does("import shop in.jsonl --key id:S");
        Some(shop)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = command();
        command.args(line.split(' ')).args(["--node", &self.node.native().to_string()]);
        command.current_dir(self.dir.path());
        command
    }

    #[track_caller]
    fn does(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert_eq!(code(&output), 0, "{line}: {}", stderr(&output));
        stderr(&output)
    }

    /// The kernel kills the command when one of its files reaches 3 MB.
    fn is_killed(&self, line: &str) {
        let command = self.command(line);
        let mut limited = Command::new("prlimit");
        limited.args(["--fsize=3000000", "--core=0"]).arg(command.get_program());
        limited.args(command.get_args()).current_dir(self.dir.path());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => limited.env(name, value),
                None => limited.env_remove(name),
            };
        }
        let output = limited.output().unwrap();
        assert_eq!(output.status.signal(), Some(libc::SIGXFSZ), "{}", stderr(&output));
    }
}

#[test]
fn a_killed_export_does_not_resume_with_another_time() {
    let Some(shop) = Shop::new() else { return };
    let line = "export shop out.jsonl --file-bytes 1MiB";
    shop.is_killed(line);
    for time in ["1h ago", "latest"] {
        let output = shop.command(line).args(["--time", time]).output().unwrap();
        assert!(code(&output) == 2 && stderr(&output).contains("another table or time"), "{time}");
    }
    assert!(shop.does(&format!("{line} --time now")).contains("resuming"));
}

#[test]
fn a_killed_export_to_a_file_resumes_with_each_item_once() {
    let Some(shop) = Shop::new() else { return };
    let exports = ["scan.jsonl --scan", "scan.csv --scan", "archive.json", "archive.csv"];
    let line = |export: &str| format!("export shop {export} --file-bytes 1MiB");
    let path = |export: &str| shop.dir.path().join(export.split(' ').next().unwrap());
    for export in exports {
        shop.is_killed(&line(export));
        assert!(!path(export).exists());
    }
    let other = shop.command("export shop archive.json --scan").output().unwrap();
    refused_with(other, 2, &["archive.json.resume holds an unfinished export of another"]);

    let expected = BTreeSet::from_iter(0..ITEMS);
    for export in exports {
        if export == "archive.json" {
            // An export from the archive resumes at the moment of its first attempt.
            shop.does("delete shop item-7");
            shop.does(r#"put shop {"id":"item-9999"}"#);
        }
        let said = shop.does(&line(export));
        assert!(said.contains("resuming after") && said.contains("500 items of shop"), "{said}");
        let file = fs::read_to_string(path(export)).unwrap();
        let id = |rest: &str| rest.split(['"', ',']).next().unwrap().parse().unwrap();
        let ids: Vec<usize> = file.split("item-").skip(1).map(id).collect();
        assert_eq!((ids.len(), &BTreeSet::from_iter(ids)), (ITEMS, &expected), "{export}");
    }
}

#[test]
fn a_failed_export_to_standard_output_reports_its_cause_and_cannot_be_imported() {
    let Some(shop) = Shop::new() else { return };
    for format in ["jsonl", "csv"] {
        let mut export = shop.command(&format!("export shop - --scan --format {format}"));
        let output = export.stdout(File::create("/dev/full").unwrap()).output().unwrap();
        refused_with(output, Exit::DiskFull as i32, &["No space left"]);
    }

    // The full pipe stops the export between two pages, while its table is deleted.
    let mut export = shop.command("export shop - --scan");
    let mut export = export.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let (mut pipe, mut written) = (export.stdout.take().unwrap(), vec![0]);
    pipe.read_exact(&mut written).unwrap();
    shop.does("tables delete shop --yes");
    pipe.read_to_end(&mut written).unwrap();
    assert!(!export.wait().unwrap().success());
    fs::write(shop.dir.path().join("part.jsonl"), written).unwrap();
    let import = shop.command("import copy part.jsonl --key id:S").output().unwrap();
    refused_with(import, 2, &["truncated"]);
}

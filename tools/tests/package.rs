//! The Debian package: what is in it, and whether its service starts as its user.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support;
use crate::support::process::{Node, ordinary_user, piped};
use crate::support::{scratch, skip, text};

const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/package");

/// What `tools/package/files` makes by this program.
fn files(dir: &Path) -> PathBuf {
    let files = dir.join("files");
    let mut command = Command::new("bash");
    command.arg(format!("{PACKAGE}/files")).arg(env!("CARGO_BIN_EXE_forebay")).arg(&files);
    assert!(command.status().unwrap().success());
    files
}

/// The lines of a unit, by name.
fn unit() -> BTreeMap<String, String> {
    let text = fs::read_to_string(format!("{PACKAGE}/forebay.service")).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once('=')).map(|(a, b)| (a.into(), b.into())).collect()
}

/// Where each file of the package goes, and where it is now; programs are taken for built.
fn contents(files: &Path) -> BTreeMap<String, PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let manifest: toml::Table =
        fs::read_to_string(root.join("Cargo.toml")).unwrap().parse().unwrap();
    let deb = &manifest["package"]["metadata"]["deb"];
    assert!(root.join(deb["license-file"][0].as_str().unwrap()).is_file());
    let mut found = BTreeMap::new();
    for asset in deb["assets"].as_array().unwrap() {
        let word = |index: usize| asset[index].as_str().unwrap();
        let (source, to) = (word(0), word(1));
        let place = match source.strip_prefix("target/release/package/") {
            Some(made) => files.join(made),
            None => root.join(source),
        };
        let sources = match place.file_name().and_then(|name| name.to_str()?.strip_prefix('*')) {
            None => vec![place.clone()],
            Some(end) => {
                let all =
                    fs::read_dir(place.parent().unwrap()).unwrap().map(|one| one.unwrap().path());
                all.filter(|path| text(path).ends_with(end)).collect()
            }
        };
        assert!(!sources.is_empty(), "{source} is empty");
        for path in sources {
            let name = path.file_name().unwrap().to_str().unwrap();
            assert!(source.starts_with("target/release/forebay") || path.is_file(), "no {path:?}");
            let to = if to.ends_with('/') { format!("{to}{name}") } else { to.to_owned() };
            assert!(found.insert(to, path).is_none(), "{source} is there twice");
        }
    }
    found
}

#[test]
fn the_package_has_all_that_a_server_needs_and_starts_nothing() {
    let Some(dir) = scratch() else { return };
    let contents = contents(&files(dir.path()));
    for needed in [
        "usr/bin/forebay",
        "usr/bin/forebay-bench",
        "usr/lib/systemd/system/forebay.service",
        "usr/lib/systemd/system/forebay@.service",
        "etc/forebay/forebay.toml",
        "etc/forebay/router.toml",
        "etc/forebay/memds.toml",
        "etc/forebay/gac.toml",
        "usr/share/man/man1/forebay.1",
        "usr/share/man/man1/forebay-admin-init.1",
        "usr/share/bash-completion/completions/forebay",
    ] {
        assert!(contents.contains_key(needed), "no {needed} in {:?}", contents.keys());
    }
    let page = fs::read_to_string(&contents["usr/share/man/man1/forebay-get.1"]).unwrap();
    assert!(page.contains("Print the item with a given key"), "{page}");
    let completions = &contents["usr/share/bash-completion/completions/forebay"];
    let complete = format!(
        "source {completions:?}; COMP_WORDS=(forebay stat); COMP_CWORD=1; _forebay forebay stat forebay; \
         echo \"${{COMPREPLY[@]}}\""
    );
    let output = Command::new("bash").args(["-c", &complete]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "status");

    let unit = unit();
    let command: Vec<&str> = unit["ExecStart"].split(' ').collect();
    for word in command.iter().filter(|word| word.starts_with('/')) {
        assert!(contents.contains_key(&word[1..]), "the service needs {word}");
    }
    let config = fs::read_to_string(&contents["etc/forebay/forebay.toml"]).unwrap();
    assert!(
        config.contains(&format!("\ndata = \"/var/lib/{}\"\n", unit["StateDirectory"])),
        "{config}"
    );
    for name in ["preinst", "postinst", "prerm", "postrm"] {
        let script = format!("{PACKAGE}/scripts/{name}");
        assert!(Command::new("sh").args(["-n", &script]).status().unwrap().success());
        let script = fs::read_to_string(script).unwrap();
        let acts = |line: &&str| !line.trim_start().starts_with(['#', 'e']);
        let lines: Vec<&str> = script.lines().filter(acts).collect();
        let starts = |line: &&&str| line.contains(" start ") || line.contains(" enable ");
        assert_eq!(lines.iter().find(starts), None, "{name}");
        let removes = |line: &&str| line.contains("rm ") && line.trim() != r#"rm -f "$file.kept""#;
        assert!(!lines.iter().any(removes), "{name} removes nothing but its own copies");
    }
}

/// The image's instructions, in their order.
fn instructions() -> Vec<(String, String)> {
    let text = fs::read_to_string(format!("{PACKAGE}/Containerfile")).unwrap();
    let text = text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>().join("\n");
    let text = text.replace("\\\n", " ");
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.map(|(name, rest)| (name.to_owned(), rest.to_owned())).collect()
}

#[test]
fn the_image_runs_the_packages_service_on_its_data() {
    let Some(dir) = scratch() else { return };
    let contents = contents(&files(dir.path()));
    let instructions = instructions();
    let only = |name: &str| {
        let mut found = instructions.iter().filter(|(one, _)| one == name);
        let (Some((_, rest)), None) = (found.next(), found.next()) else {
            panic!("not one {name}: {instructions:?}")
        };
        rest.as_str()
    };
    let words = |name| serde_json::from_str::<Vec<String>>(only(name)).unwrap();
    let command = [words("ENTRYPOINT"), words("CMD")].concat();
    let unit = unit();
    assert_eq!(command.join(" "), unit["ExecStart"]);
    for word in command.iter().filter(|word| word.starts_with('/')) {
        assert!(contents.contains_key(&word[1..]), "the package has no {word}");
    }
    // Whatever stands before this is read, and nothing is done.
    let output = support::process::command().args(&command[1..]).arg("--help").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(only("VOLUME"), format!("/var/lib/{}", unit["StateDirectory"]));

    // What the package's build leaves is what is copied, and then installed.
    let (package, to) = only("COPY").split_once(' ').unwrap();
    let build = fs::read_to_string(format!("{PACKAGE}/build")).unwrap();
    assert!(build.contains(&format!("target/debian/{package}")), "{package}");
    let run = only("RUN");
    assert!(run.contains(&format!("apt-get install -y --no-install-recommends {to}{package}")));
    let (user, group) = only("USER").split_once(':').unwrap();
    assert!(run.contains(&format!("--uid {user} --gid {group} ")), "{run}");
    assert!(run.contains(&format!(" {} ", unit["User"])), "{run}");
}

#[test]
fn the_profile_for_containers_allows_rings_and_what_was_allowed_before() {
    let Some(dir) = scratch() else { return };
    let page = fs::read_to_string(format!("{PACKAGE}/../docs/start/install.md")).unwrap();
    let (_, rest) = page.split_once("\njq ").expect("a command that makes it");
    let (command, _) = rest.split_once("\npodman run ").unwrap();
    let own = "/usr/share/containers/seccomp.json";
    assert!(command.contains(own));
    let profile = r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["read"],"action":"SCMP_ACT_ALLOW"}]}"#;
    fs::write(dir.path().join("own.json"), profile).unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("jq {}", command.replace(own, "own.json"))]).current_dir(dir.path());
    let output = shell.output().unwrap();
    if output.status.code() == Some(127) {
        return skip("no jq; Debian: jq");
    }
    assert!(output.status.success(), "{output:?}");
    let made = fs::read_to_string(dir.path().join("seccomp.json")).unwrap();
    let made: serde_json::Value = serde_json::from_str(&made).unwrap();
    assert_eq!(made["defaultAction"], "SCMP_ACT_ERRNO");
    let rules = made["syscalls"].as_array().unwrap();
    assert!(rules.iter().all(|rule| rule["action"] == "SCMP_ACT_ALLOW"), "{made}");
    let allowed = rules.iter().flat_map(|rule| rule["names"].as_array().unwrap());
    let allowed: Vec<&str> = allowed.map(|name| name.as_str().unwrap()).collect();
    // The same as the service's.
    let filter = &unit()["SystemCallFilter"];
    let rings = filter.split(' ').filter(|name| name.starts_with("io_uring"));
    assert_eq!(allowed, [vec!["read"], rings.collect()].concat());
}

#[test]
fn applications_on_pages_are_those_that_compile() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    for (page, example) in [("README.md", "people"), ("tools/docs/start/install.md", "orders")] {
        let example =
            fs::read_to_string(root.join(format!("net/client/examples/{example}.rs"))).unwrap();
        let (_, code) = example.split_once("\n\n").unwrap();
        let text = fs::read_to_string(root.join(page)).unwrap();
        assert!(text.contains(&format!("```rust\n{code}```")), "{page} shows another one");
    }
}

#[test]
fn systemd_understands_the_unit() {
    let Some(dir) = scratch() else { return };
    for name in ["forebay.service", "forebay@.service"] {
        let text = fs::read_to_string(format!("{PACKAGE}/{name}")).unwrap();
        let text = text.replace("/usr/bin/forebay", "/bin/true").replace("Documentation=", "#");
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        let Ok(output) = Command::new("systemd-analyze").arg("verify").arg(&path).output() else {
            return skip("no systemd-analyze; Debian: systemd");
        };
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success() && !said.contains("forebay"), "{said}");
    }
}

#[test]
fn the_template_is_confined_and_reloads_as_the_nodes_unit_does() {
    let template = fs::read_to_string(format!("{PACKAGE}/forebay@.service")).unwrap();
    let own = fs::read_to_string(format!("{PACKAGE}/forebay.service")).unwrap();
    assert!(template.ends_with(&own[own.find("LimitMEMLOCK").unwrap()..]));
    assert!(template.contains(&format!("\nExecReload={}\n", unit()["ExecReload"])));
}

#[test]
fn the_service_starts_as_an_ordinary_user_and_tells_systemd() {
    let Some(dir) = scratch() else { return };
    let config = fs::read_to_string(files(dir.path()).join("forebay.toml")).unwrap();
    let path = dir.path().join("forebay.toml");
    let mut changed = config;
    for (sample, here) in [
        ("data = \"/var/lib/forebay\"", format!("data = {:?}", dir.path().join("data"))),
        ("# native = \"127.0.0.1:4700\"", "native = \"127.0.0.1:0\"".to_owned()),
        ("# http = \"127.0.0.1:4690\"", "http = \"off\"".to_owned()),
        ("memory = \"auto\"", "memory = \"64MiB\"".to_owned()),
        ("# log_segments = 16", "log_segments = 4".to_owned()),
    ] {
        assert!(changed.contains(sample), "the sample has no {sample}");
        changed = changed.replacen(sample, &here, 1);
    }
    fs::write(&path, changed).unwrap();

    let manager = dir.path().join("notify");
    let socket = UnixDatagram::bind(&manager).unwrap();
    fs::set_permissions(&manager, fs::Permissions::from_mode(0o777)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    // Like systemd, the test reads all the time: the socket holds ten messages, and then blocks the node.
    let (sender, messages) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 256];
        loop {
            match socket.recv(&mut buffer) {
                Ok(bytes) => {
                    drop(sender.send(String::from_utf8_lossy(&buffer[..bytes]).into_owned()))
                }
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    });
    let hears = |expected: &str| {
        loop {
            let said = messages.recv().unwrap_or_else(|_| panic!("no {expected}"));
            if said.trim() == expected {
                return;
            }
            assert_eq!(said.trim(), "WATCHDOG=1", "before {expected}");
        }
    };

    let Some(mut command) = ordinary_user("true", dir.path()) else { return };
    for word in unit()["ExecStart"].split(' ').skip(1) {
        command.arg(if word == "/etc/forebay/forebay.toml" { text(&path) } else { word });
    }
    command.env("NOTIFY_SOCKET", &manager).env("WATCHDOG_USEC", "200000");
    piped(&mut command);
    let node = Node::spawn(command);
    hears("READY=1");
    hears("WATCHDOG=1");
    // Without a PATH, so that it needs no other package.
    let reload = format!("PATH= {}", unit()["ExecReload"]);
    let mut shell = Command::new("sh");
    assert!(
        shell
            .args(["-c", &reload])
            .env("MAINPID", node.pid().to_string())
            .status()
            .unwrap()
            .success()
    );
    support::nodes::wait_for("reloaded", || node.said().contains("SIGHUP"));
    let router = node.value("router");
    support::nodes::wait_for("routed", || {
        support::process::forebay(&["tables", "--node", router]).status.success()
    });
    node.signal("TERM");
    hears("STOPPING=1");
    node.ended_well();
}

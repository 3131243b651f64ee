//! DynamoDB Local's command line, so that a script has to change only the program's name.

use std::ffi::OsString;
use std::path::PathBuf;

use forebay_dynamodb::http::Origin;
use forebay_server::config::HttpAt;
use forebay_server::config::dynamodb::DYNAMODB_PORT;
use forebay_server::exit::Failure;

use super::cluster::{self, Found};
use super::{Args, local};

/// Local's flags with a value, and those without.
const OPTIONS: [&str; 4] = ["port", "dbPath", "cors", "jar"];
const SWITCHES: [&str; 6] = [
    "inMemory",
    "sharedDb",
    "delayTransientStatuses",
    "optimizeDbBeforeStartup",
    "disableTelemetry",
    "help",
];

// The help lists these in its text, because clap would show them with two dashes.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
#[group(conflicts_with = "regions")]
pub(super) struct LocalFlags {
    #[arg(long, hide = true, conflicts_with = "dynamodb")]
    port: Option<u16>,
    #[arg(long = "inMemory", hide = true, conflicts_with_all = ["data", "db_path"])]
    in_memory: bool,
    #[arg(long = "dbPath", hide = true, conflicts_with_all = ["data", "ephemeral"])]
    db_path: Option<PathBuf>,
    #[arg(long = "sharedDb", hide = true)]
    shares_db: bool,
    #[arg(long, hide = true, value_delimiter = ',', value_parser = origins)]
    cors: Vec<Vec<Origin>>,
    /// The command of Local's container image begins with `-jar DynamoDBLocal.jar`.
    #[arg(long, hide = true)]
    jar: Option<PathBuf>,
    #[arg(long = "disableTelemetry", hide = true, action = clap::ArgAction::Count)]
    #[arg(aliases = ["delayTransientStatuses", "optimizeDbBeforeStartup"])]
    without_effect: u8,
}

/// Local accepts a host without a scheme.
fn origins(text: &str) -> Result<Vec<Origin>, String> {
    let with_schemes = |error| {
        let both = ["http", "https"].iter().map(|scheme| format!("{scheme}://{text}").parse());
        both.collect::<Result<_, _>>().map_err(|_: String| error)
    };
    text.parse().map(|origin| vec![origin]).or_else(with_schemes)
}

/// If the process's arguments run `dev`, gives Local's flags the second dash that clap needs, and drops Java's options.
pub(crate) fn translate_local_flags(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut words = Vec::from_iter(arguments);
    if words.get(1).is_none_or(|it| it != "dev") {
        return words;
    }
    if words.iter().any(|it| it == "-version") {
        return vec![words.remove(0), "--version".into()];
    }
    let mut follows_switch = false;
    words.retain_mut(|word| {
        let is_switch = SWITCHES
            .iter()
            .any(|name| word.to_str().and_then(|it| it.strip_prefix('-')) == Some(name));
        // Local ignores a value after a switch, even `false`.
        if std::mem::replace(&mut follows_switch, is_switch) && (word == "true" || word == "false")
        {
            return false;
        }
        let Some(flag) = word.to_str().and_then(|it| it.strip_prefix('-')) else { return true };
        let is_of_java = flag.starts_with(['D', 'X']);
        let name = flag.split_once('=').map_or(flag, |(name, _)| name);
        if OPTIONS.contains(&name) || SWITCHES.contains(&name) {
            *word = format!("--{flag}").into();
        }
        !is_of_java
    });
    words
}

impl Args {
    /// Turns Local's flags, if there are any, into the options of `dev`.
    pub(super) fn apply_local_flags(&mut self) -> Result<(), Failure> {
        let flags = std::mem::take(&mut self.local_flags);
        if flags == LocalFlags::default() {
            return Ok(());
        }
        self.like_dynamodb_local = true;
        self.shared_db |= flags.shares_db;
        self.ephemeral |= flags.in_memory;
        self.allow_origin.extend(flags.cors.into_iter().flatten());
        if let Some(path) = flags.db_path {
            // Local shares that directory with other files, and is often given the working directory.
            self.data = path.join("forebay-data");
            let mut files = path.read_dir().into_iter().flatten().flatten().map(|it| it.path());
            if let Some(file) = files.find(|it| it.extension().is_some_and(|it| it == "db"))
                && !self.data.exists()
            {
                tracing::warn!(
                    "`dev` starts without tables, because it does not read DynamoDB Local's {}; to keep them, run \
                     Local on another port, and use `forebay copy`",
                    file.display()
                );
            }
        }
        self.dynamodb.get_or_insert(HttpAt(Some(local(flags.port.unwrap_or(DYNAMODB_PORT)))));
        // Several instances must be able to run at once, and only their -port differs.
        self.native.get_or_insert(local(0));
        self.http.get_or_insert(HttpAt(Some(local(0))));
        self.no_pin = true;
        if self.ephemeral || matches!(cluster::find(&self.data)?, Found::Nothing) {
            self.nodes.get_or_insert(1);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    enum Line {
        Dev(Args),
    }

    fn parsed(options: &str) -> Option<String> {
        let words =
            translate_local_flags(format!("forebay dev {options}").split(' ').map(Into::into));
        let Line::Dev(mut args) = Line::try_parse_from(words).ok()?;
        args.apply_local_flags().ok().map(|()| format!("{args:?}"))
    }

    #[test]
    fn locals_command_lines_stand_for_options_of_dev() {
        let implied =
            "--like-dynamodb-local --nodes 1 --no-pin --native 127.0.0.1:0 --http 127.0.0.1:0";
        for (of_local, of_dev) in [
            ("-inMemory -port 8001 -sharedDb", "--ephemeral --shared-db --dynamodb 127.0.0.1:8001"),
            (
                "-Xmx1g -Djava.library.path=lib -jar DynamoDBLocal.jar -dbPath absent -cors *",
                "--data absent/forebay-data --allow-origin * --dynamodb 127.0.0.1:8000",
            ),
            (
                "-inMemory -disableTelemetry -delayTransientStatuses -port=9",
                "--ephemeral --dynamodb 127.0.0.1:9",
            ),
            (
                "-inMemory -sharedDb true -inMemory -port 9 -port 9 -cors localhost:3000",
                "--ephemeral --shared-db --dynamodb 127.0.0.1:9 --allow-origin http://localhost:3000 \
                 --allow-origin https://localhost:3000",
            ),
        ] {
            assert_eq!(parsed(of_local).unwrap(), parsed(&format!("{implied} {of_dev}")).unwrap());
        }
        for invalid in ["-inMemory -dbPath a", "-inmemory", "-port many", "-sharedDb --regions 2"] {
            assert_eq!(parsed(invalid), None, "{invalid}");
        }
    }
}

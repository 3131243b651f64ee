//! One end's key and settings, from the variables and files that the AWS CLI reads. It asks no metadata service.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use forebay_core::text;
use forebay_server::exit::of_file;
use serde::Deserialize;

use super::{Result, usage};

/// As a `credential_process` prints it.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Key {
    pub(super) access_key_id: String,
    pub(super) secret_access_key: String,
    pub(super) session_token: Option<String>,
}

type Settings = BTreeMap<String, String>;

/// In a file, exactly these begin with `aws_`.
const KEY_SETTINGS: [&str; 4] =
    ["access_key_id", "secret_access_key", "session_token", "security_token"];
/// With any of these, the AWS CLI prefers a role to the profile's own key.
const ROLE_SETTINGS: [&str; 4] =
    ["role_arn", "sso_account_id", "sso_role_name", "web_identity_token_file"];
const ROLE_ADVICE: &str = "For a role or SSO, name a profile that has `credential_process = aws configure export-credentials --profile NAME`";

/// Where one end's settings come from.
pub(super) struct Credentials {
    /// `FROM`, `TO`, or empty for a command with one endpoint.
    end: &'static str,
    /// Named for this end, so it outranks the variables of both ends.
    profile: Option<String>,
    variables: Settings,
}

impl Credentials {
    pub(super) fn new(
        end: &'static str,
        profile: Option<&str>,
        variables: Settings,
    ) -> Credentials {
        let named = variables.get(&format!("{end}_AWS_PROFILE")).cloned();
        Credentials { end, profile: profile.map(str::to_owned).or(named), variables }
    }

    /// Reads the files each time, since temporary keys are replaced during a long copy.
    pub(super) fn key(&self) -> Result<Key> {
        let [own, shared, credentials, config] = self.layers()?;
        if let Some(key) = key_in(&own).or_else(|| key_in(&shared)) {
            return key;
        }
        let (option, prefix) = match self.end {
            "" => ("--".to_owned(), String::new()),
            end => (format!("--{}-", end.to_lowercase()), format!("{end}_")),
        };
        let profile = self.profile_name();
        // Versions 1 and 2 of the AWS CLI choose differently.
        if shared.get("default_profile").is_some_and(|it| it != profile) {
            return Err(usage(format!(
                "AWS_PROFILE and AWS_DEFAULT_PROFILE differ: unset one, or use {option}profile"
            )));
        }
        let in_files = |name: &str| credentials.get(name).or(config.get(name));
        let is_set =
            |name: &&str| in_files(name).or(own.get(*name)).or(shared.get(*name)).is_some();
        let login = Some("login_session").filter(|it| is_set(it) && key_in(&credentials).is_none());
        if let Some(role) = ROLE_SETTINGS.into_iter().find(is_set).or(login) {
            return Err(usage(format!(
                "this command would not sign as the AWS CLI does: {role} is set in the environment or for the \
                 profile {profile}. {ROLE_ADVICE}"
            )));
        }
        let process = || in_files("credential_process").map(|command| run_process(command));
        key_in(&credentials).or_else(process).or_else(|| key_in(&config)).unwrap_or_else(|| {
            Err(usage(format!(
                "no credentials: the profile {profile} has neither a key nor a credential_process. Name another \
                 with {option}profile, or set {prefix}AWS_ACCESS_KEY_ID and {prefix}AWS_SECRET_ACCESS_KEY. {ROLE_ADVICE}"
            )))
        })
    }

    /// A setting that has any of these names.
    pub(super) fn setting(&self, names: &[&str]) -> Result<Option<String>> {
        let mut layers = self.layers()?.into_iter().chain([self.variables_after("AWS_")]);
        Ok(layers.find_map(|mut layer| names.iter().find_map(|name| layer.remove(*name))))
    }

    /// This end's variables, those of both ends, and the two files. Names are in lower case and without `aws_`.
    fn layers(&self) -> Result<[Settings; 4]> {
        let profile = self.profile_name();
        let is_in_config = |section: &str| match section.strip_prefix("profile ") {
            Some(name) => name.trim().trim_matches(['"', '\'']) == profile,
            None => section == profile && profile == "default",
        };
        let variables = |is_used, prefix: &str| {
            if is_used { self.variables_after(prefix) } else { Settings::new() }
        };
        Ok([
            variables(!self.end.is_empty(), &format!("{}_AWS_", self.end)),
            variables(self.profile.is_none(), "AWS_"),
            read_profile(&self.file("AWS_SHARED_CREDENTIALS_FILE", "credentials")?, |it| {
                it == profile
            }),
            read_profile(&self.file("AWS_CONFIG_FILE", "config")?, is_in_config),
        ])
    }

    /// Empty if it does not exist.
    fn file(&self, variable: &str, name: &str) -> Result<String> {
        let path =
            self.variables.get(variable).cloned().unwrap_or_else(|| format!("~/.aws/{name}"));
        let path = PathBuf::from(match path.strip_prefix("~/").zip(self.variables.get("HOME")) {
            Some((rest, home)) => format!("{home}/{rest}"),
            None => path,
        });
        if !path.exists() {
            return Ok(String::new());
        }
        let bytes = std::fs::read(&path).map_err(of_file(&path))?;
        text::decode(&bytes)
            .map(|it| it.to_string())
            .map_err(|_| usage(format!("{} is not text", path.display())))
    }

    fn profile_name(&self) -> &str {
        let named = self.variables.get("AWS_PROFILE").or(self.variables.get("AWS_DEFAULT_PROFILE"));
        self.profile.as_ref().or(named).map_or("default", |it| it)
    }

    fn variables_after(&self, prefix: &str) -> Settings {
        let setting = |(name, value): (&String, &String)| {
            Some((name.strip_prefix(prefix)?.to_lowercase(), value.clone()))
        };
        self.variables.iter().filter_map(setting).collect()
    }
}

/// Half a key is an error, because the next source may have another identity.
fn key_in(settings: &Settings) -> Option<Result<Key>> {
    let get = |name: &str| settings.get(name).cloned();
    let (access_key_id, session_token) =
        (get("access_key_id")?, get("security_token").or(get("session_token")));
    Some(match get("secret_access_key") {
        Some(secret_access_key) => Ok(Key { access_key_id, secret_access_key, session_token }),
        None => {
            Err(usage(format!("the access key {access_key_id} has no secret access key beside it")))
        }
    })
}

/// The last section that `is_meant`, as Python's configparser reads it: it inherits from `[DEFAULT]`, and a line that is
/// indented further continues the value above it.
fn read_profile(text: &str, is_meant: impl Fn(&str) -> bool) -> Settings {
    let (mut sections, mut above) = (Vec::<(&str, Vec<(String, String)>)>::new(), usize::MAX);
    for line in text.lines() {
        let (indent, line) = (line.len() - line.trim_start().len(), line.trim());
        match sections.last_mut() {
            _ if line.is_empty() || line.starts_with(['#', ';']) => {}
            Some((_, settings)) if indent > above => {
                settings.last_mut().expect("a setting is above").1 += &format!(" {line}");
            }
            _ if let Some((name, _)) =
                line.strip_prefix('[').and_then(|it| it.rsplit_once(']')) =>
            {
                sections.push((name, Vec::new()));
                above = usize::MAX;
            }
            Some((_, settings)) if let Some((name, value)) = line.split_once(['=', ':']) => {
                settings.push((name.trim().to_lowercase(), value.to_owned()));
                above = indent;
            }
            _ => {}
        }
    }
    let Some(own) = sections.iter().rfind(|(name, _)| is_meant(name)) else {
        return Settings::new();
    };
    let all =
        sections.iter().filter(|(name, _)| *name == "DEFAULT").chain([own]).flat_map(|it| &it.1);
    let settings = all.filter_map(|(name, value)| {
        let short = name.trim_start_matches("aws_");
        (KEY_SETTINGS.contains(&short) == (short != name))
            .then(|| (short.to_owned(), value.trim().to_owned()))
    });
    settings.collect()
}

fn run_process(command: &str) -> Result<Key> {
    let output = Command::new("/bin/sh").args(["-c", command]).stderr(Stdio::inherit()).output();
    let output = output.ok().filter(|output| output.status.success());
    output
        .and_then(|output| serde_json::from_slice(&output.stdout).ok())
        .ok_or_else(|| usage("the profile's credential_process failed, or printed no key"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_end_has_its_own_key_and_a_named_profile_never_falls_back() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = r#"[profile plain]
            aws_access_key_id = file
            aws_secret_access_key = s
            region = eu-north-1
            [profile role]
            aws_access_key_id = base
            aws_secret_access_key = s
            role_arn = another-account
            [profile process] # temporary keys
            credential_process = echo '{"Version":1,"AccessKeyId":"run","SecretAccessKey":"s","SessionToken":"t"}'"#;
        std::fs::write(&file, text).unwrap();
        let variables = [
            ("AWS_CONFIG_FILE", file.path().to_str().unwrap()),
            ("AWS_ACCESS_KEY_ID", "both"),
            ("AWS_SECRET_ACCESS_KEY", "s"),
            ("AWS_SESSION_TOKEN", "shared"),
            ("AWS_REGION", "us-west-2"),
            ("TO_AWS_ACCESS_KEY_ID", "to"),
            ("TO_AWS_SECRET_ACCESS_KEY", "s"),
        ];
        let variables = Settings::from(variables.map(|(name, it)| (name.into(), it.into())));
        let found = |end, profile| {
            let credentials = Credentials::new(end, profile, variables.clone());
            let (key, region) = (credentials.key().ok()?, credentials.setting(&["region"]).ok()??);
            Some([key.access_key_id, key.session_token.unwrap_or_default(), region].join(","))
        };
        assert_eq!(found("FROM", None).unwrap(), "both,shared,us-west-2");
        assert_eq!(found("TO", None).unwrap(), "to,,us-west-2");
        assert_eq!(found("FROM", Some("plain")).unwrap(), "file,,eu-north-1");
        assert_eq!(found("FROM", Some("process")).unwrap(), "run,t,us-west-2");
        assert_eq!(found("FROM", Some("role")), None);
        assert_eq!(found("FROM", Some("misspelt")), None);
    }
}

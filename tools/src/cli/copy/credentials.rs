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

/// With any of these, the AWS CLI prefers a role to the profile's own key.
const ROLE_SETTINGS: [&str; 3] = ["role_arn", "sso_role_name", "web_identity_token_file"];
const ROLE_ADVICE: &str = "For a role or SSO, name a profile that has `credential_process = aws configure export-credentials --profile NAME`";

/// Where one end's settings come from.
pub(super) struct Credentials {
    /// `FROM` or `TO`.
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
        let layers = self.layers()?;
        let (end, option, profile) = (self.end, self.end.to_lowercase(), self.profile_name());
        let role =
            ROLE_SETTINGS.iter().find(|name| layers.iter().any(|it| it.contains_key(**name)));
        let first_file = 1 + usize::from(self.profile.is_none());
        for (index, layer) in layers.iter().enumerate() {
            if let Some(role) = role.filter(|_| index >= first_file) {
                return Err(usage(format!(
                    "--{option} would not sign as the AWS CLI does: {role} is set in the environment or for \
                     the profile {profile}. {ROLE_ADVICE}"
                )));
            }
            let get = |name: &str| layer.get(name).cloned();
            if let Some((access_key_id, secret_access_key)) =
                get("access_key_id").zip(get("secret_access_key"))
            {
                let session_token = get("session_token");
                return Ok(Key { access_key_id, secret_access_key, session_token });
            }
            if let Some(command) = get("credential_process") {
                return run_process(&command);
            }
        }
        Err(usage(format!(
            "no credentials for --{option}: the profile {profile} has neither a key nor a credential_process. Name \
             another with --{option}-profile, or set {end}_AWS_ACCESS_KEY_ID and {end}_AWS_SECRET_ACCESS_KEY. \
             {ROLE_ADVICE}"
        )))
    }

    /// A setting that has any of these names.
    pub(super) fn setting(&self, names: &[&str]) -> Result<Option<String>> {
        let mut layers = self.layers()?.into_iter().chain([self.variables_after("AWS_")]);
        Ok(layers.find_map(|mut layer| names.iter().find_map(|name| layer.remove(*name))))
    }

    /// In order of precedence, with names in lower case and without `aws_`.
    fn layers(&self) -> Result<Vec<Settings>> {
        let mut layers = vec![self.variables_after(&format!("{}_AWS_", self.end))];
        layers.extend(self.profile.is_none().then(|| self.variables_after("AWS_")));
        for (variable, name) in
            [("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config")]
        {
            let usual = self.variables.get("HOME").map(|home| format!("{home}/.aws/{name}"));
            let path = self.variables.get(variable).cloned().or(usual).map(PathBuf::from);
            let Some(path) = path.filter(|path| path.exists()) else { continue };
            let bytes = std::fs::read(&path).map_err(of_file(&path))?;
            let text = text::decode(&bytes);
            let text = text.map_err(|_| usage(format!("{} is not text", path.display())))?;
            layers.push(read_profile(&text, self.profile_name()));
        }
        Ok(layers)
    }

    fn profile_name(&self) -> &str {
        self.profile.as_ref().or(self.variables.get("AWS_PROFILE")).map_or("default", |it| it)
    }

    fn variables_after(&self, prefix: &str) -> Settings {
        let setting = |(name, value): (&String, &String)| {
            Some((name.strip_prefix(prefix)?.to_lowercase(), value.clone()))
        };
        self.variables.iter().filter_map(setting).collect()
    }
}

fn read_profile(text: &str, profile: &str) -> Settings {
    let (mut settings, mut is_inside) = (Settings::new(), false);
    for line in text.lines().map(str::trim) {
        if let Some((section, _)) = line.strip_prefix('[').and_then(|it| it.split_once(']')) {
            is_inside = section.trim().trim_start_matches("profile ").trim() == profile;
        } else if let Some((name, value)) = line.split_once('=').filter(|_| is_inside) {
            let name = name.trim().to_lowercase();
            settings.insert(name.trim_start_matches("aws_").to_owned(), value.trim().to_owned());
        }
    }
    settings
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

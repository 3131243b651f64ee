//! Reads a policy document from a file.

use std::path::Path;

use forebay_dynamodb::auth::{Policy, PolicyKind};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure, of_file};

/// Returns the file's text and its policy, and prints the policy's warnings.
pub(crate) fn read_policy(file: &Path, kind: PolicyKind) -> Result<(String, Policy), Failure> {
    let text = std::fs::read_to_string(file).map_err(of_file(file))?;
    let policy = Policy::parse(&text, kind);
    let policy = policy
        .map_err(|invalid| Failure::new(Exit::Usage, format!("{}, {invalid}", file.display())))?;
    policy.warnings().iter().for_each(|warning| console::note(&format!("warning: {warning}")));
    Ok((text, policy))
}

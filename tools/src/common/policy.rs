//! Reads a policy document from a file.

use std::path::Path;

use forebay_dynamodb::auth::{Policy, PolicyKind};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

/// Returns the file's text and its policy, and prints the policy's warnings.
pub(crate) fn read_policy(file: &Path, kind: PolicyKind) -> Result<(String, Policy), Failure> {
    let text = super::read_text(file)?;
    let policy = Policy::parse(&text, kind);
    let policy = policy
        .map_err(|invalid| Failure::new(Exit::Usage, format!("{}, {invalid}", file.display())))?;
    policy.warnings().iter().for_each(|warning| console::note(&format!("warning: {warning}")));
    Ok((text, policy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_file_with_a_byte_order_mark_is_read() {
        let policy = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"dynamodb:GetItem","Resource":"*"}]}"#;
        let (file, marked) = (tempfile::NamedTempFile::new().unwrap(), format!("\u{feff}{policy}"));
        let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [marked.as_bytes(), &utf16] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(read_policy(file.path(), PolicyKind::Identity).unwrap().0, policy);
        }
    }
}

//! The headers of `--header` and `--header-file`. No message quotes the file, because it holds secrets.

use std::path::Path;

use reqwest::header::{CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING};

pub(super) type Header = (HeaderName, HeaderValue);

pub(super) fn parse(line: &str) -> Result<Header, &'static str> {
    let header = line
        .split_once(':')
        .and_then(|(name, value)| name.parse().ok().zip(value.trim().parse().ok()));
    let (name, mut value): Header = header.ok_or("expected a header such as 'X-Api-Key: abc'")?;
    if name == CONTENT_LENGTH || name == TRANSFER_ENCODING {
        return Err("the trigger sets the length of an event itself");
    }
    value.set_sensitive(true);
    Ok((name, value))
}

/// Reads one header from each line, except for empty lines and comments.
pub(super) fn read(path: &Path) -> Result<HeaderMap, String> {
    let in_file = |problem: String| format!("--header-file {}: {problem}", path.display());
    let text =
        crate::common::read_text(path).map_err(|it| format!("--header-file {}", it.message))?;
    let mut headers = HeaderMap::new();
    for (line, number) in text.lines().map(str::trim).zip(1..) {
        if !line.is_empty() && !line.starts_with('#') {
            let (name, value) =
                parse(line).map_err(|it| in_file(format!("line {number}: {it}")))?;
            headers.try_append(name, value).map_err(|error| in_file(error.to_string()))?;
        }
    }
    // A file that is being rewritten is empty for a moment.
    if headers.is_empty() { Err(in_file("it has no header".to_owned())) } else { Ok(headers) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_in_the_file_names_its_line_but_not_its_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text| std::fs::write(&file, text).map(|()| read(file.path())).unwrap();
        assert_eq!(
            read("# note\r\n\r\nAuthorization: Basic a:b \r\n").unwrap()["authorization"],
            "Basic a:b"
        );
        let error = read("A: b\nBearer hunter2").unwrap_err();
        assert!(error.contains("line 2") && !error.contains("hunter2"), "{error}");
        assert!(read("").is_err() && read("Content-Length: 1").is_err());
    }
}

//! Decides what a handler's response confirms.
//!
//! Lambda's emulator reports errors and timeouts with status 200, so the body decides. A body that may be an error
//! report confirms nothing (**Rule (evidence)**).

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::queue::Pending;

/// A body that is not JSON, and contains one of these in any case, may report an error.
const ERROR_WORDS: [&str; 8] =
    ["error", "exception", "fail", "fatal", "panic", "timed out", "timeout", "traceback"];

/// Why a batch was not delivered completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The handler has not run, so no record is to blame.
    Unavailable,
    /// It is down, or a record has made it hang or crash.
    NoResponse,
    /// It has failed on a record that it does not name.
    Batch,
    /// The position of the first record that it reports as failed.
    Record(usize),
}

/// The members of a JSON response that can report a failure. The others are skipped without decoding, so they may hold
/// half a surrogate pair, or be nested to any depth. .NET's serializers write capitals by default.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Report {
    #[serde(alias = "ErrorType")]
    error_type: Value,
    #[serde(alias = "ErrorMessage")]
    error_message: Value,
    #[serde(alias = "BatchItemFailures")]
    batch_item_failures: Value,
}

/// None if the response confirms the entire batch.
pub(super) fn fault_in(status: u16, body: &str, batch: &[Pending]) -> Option<Fault> {
    match status {
        200..300 => fault_in_body(body, batch),
        // A wrong URL or an outage must not move the whole stream to the failure table.
        300..=399 | 401 | 403..=405 | 407 | 429 | 501 | 503 => Some(Fault::Unavailable),
        502 if reports_crash(body) => Some(Fault::Batch),
        502 | 504 => Some(Fault::NoResponse),
        _ => Some(Fault::Batch),
    }
}

/// Lambda's emulator reports a crashed runtime with status 502. Unlike a proxy, it adds Lambda's error object.
fn reports_crash(body: &str) -> bool {
    serde_json::from_str::<Report>(body).is_ok_and(|report| report.error_type.is_string())
}

fn fault_in_body(body: &str, batch: &[Pending]) -> Option<Fault> {
    let body = body.trim_start_matches('\u{feff}').trim();
    if body.starts_with('{') {
        return serde_json::from_str(body)
            .map_or(Some(Fault::Batch), |report| fault_in_report(&report, batch));
    }
    if serde_json::from_str::<IgnoredAny>(body).is_err() {
        return (!is_plain_success(body)).then_some(Fault::Batch);
    }
    // A function that serializes its report itself returns it inside a JSON string.
    if !body.starts_with("\"{") || !body.contains("ItemFailures") {
        return None;
    }
    serde_json::from_str::<String>(body).map_or(Some(Fault::Batch), |it| fault_in_body(&it, batch))
}

fn fault_in_report(report: &Report, batch: &[Pending]) -> Option<Fault> {
    let is_set = |it: &Value| !(it.is_null() || *it == "" || *it == false);
    let position = |failure: &Value| {
        let named = failure.get("itemIdentifier").or_else(|| failure.get("ItemIdentifier"))?;
        batch.iter().position(|record| *named == record.sequence_number)
    };
    match &report.batch_item_failures {
        _ if is_set(&report.error_type) || is_set(&report.error_message) => Some(Fault::Batch),
        Value::Null => None,
        // An unknown identifier sorts first.
        Value::Array(failures) => {
            failures.iter().map(position).min().map(|it| it.map_or(Fault::Batch, Fault::Record))
        }
        _ => Some(Fault::Batch),
    }
}

/// Whether a body that is not JSON is text such as `OK`, and not broken JSON, a web page, binary data or an error.
fn is_plain_success(body: &str) -> bool {
    let is_binary =
        |it: char| it == char::REPLACEMENT_CHARACTER || it.is_control() && !it.is_whitespace();
    let lowered = body.to_lowercase();
    !body.starts_with(['[', '"', '<'])
        && !body.contains(is_binary)
        && !ERROR_WORDS.iter().any(|word| lowered.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(status: u16, body: &str) -> Option<Fault> {
        let batch = ["7", "8", "9"]
            .map(|it| Pending { sequence_number: it.to_owned(), ..Pending::default() });
        fault_in(status, body, &batch)
    }

    fn naming(a: u8, b: u8) -> String {
        format!(
            r#"{{"batchItemFailures":[{{"itemIdentifier":"{a}"}},{{"itemIdentifier":"{b}"}}]}}"#
        )
    }

    #[test]
    fn plain_text_and_json_without_a_failure_confirm_the_batch_with_status_200_only() {
        let deep = format!(r#"{{"echo":{}{}}}"#, "[".repeat(500), "]".repeat(500));
        for body in [
            "",
            "OK",
            "processed 3 records\r\n",
            "null",
            "{}",
            "\u{feff}{}",
            "[null,null]",
            r#""done, with 0 errors""#,
            r#"{"errorMessage":"","errorType":null}"#,
            r#"{"batchItemFailures":[]}"#,
            r#""{\"batchItemFailures\":[]}""#,
            r#"{"echo":{"errorMessage":"an item's attribute \ud83d"}}"#,
            &deep,
        ] {
            let expected = [None, Some(Fault::Unavailable), Some(Fault::Batch)];
            assert_eq!([200, 404, 500].map(|status| fault(status, body)), expected, "{body}");
        }
    }

    #[test]
    fn a_partial_failure_confirms_the_records_before_the_first_that_it_names() {
        let capitals = naming(9, 8).replace("batch", "Batch").replace("\"item", "\"Item");
        for body in [naming(9, 8), capitals, Value::from(naming(9, 8)).to_string()] {
            assert_eq!(fault(200, &body), Some(Fault::Record(1)), "{body}");
        }
    }

    #[test]
    fn a_body_that_may_be_an_error_report_confirms_nothing() {
        for body in [
            &naming(9, 1),
            &naming(9, 8)[..30],
            r#"{"errorType":"E"}"#,
            r#"{"errorMessage":"Task timed out"}"#,
            r#"{"errorType":"SyntaxError","errorMessage":"Unexpected token '\ud83d'","trace":[]}"#,
            r#"{"errorMessage":{"code":7}}"#,
            "\u{feff}{\"errorType\":\"E\"}",
            r#"{"err"#,
            r#"{}{"errorType":"E"}"#,
            "[1,",
            "Task timed out after 3.00 seconds",
            "Traceback (most recent call last):",
            "<!DOCTYPE html><title>Sign in</title>",
            "\u{1f}\u{fffd}\u{8}",
        ] {
            assert_eq!(fault(200, body), Some(Fault::Batch), "{body}");
        }
    }

    #[test]
    fn status_502_blames_the_batch_only_with_the_emulators_report_of_a_crash() {
        let crash =
            r#"{"errorType":"Runtime.ExitError","errorMessage":"Runtime exited with error"}"#;
        assert_eq!(fault(502, crash), Some(Fault::Batch));
        for of_proxy in ["", "<html>Bad Gateway</html>", r#"{"errorMessage":"no upstream"}"#] {
            assert_eq!(fault(502, of_proxy), Some(Fault::NoResponse), "{of_proxy}");
        }
    }
}

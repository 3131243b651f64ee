//! Reads the headers with which the AWS SDKs name a call and number its attempts.
//!
//! ```text
//!   amz-sdk-invocation-id: 3f1c9b0e-52d7-4a41-9c1e-7b0d6a2f8e55
//!   amz-sdk-request: ttl=20260101T120100Z; attempt=2; max=4        Ruby counts from 0
//!
//!   aws-sdk-invocation-id: 9e107d9d372bb6826bd81d3542a419d6        PHP
//!   aws-sdk-retry: 1/50                                            retries so far, and the delay
//! ```
//!
//! **Rule (when in doubt, execute).** If two calls share an id, the retry of one is acknowledged without effect. A write
//! that counts twice is only DynamoDB's behaviour. So ids count only if the client is known never to repeat them.

use forebay_core::retry::Invocation;

use super::Request;
use crate::auth::RetryIds;

/// How a word of the user agent begins, for the SDKs that draw every id from the operating system: through Python's
/// `os.urandom`, Go's `crypto/rand` and Ruby's `SecureRandom`. A generator or a cache in the process's memory gives equal
/// ids to all processes that were forked from it, or restored from its snapshot.
const TRUSTED_SDKS: [&[u8]; 4] = [b"Boto3/", b"Botocore/", b"aws-sdk-go-v2/", RUBY];
const RUBY: &[u8] = b"aws-sdk-ruby3/";

impl Request {
    /// The attempt that this request is, if its client has named the call and `ids` allows using that name.
    #[must_use]
    pub fn invocation(&self, key_id: &str, ids: RetryIds) -> Option<Invocation> {
        let id = self.first_value("amz-sdk-invocation-id");
        let id = id.or_else(|| self.first_value("aws-sdk-invocation-id"))?;
        let sdk = self.trusted_sdk();
        let is_used = match ids {
            RetryIds::Auto => sdk.is_some(),
            RetryIds::On => true,
            RetryIds::Off => false,
        };
        let parts = [&self.body[..], self.target.as_bytes(), key_id.as_bytes()];
        is_used.then(|| Invocation::new(id, &parts, self.attempt(sdk)))
    }

    fn first_value(&self, header: &str) -> Option<&[u8]> {
        self.head.values(header).next().filter(|value| !value.is_empty())
    }

    /// The entry of [`TRUSTED_SDKS`] that the user agent names.
    fn trusted_sdk(&self) -> Option<&'static [u8]> {
        let mut words = self.first_value("User-Agent")?.split(|byte| *byte == b' ');
        words.find_map(|word| TRUSTED_SDKS.into_iter().find(|sdk| word.starts_with(sdk)))
    }

    /// Which attempt of its call the request says that it is, from 1 on.
    fn attempt(&self, sdk: Option<&[u8]>) -> u8 {
        match self.first_value("amz-sdk-request").and_then(attempt_in) {
            Some(retries) if sdk == Some(RUBY) => retries.saturating_add(1),
            Some(attempt) => attempt.max(1),
            None => self.first_value("aws-sdk-retry").map_or(0, leading_number).saturating_add(1),
        }
    }
}

fn attempt_in(header: &[u8]) -> Option<u8> {
    (0..header.len()).find_map(|at| header[at..].strip_prefix(b"attempt=")).map(leading_number)
}

fn leading_number(text: &[u8]) -> u8 {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit());
    digits.fold(0, |sum: u8, digit| sum.saturating_mul(10).saturating_add(digit - b'0'))
}

#[cfg(test)]
mod tests {
    use super::super::Head;
    use super::*;

    fn request(headers: &str, operation: &str, body: &str) -> Request {
        let head = Head::parse(format!("POST / HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).unwrap();
        Request { head, ..Request::unsigned(operation, body.as_bytes()) }
    }

    fn invocation([key, id, operation, body, attempt]: [&str; 5]) -> Option<Invocation> {
        let headers = format!("Amz-Sdk-Invocation-Id: {id}\r\namz-sdk-request: {attempt}");
        request(&headers, operation, body).invocation(key, RetryIds::On)
    }

    fn attempt_of(agent: &str, headers: &str, ids: RetryIds) -> Option<u8> {
        let request = request(&format!("User-Agent: {agent}\r\n{headers}"), "PutItem", "{}");
        request.invocation("key", ids).map(|it| it.attempt)
    }

    #[test]
    fn attempts_share_a_hash_only_if_key_id_operation_and_body_are_equal() {
        let first = ["key", "id", "PutItem", "{}", "attempt=1"];
        let with = |index: usize, text| {
            let mut changed = first;
            changed[index] = text;
            invocation(changed)
        };
        let hash = invocation(first).unwrap().hash;
        assert!((0..4).all(|index| with(index, "other").unwrap().hash != hash));
        assert_eq!(with(1, ""), None);
        for (header, attempt) in
            [("ttl=1Z; attempt=12; max=20", 12), ("attempt=999", 255), ("attempt=x", 1), ("", 1)]
        {
            assert_eq!(with(4, header), Some(Invocation { hash, attempt }));
        }
    }

    #[test]
    fn only_ids_from_the_operating_system_count_unless_the_access_key_turns_ids_on() {
        let retry = "amz-sdk-invocation-id: id\r\namz-sdk-request: attempt=2";
        for (agent, by_default) in [
            ("aws-sdk-cpp/1.11.833 ua/2.1 api/DynamoDB os/Linux lang/c++#C++11", None),
            ("aws-sdk-rust/1.3.3 os/linux lang/rust/1.81.0", None),
            ("aws-sdk-java/2.30.1 md/io#sync", None),
            ("aws-sdk-js/3.901.0 ua/2.1", None),
            ("aws-sdk-kotlin/1.4.0", None),
            ("aws-sdk-php/3.300.0", None),
            ("aws-sdk-dotnet-coreclr/4.0.0", None),
            ("shop/1.0", None),
            ("not-Botocore/1.0", None),
            ("", None),
            ("aws-sdk-go-v2/1.30.0 os/linux", Some(2)),
            ("APN/1.0 Terraform/1.9.0 aws-sdk-go-v2/1.30.0", Some(2)),
            ("Boto3/1.45.8 md/Botocore#1.45.8", Some(2)),
            ("shop/1.0 Botocore/1.45.8", Some(2)),
            ("aws-sdk-ruby3/3.211.0 ua/2.1", Some(3)),
        ] {
            let all = [RetryIds::Auto, RetryIds::On, RetryIds::Off];
            let attempts = all.map(|ids| attempt_of(agent, retry, ids));
            assert_eq!(attempts, [by_default, by_default.or(Some(2)), None], "{agent}");
        }
    }

    #[test]
    fn the_first_retries_of_ruby_and_php_are_second_attempts() {
        let (ruby, php) = ("aws-sdk-ruby3/3.211.0 ua/2.1", "aws-sdk-php/3.300.0");
        for (agent, headers, attempt) in [
            (ruby, "amz-sdk-invocation-id: id\r\namz-sdk-request: attempt=0; max=3", 1),
            (ruby, "amz-sdk-invocation-id: id\r\namz-sdk-request: attempt=1; max=3", 2),
            (ruby, "amz-sdk-invocation-id: id", 1),
            (php, "aws-sdk-invocation-id: id\r\naws-sdk-retry: 0/0", 1),
            (php, "aws-sdk-invocation-id: id\r\naws-sdk-retry: 1/50", 2),
            (php, "aws-sdk-invocation-id: id\r\namz-sdk-request: attempt=2; max=3", 2),
        ] {
            assert_eq!(attempt_of(agent, headers, RetryIds::On), Some(attempt), "{headers}");
        }
    }
}

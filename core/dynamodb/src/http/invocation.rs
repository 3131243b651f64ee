//! Reads the headers with which the AWS SDKs name a call and number its attempts.
//!
//! ```text
//!   amz-sdk-invocation-id: 3f1c9b0e-52d7-4a41-9c1e-7b0d6a2f8e55
//!   amz-sdk-request: ttl=20260101T120100Z; attempt=2; max=4
//! ```

use forebay_core::retry::Invocation;

use super::Request;

impl Request {
    /// The attempt that this request is, if its client has named the call.
    #[must_use]
    pub fn invocation(&self, key_id: &str) -> Option<Invocation> {
        let id = self.head.values("amz-sdk-invocation-id").next().filter(|id| !id.is_empty())?;
        let parts = [&self.body[..], self.target.as_bytes(), key_id.as_bytes()];
        Some(Invocation::new(id, &parts, self.attempt()))
    }

    /// Which attempt of its call the request says that it is, from 1 on.
    fn attempt(&self) -> u8 {
        self.head.values("amz-sdk-request").next().and_then(attempt_in).unwrap_or(1).max(1)
    }
}

fn attempt_in(header: &[u8]) -> Option<u8> {
    let rest = (0..header.len()).find_map(|at| header[at..].strip_prefix(b"attempt="))?;
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit());
    Some(digits.fold(0, |sum: u8, digit| sum.saturating_mul(10).saturating_add(digit - b'0')))
}

#[cfg(test)]
mod tests {
    use super::super::Head;
    use super::*;

    fn invocation([key, id, operation, body, attempt]: [&str; 5]) -> Option<Invocation> {
        let head = format!(
            "POST / HTTP/1.1\r\nAmz-Sdk-Invocation-Id: {id}\r\namz-sdk-request: {attempt}\r\n\r\n"
        );
        let head = Head::parse(head.as_bytes()).unwrap();
        Request { head, ..Request::unsigned(operation, body.as_bytes()) }.invocation(key)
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
}
